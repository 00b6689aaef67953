"""The audit log: a JSON line for each request that changes volumes, users, the map or cluster keys.

    {"time": "2026-05-01T09:00:00.123Z", "who": "user alice", "from": "dfs@10.0.0.7:51234",
     "did": "vol.delete", "volume": "8c1f..."}

`who` is authenticated by a certificate or by the kernel. `from` includes the name that the client
gives itself. Values are never logged, so the log contains no secrets. A forwarded request is logged
only by the daemon that received it first.
"""

import datetime as dt
import json
import logging
from collections.abc import Mapping
from logging.handlers import WatchedFileHandler
from pathlib import Path

from dfs.base.clock import Clock
from dfs.errors import ConfigError
from dfs.wire.catalogue import DECLARATIONS
from dfs.wire.message_format import WireTuple
from dfs.wire.methods import session_rpc

AuditFields = Mapping[str, object]  # the logged part of a request
_OPENS = (session_rpc.OPEN, session_rpc.SUCCEED, session_rpc.RESUME)
_FORWARDING_FIELDS = ("hops", "told")  # They count how often a request was forwarded.


class AuditLog:
    """Appends audit records to one file."""

    def __init__(self, path: Path, clock: Clock, *, opens: bool = False) -> None:
        """Open the file, and reopen it whenever it is rotated; raises `ConfigError`.

        With `opens`, requests that open a volume are logged too.
        """
        self.methods = {
            name: method.audit
            for name, method in DECLARATIONS.items()
            if method.audit is not None and (opens or method not in _OPENS)
        }
        self._clock = clock
        try:
            path.touch(mode=0o600)
            self._file = WatchedFileHandler(path, encoding="utf-8")
        except OSError as e:
            raise ConfigError(f"the audit log {path} cannot be written: {e.strerror}") from e

    def note(self, who: str, source: str, method: str, args: WireTuple) -> None:
        """Log a request for one of `methods`; `args` must be validated."""
        request = DECLARATIONS[method].request.decode(args)
        if any(getattr(request, field, 0) for field in _FORWARDING_FIELDS):
            return
        fields = self.methods[method](request)
        if fields is not None:
            self.write(who, source, {"did": method, **fields})

    def refused(self, who: str, source: str, method: str) -> None:
        """Log a request that was refused as unauthorized."""
        self.write(who, source, {"refused": method})

    def close(self) -> None:
        """Close the file; the next line would open it again."""
        self._file.close()

    def write(self, who: str, source: str, what: AuditFields) -> None:
        """Append a line with the fields `what`."""
        line = {"time": _time(self._clock.time_ns()), "who": who, "from": source, **what}
        self._file.emit(logging.makeLogRecord({"msg": json.dumps(line, ensure_ascii=False)}))


def _time(ns: int) -> str:
    """Format a time as ISO 8601 in UTC, cut to milliseconds."""
    return f"{dt.datetime.fromtimestamp(ns / 1e9, dt.UTC):%Y-%m-%dT%H:%M:%S.%f}"[:-3] + "Z"
