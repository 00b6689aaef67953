"""The file of an audit log, which an operator may rotate at any time."""

import io
import logging
import os
import stat
from functools import partial
from pathlib import Path

from dfs.base.buffers import write_all

log = logging.getLogger(__name__)


class AuditFile:
    """Appends lines. One that does not fit goes to the program's own log instead.

    Changes are not refused meanwhile, because an operator needs them to free a full disk.
    """

    def __init__(self, path: Path) -> None:
        """Create the file for its owner alone. Raises `OSError`."""
        self._path = path
        self._lost = 0  # lines since the file last took one
        self._cause = ""
        self._pipe: int | None = None
        with self._open() as file:
            if stat.S_ISFIFO(os.fstat(file.fileno()).st_mode):
                # A pipe stays open, or its reader would see the end of the file. This program must
                # not count as a reader, or other writers would block after the real one has died.
                self._pipe = os.open(path, os.O_WRONLY | os.O_NONBLOCK)

    def _open(self) -> io.FileIO:
        return io.FileIO(os.open(self._path, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o600), "r+")

    def _write(self, data: bytes) -> None:
        if self._pipe is not None:
            write_all(partial(os.write, self._pipe), data)
            return
        with self._open() as file:
            size = os.fstat(file.fileno()).st_size
            is_torn = size and os.pread(file.fileno(), 1, size - 1) != b"\n"
            write_all(partial(os.write, file.fileno()), b"\n" + data if is_torn else data)

    def append(self, line: str) -> None:
        """Add a line to the file that has the path now."""
        try:
            self._write(line.encode() + b"\n")
        except OSError as e:
            self._lost += 1
            self._cause = str(e.strerror)
            log.error("the audit log %s lacks a line (%s): %s", self._path, self._cause, line)  # noqa: TRY400 - no traceback: the system lacks something
        else:
            self._lost = 0

    def problem(self) -> str:
        """Why the latest lines are missing from the file, or ""."""
        if not self._lost:
            return ""
        return f"the audit log {self._path} lacks its last {self._lost} lines ({self._cause})"
