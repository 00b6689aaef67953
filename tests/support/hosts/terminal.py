"""Runs a Python program whose standard error is a pseudo-terminal."""

import contextlib
import os
import pty
import re
import select
import subprocess
import sys
import time

TIMEOUT = 240  # seconds
_ESCAPE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")


class Terminal:
    """A running program, and all that it has written to its terminal."""

    def __init__(self, process, master):
        self.process = process
        self.raw = b""
        self._master = master

    @property
    def text(self):
        return _ESCAPE.sub("", self.raw.decode(errors="replace"))

    def _read(self):
        assert select.select([self._master], [], [], TIMEOUT)[0], self.text
        try:
            self.raw += os.read(self._master, 65536)
        except OSError:  # EIO: the program has closed the terminal
            return False
        return True

    def expect(self, pattern):
        end = time.monotonic() + TIMEOUT
        while not re.search(pattern, self.text):
            assert self._read(), self.text
            assert time.monotonic() < end, self.text

    def finish(self):
        """Close standard input, and return the exit status and standard output."""
        self.process.stdin.close()
        while self._read():
            pass
        return self.process.wait(TIMEOUT), self.process.stdout and self.process.stdout.read()


@contextlib.contextmanager
def on_terminal(*arguments, env=os.environ, stdout_too=False):
    """Run `python ARGUMENTS`. Standard output is a pipe unless `stdout_too` is set."""
    master, slave = pty.openpty()
    with subprocess.Popen(
        [sys.executable, *map(str, arguments)],
        env={**env, "TERM": "xterm", "COLUMNS": "80"},
        stdin=subprocess.PIPE,
        stdout=slave if stdout_too else subprocess.PIPE,
        stderr=slave,
        text=True,
    ) as process:
        os.close(slave)
        try:
            yield Terminal(process, master)
        finally:
            process.kill()
            os.close(master)
