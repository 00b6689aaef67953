"""Finds the git commit that this copy of dfs was made from.

In the repository, the file `dfs/COMMIT` holds a placeholder.  `git archive` replaces it with the
commit, and so does `deploy/build_hook.py` in a wheel or a source archive.  While the placeholder is
there, the commit is the HEAD of the checkout; uncommitted changes are not detected.

HEAD is read from git's files.  That is faster than running git, and it also works where git is not
installed or refuses a checkout that belongs to another user.  The build hook loads this module on
its own, so it imports only the standard library.
"""

import re
from pathlib import Path

RECORD = "dfs/COMMIT"
_PLACEHOLDER = "$Format"
_SYMBOLIC = "ref: "
_MAX_SYMBOLIC_DEPTH = 5  # git's own limit


def find_commit(root: Path) -> str | None:
    """The full commit hash of the package `root/dfs`, or None if it is unknown."""
    recorded = _read(root / RECORD)
    found = _head(root) if recorded.startswith(_PLACEHOLDER) else recorded
    return found if is_commit(found) else None


def is_commit(text: str) -> bool:
    """Whether `text` is a full SHA-1 or SHA-256 hash."""
    return re.fullmatch("[0-9a-f]{40}|[0-9a-f]{64}", text) is not None


def _head(root: Path) -> str:
    """Resolve HEAD.  Parent directories are not searched: their repository is another project."""
    private = root / ".git"
    if link := _read(private):  # a linked work tree or a submodule
        private = root / link.removeprefix("gitdir: ")
    common = private / _read(private / "commondir")
    if _read(common / "reftable/tables.list"):
        return _ask_git(private)
    value = _read(private / "HEAD")
    for _ in range(_MAX_SYMBOLIC_DEPTH):
        if not value.startswith(_SYMBOLIC):
            break
        name = value.removeprefix(_SYMBOLIC)
        value = _read(common / name) or _packed(common, name)
    return value


def _packed(common: Path, name: str) -> str:
    lines = (line.partition(" ") for line in _read(common / "packed-refs").splitlines())
    return next((value for value, _, ref in lines if ref == name), "")


def _ask_git(directory: Path) -> str:
    """Resolve HEAD in a repository that stores its references in the binary reftable format."""
    import subprocess

    command = ["git", f"--git-dir={directory}", "rev-parse", "HEAD"]
    try:
        return subprocess.check_output(  # noqa: S603 - a fixed command
            command, text=True, stderr=subprocess.DEVNULL, timeout=5
        ).strip()
    except OSError, subprocess.SubprocessError:
        return ""


def _read(path: Path) -> str:
    """The text of a file; empty if the file is missing, unreadable or a directory."""
    try:
        return path.read_text("utf-8", "surrogateescape").strip()
    except OSError, ValueError:
        return ""


# Read on import, so that a daemon reports the code that it runs and not what was installed later.
COMMIT = find_commit(Path(__file__).resolve().parents[2])
