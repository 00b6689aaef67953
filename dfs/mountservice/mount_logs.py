"""Brings the problems that mount processes log to the service's own log and errors.

Mount processes write to files, because they outlive the service and any pipe to it.
"""

import contextlib
import logging
import os
import re
from pathlib import Path

import trio

from dfs.base.formatting import printable

log = logging.getLogger(__name__)

INTERVAL = 1.0  # seconds between reads of the logs
MAX_READ = 64 << 10  # bytes that are read from the end of one log
MAX_QUOTE = 600  # characters of a log line in an error; Kubernetes truncates long events
# These match `dfs.system.logs`.  Tracebacks and the supervisor's messages have no level.
_ROUTINE = re.compile(r"\S+Z (DEBUG|INFO) ")
_WARNING = re.compile(r"\S+Z (WARNING|ERROR|CRITICAL) ")


class MountLogRelay:
    """Logs the lines that are added to the logs in a directory, except for routine messages.

    It copies up to 100 lines a minute for each mount.
    """

    def __init__(self, directory: Path) -> None:
        """Existing lines are skipped, so that a restart does not repeat old problems."""
        self._directory = directory
        self._offsets = self._sizes()

    async def run(self) -> None:
        """Relay until cancelled."""
        while True:
            await trio.sleep(INTERVAL)
            try:
                await trio.to_thread.run_sync(self.relay)
            except OSError as e:
                log.warning("the logs of the mounts cannot be read: %s", e)

    def relay(self) -> None:
        """Relay the lines that were completed since the last call; raises `OSError`."""
        sizes = self._sizes()
        self._offsets = {  # a log that was deleted or truncated starts again
            name: offset for name, offset in self._offsets.items() if offset <= sizes.get(name, -1)
        }
        for name, size in sizes.items():
            offset = self._offsets.get(name, 0)
            if size == offset:
                continue
            if size - offset > MAX_READ:
                log.warning("skipping lines of %s, which grows too fast", self._directory / name)
            lines, self._offsets[name] = _last_lines(self._directory / name, offset)
            for line in lines:
                if not _ROUTINE.match(line):
                    # Each template has its own rate limit, so one mount cannot silence the others.
                    log.warning(f"{name.removesuffix('.log')}: %s", line)

    def _sizes(self) -> dict[str, int]:
        sizes = {}
        for file in self._directory.glob("mount-*.log"):
            with contextlib.suppress(FileNotFoundError):  # it has just been deleted
                sizes[file.name] = file.stat().st_size
        return sizes


def describe_log(file: Path) -> str:
    """Quote the last warning of a mount with its time, or else point to the log."""
    try:
        lines, _ = _last_lines(file, 0)
    except OSError as e:
        return f"its log {file} cannot be read: {e.strerror}"
    last = next(filter(_WARNING.match, reversed(lines)), "")
    return f"its last warning was: {last[:MAX_QUOTE]}" if last else f"see its log, {file}"


def _last_lines(file: Path, offset: int) -> tuple[list[str], int]:
    """Return up to `MAX_READ` bytes of complete lines after `offset`, and the next offset."""
    with file.open("rb") as stream:
        start = stream.seek(max(offset, stream.seek(0, os.SEEK_END) - MAX_READ))
        *lines, unfinished = stream.read(MAX_READ).split(b"\n")
        end = stream.tell() - len(unfinished)
    whole = lines[1:] if start > offset else lines
    return [printable(os.fsdecode(line)) for line in whole if line], end
