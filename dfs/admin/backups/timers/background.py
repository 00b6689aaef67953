"""The timer of a cluster directory, or of a user without systemd: a detached process."""

import os
from pathlib import Path

from dfs.admin.local import ManagedProcess, spawn, stop
from dfs.system.vfs import pathcheck

PROGRAM = "admin.backups.timers.loop"


class BackgroundTimer:
    """A process with its files in `directory`. It is wanted while its file `variables` exists."""

    def __init__(self, directory: Path, cluster_file: Path) -> None:
        directory = directory.resolve()  # The process is recognized by its arguments.
        self.variables = directory / "backup.env"
        self._cluster_file = cluster_file
        self.process = ManagedProcess(
            "backup-timer",
            directory / "run" / "backup-timer.pid",
            ("-m", PROGRAM, str(self.variables)),
            directory / "log" / "backup-timer.log",
            unique=True,
        )

    def is_wanted(self) -> bool:
        """Whether this user has asked for the timer. Another user's file must not start it."""
        return pathcheck.exists(self.variables) and self.variables.stat().st_uid == os.geteuid()

    def resume(self) -> None:
        """Start the process if it is wanted and is not running. Raises `OSError`."""
        if self.is_wanted() and self.process.pid() is None:
            spawn(self.process, [str(self._cluster_file)])

    def stop(self) -> None:
        """End the process. The next run resumes an interrupted backup."""
        if pathcheck.exists(self.variables):
            stop([self.process])

    def remove(self) -> None:
        """End the process for good, and delete its secrets."""
        if self.is_wanted():
            self.stop()
            self.variables.unlink()
