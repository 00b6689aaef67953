"""Mounts of the in-memory cluster, each in a process of its own."""

import contextlib
import os
import select
import subprocess
import sys
from pathlib import Path

from dfs.system.progress import ProgressDeadline, SoftTimeout

HERE = Path(__file__).parent


class FakeMount:
    """A mount of the in-memory cluster in a process of its own; see `fakemount.py`."""

    def __init__(self, mountpoint, *flags, within=()):
        self.path = Path(mountpoint)
        self.log = self.path.with_suffix(".log")
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                [*within, sys.executable, HERE / "fakemount.py", self.path, *flags],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env={**os.environ, "PYTHONPATH": str(HERE.parents[1])},
                text=True,
                bufsize=1,
            )
        with contextlib.ExitStack() as on_failure:
            on_failure.callback(self.close)  # A later test would get the warnings of the leak.
            assert self.line() == "ready"
            on_failure.pop_all()

    def line(self, timeout=20):
        """The next answer. The timeout pauses while other tests keep the process from a CPU."""
        deadline = ProgressDeadline(SoftTimeout(timeout), lambda: [self.process.pid])
        answered = deadline.wait(self._answers_within)
        assert answered, f"no answer{deadline.cause()}; log:\n{self.log.read_text()}"
        return self.process.stdout.readline().strip()

    def _answers_within(self, seconds):
        readable, _, _ = select.select([self.process.stdout], [], [], seconds)
        return bool(readable)

    def other(self, *words, timeout=20):
        """Send a command to the volume's second client."""
        self.process.stdin.write(" ".join(words) + "\n")
        return self.line(timeout)

    def unmount(self, *options):
        """Unmount as a user would. Returns the number of handles that were left open."""
        subprocess.run(["umount", *options, self.path], check=True, timeout=20)
        left = int(self.line().split()[-1])
        assert self.process.wait(20) == 0, self.log.read_text()
        return left

    def close(self):
        if self.process.poll() is None:
            self.process.kill()
            # -f ends the connection: without that a process may wait for itself
            subprocess.run(["umount", "-f", self.path], check=False, capture_output=True)
            self.process.wait(20)
        subprocess.run(["umount", "-l", self.path], check=False, capture_output=True, timeout=20)
        for stream in (self.process.stdin, self.process.stdout):
            with contextlib.suppress(OSError):
                stream.close()
