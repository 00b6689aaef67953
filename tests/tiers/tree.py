"""The identity of the source tree that a run tests."""

import hashlib
import os
import stat
import subprocess
from pathlib import Path

from tests.tiers.membership import ROOT

# Runs write these files.
OUTPUTS = ("tests/tiers/results.tsv", "tests/tiers/durations/")


class SourceTree:
    """All files that Git does not ignore, as they are now.  Committing them changes nothing.

    Raises `ValueError` outside a Git checkout.
    """

    def __init__(self) -> None:
        self._times = _change_times()
        self._changed: str | None = None
        contents = [(name, _fingerprint(ROOT / name)) for name in sorted(self._times)]
        self.digest = hashlib.sha256(repr(contents).encode()).hexdigest()[:12]

    def changed_file(self) -> str | None:
        """A file that has been written, added or removed since then.

        This compares times, because a test may have run an edit that has been undone meanwhile.
        """
        if self._changed is None:
            differences = self._times.items() ^ _change_times().items()
            self._changed = min((name for name, _time in differences), default=None)
        return self._changed


def _change_times() -> dict[str, int]:
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    # In its own process group, Git does not receive the terminal's Ctrl-C.
    listing = subprocess.run(command, cwd=ROOT, capture_output=True, check=False, process_group=0)
    if listing.returncode or not listing.stdout:
        cause = os.fsdecode(listing.stderr).strip() or "it ignores them all"
        raise ValueError(f"Git lists no files in {ROOT} ({cause}): run this tier in a clone")
    times = {}
    for name in os.fsdecode(listing.stdout).removesuffix("\0").split("\0"):
        if name.startswith(OUTPUTS):
            continue
        try:
            times[name] = os.lstat(f"{ROOT}/{name}").st_ctime_ns
        except FileNotFoundError, NotADirectoryError:
            continue  # Git lists a deleted file until the deletion is staged.
    return times


def _fingerprint(path: Path) -> str:
    mode = path.lstat().st_mode
    if stat.S_ISLNK(mode):
        return f"link {path.readlink()}"
    if not stat.S_ISREG(mode):
        return "another repository"
    kind = "program" if mode & stat.S_IXUSR else "file"
    return f"{kind} {hashlib.sha256(path.read_bytes()).hexdigest()}"
