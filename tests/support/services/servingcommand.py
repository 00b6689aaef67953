"""A `dfs` command that serves requests in a process of its own."""

import abc
import contextlib
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.waiting import wait_until

TIMEOUT = 120  # seconds


class ServingCommand(abc.ABC):
    """Runs for the duration of a `with` block, and must then stop without a traceback."""

    ANNOUNCEMENT: str  # a pattern with one group, for the output that says the server is ready
    STATUSES = (0,)  # acceptable exit statuses

    def __init__(self, command, env):
        self._command = [*map(str, command)]
        self._env = env

    def __enter__(self):
        with contextlib.ExitStack() as self._stack:
            self._log = self._stack.enter_context(tempfile.NamedTemporaryFile())
            self.process = subprocess.Popen(
                [sys.executable, "-m", "dfs.cli.main", *self._command],
                env=self._env,
                stdout=self._log,
                stderr=subprocess.STDOUT,
            )
            self._stack.callback(self.stop)
            wait_until(self._announced, TIMEOUT, self.log)
            self._started(self._announced())
            self._stack = self._stack.pop_all()
        return self

    def __exit__(self, *_):
        with self._stack:
            assert self.stop() in self.STATUSES, self.log()
            assert "Traceback" not in self.log(), self.log()

    def stop(self):
        """End the process, and return its exit status."""
        self.process.terminate()
        try:
            return self.process.wait(TIMEOUT)
        finally:
            self.process.kill()

    def log(self):
        """All output of the process."""
        return Path(self._log.name).read_text()

    @abc.abstractmethod
    def _started(self, announced):
        """Finish the setup with the group of `ANNOUNCEMENT`."""

    def _announced(self):
        assert self.process.poll() is None, self.log()
        found = re.search(self.ANNOUNCEMENT, self.log())
        return found and found[1]
