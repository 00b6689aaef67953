"""Changing the log level of a running process, and of its children, for a limited time.

The process keeps the level and its end in a memory file. `change_log_level` writes that file
through /proc, so the kernel checks its access, and sends SIGWINCH, which other programs ignore. No
timer is needed: the first record after the end restores the configured level.
"""

import contextlib
import logging
import os
import signal
from pathlib import Path
from struct import Struct
from types import FrameType

from dfs.system import linux

NAME = "dfs-log-level"
DEFAULT = "default"  # ends a change early
CHOICES = ("debug", "info", "warning", "error", DEFAULT)
MAX_SECONDS = 86400.0
_SETTING = Struct("<Bd")  # the level, and the wall-clock time of its end


class TemporaryLevel(logging.Filter):
    """Applies the setting in a memory file to the root logger, and filters its records."""

    def __init__(self, file: int) -> None:
        super().__init__()
        self._file = file
        self._configured: dict[logging.Logger, int] = {logging.root: logging.root.level}
        self._level = logging.CRITICAL
        self._until = 0.0
        self._lowered = False

    def configure(self, logger: logging.Logger, level: int) -> None:
        """Set the level to which a logger returns."""
        self._configured = {**self._configured, logger: level}
        self.reload()

    def reload(self, _signal: int = 0, _frame: FrameType | None = None) -> None:
        """Read the setting."""
        if data := os.pread(self._file, _SETTING.size, 0):
            self._level, self._until = _SETTING.unpack(data)
        self._set_levels(self._level)

    def _set_levels(self, lowest: int) -> None:
        # Records of the configured level must still arrive, or none might notice the end.
        for logger, level in self._configured.items():
            logger.setLevel(min(lowest, level))
        self._lowered = lowest < logging.CRITICAL

    def filter(self, record: logging.LogRecord) -> bool:
        """Whether to write the record."""
        if record.created < self._until:
            return record.levelno >= self._level
        if self._lowered:
            self._set_levels(logging.CRITICAL)
        return record.levelno >= logging.getLogger(record.name).getEffectiveLevel()


def allow_log_level_changes(parent: int = 0) -> None:
    """Let `change_log_level` reach this process, after `start_logging` and in the main thread.

    A child names its `parent`, whose setting it then follows, including one that is in force.
    """
    file = _open_setting(parent) if parent else linux.memfd_create(NAME)
    if file is not None:
        level = TemporaryLevel(file)
        for handler in logging.root.handlers:
            handler.filters.insert(0, level)  # The rate limit should not count dropped records.
        signal.signal(signal.SIGWINCH, level.reload)
        signal.siginterrupt(signal.SIGWINCH, False)
        level.reload()


def configure_log_level(level: int, name: str | None = None) -> None:
    """Set the level of a logger, or of the root logger, which `change_log_level` can override."""
    logger = logging.getLogger(name)
    logger.setLevel(level)
    for handler in logging.root.handlers:
        for found in handler.filters:
            if isinstance(found, TemporaryLevel):
                found.configure(logger, level)


def change_log_level(pid: int, level: str, until: float) -> bool:
    """Set one of `CHOICES` until a time in seconds since 1970.

    Returns False if the process offers no setting to this user.
    """
    file = _open_setting(pid)
    if file is None:
        return False
    setting = logging.CRITICAL, 0.0
    if level != DEFAULT:
        setting = logging.getLevelNamesMapping()[level.upper()], until
    with os.fdopen(file, "wb") as stream:
        stream.write(_SETTING.pack(*setting))
    for each in (pid, *_children(pid)):
        with contextlib.suppress(ProcessLookupError, PermissionError):  # ended, or not one of dfs
            os.kill(each, signal.SIGWINCH)
    return True


def _open_setting(pid: int) -> int | None:
    with contextlib.suppress(FileNotFoundError, PermissionError):  # ended, or another user's
        for path in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):  # The descriptor was closed.
                if str(path.readlink()).startswith(f"/memfd:{NAME}"):
                    return os.open(path, os.O_RDWR)
    return None


def _children(pid: int) -> list[int]:
    """The processes that the main thread has started."""
    try:
        return [*map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())]
    except FileNotFoundError:  # The process has ended.
        return []
