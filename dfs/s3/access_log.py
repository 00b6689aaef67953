"""The access log: one JSON line for each request."""

import datetime as dt
import json
import logging
import os
import sys
from dataclasses import dataclass
from pathlib import Path

from dfs.errors import ConfigError
from dfs.s3.store.keys import MAX_KEY
from dfs.system.network.http_connection import HttpConnection

log = logging.getLogger(__name__)

STANDARD_OUTPUT = Path("-")


@dataclass(slots=True)
class RequestRecord:
    """What is known about a request so far. It never has the query, which may hold a signature."""

    id: str
    method: str
    operation: str = "Unknown"
    user: str | None = None
    bucket: str = ""
    key: bytes = b""
    error: str | None = None


class AccessLog:
    """Appends each line with one system call, so that several processes can share the file."""

    def __init__(self, path: Path) -> None:
        """Raises `ConfigError` if the file cannot be written."""
        self._path = path
        self._torn = False  # whether a full disk has left the last line incomplete
        try:
            self._append(b"")
        except OSError as e:
            raise ConfigError(f"the access log {path} cannot be written: {e.strerror}") from e

    def write(self, record: RequestRecord, connection: HttpConnection, seconds: float) -> None:
        """Log the request that has just ended. A failure only causes a warning."""
        line = {
            "time": dt.datetime.now(dt.UTC).isoformat(timespec="milliseconds")[:-6] + "Z",
            "request_id": record.id,
            "from": connection.peer,
            "user": record.user,
            "method": record.method[:16],
            "operation": record.operation,
            "bucket": record.bucket[:MAX_KEY],
            "key": record.key[:MAX_KEY].decode(errors="replace"),
            "status": connection.status,
            "error": record.error,
            "received": connection.received,
            "sent": connection.sent,
            "seconds": round(seconds, 6),
        }
        data = b"\n" * self._torn + f"{json.dumps(line)}\n".encode()
        try:
            self._torn = self._append(data) < len(data)
        except OSError as e:
            log.warning("the access log %s loses requests: %s", self._path, e.strerror)
        else:
            if self._torn:
                log.warning("the access log %s has an incomplete line: check its disk", self._path)

    def _append(self, line: bytes) -> int:
        if self._path == STANDARD_OUTPUT:
            return os.write(sys.stdout.fileno(), line)
        # Opening the file each time costs little more than a test for its rotation would.
        descriptor = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        try:
            return os.write(descriptor, line)
        finally:
            os.close(descriptor)
