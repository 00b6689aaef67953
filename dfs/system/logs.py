"""Logging setup for long-running processes. Timestamps are UTC, so machines can be compared."""

import logging
import os
import shutil
import time
from pathlib import Path
from typing import TextIO

from dfs.system.log_limiter import LogLimiter

LOG_VARIABLE = "DFS_ROTATED_LOG"  # the file that dfs has opened as the stderr of a process
MAX_LOG = 16 << 20  # bytes


class RotatingStderr(logging.StreamHandler[TextIO]):
    """Logs to stderr, which appends to `path`, and moves a full file's content to `path`.1.

    The file is copied and truncated, because a supervisor and its children share the descriptor.
    """

    def __init__(self, path: Path) -> None:
        super().__init__()
        self._path = path
        self._limit = MAX_LOG

    def emit(self, record: logging.LogRecord) -> None:
        """Rotate if that is due, and write the record."""
        try:
            found = os.fstat(self.stream.fileno())
            if found.st_size >= self._limit:
                self._limit = found.st_size + MAX_LOG  # the next attempt, if this one fails
                self._rotate(found)
        except OSError:
            self.handleError(record)
        super().emit(record)

    def _rotate(self, found: os.stat_result) -> None:
        with self._path.open("rb") as source:
            if not os.path.samestat(found, os.fstat(source.fileno())):
                return  # The variable was inherited, or another program has moved the file.
            older = Path(f"{self._path}.1")
            older.unlink(missing_ok=True)
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
            with os.fdopen(os.open(older, flags, found.st_mode & 0o666), "wb") as copy:
                shutil.copyfileobj(source, copy)
        os.ftruncate(self.stream.fileno(), 0)
        self._limit = MAX_LOG


def start_logging(level: str, path: str | None = None) -> None:
    """Log to a file, or to stderr."""
    handler: logging.Handler
    if path:
        handler = logging.FileHandler(path)
    elif rotated := os.environ.get(LOG_VARIABLE):
        handler = RotatingStderr(Path(rotated))
    else:
        handler = logging.StreamHandler()
    formatter = logging.Formatter(
        "%(asctime)s.%(msecs)03dZ %(levelname)s %(name)s: %(message)s", "%Y-%m-%dT%H:%M:%S"
    )
    formatter.converter = time.gmtime
    handler.setFormatter(formatter)
    handler.addFilter(LogLimiter())
    logging.basicConfig(level=level.upper(), handlers=[handler], force=True)
