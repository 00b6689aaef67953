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
from collections.abc import Callable
from logging.handlers import WatchedFileHandler
from pathlib import Path
from typing import Any

from dfs.base.clock import Clock
from dfs.base.ids import CLUSTER_SPACE
from dfs.errors import ConfigError, DfsError
from dfs.volume import entries
from dfs.wire.catalogue import METHODS

AuditFields = dict[str, Any]  # the logged part of the arguments


def _volume(args: tuple[Any, ...]) -> AuditFields:
    return {"volume": args[0].hex()}


def _created(args: tuple[Any, ...]) -> AuditFields:
    try:
        genesis = entries.decode(args[1])
        params = genesis.body[entries.GENESIS_PARAMS]
    except (DfsError, IndexError):  # the handler refuses it
        params = {}
    name = params.get("name", "") if params else ""
    return {**_volume(args), "name": name}


def _nothing(_args: tuple[Any, ...]) -> AuditFields:
    return {}


# For each audited RPC method, a function that picks the logged fields from the request's positional
# arguments. `dfs.wire.catalogue` lists the arguments of each method.
_CHANGES: dict[str, Callable[[tuple[Any, ...]], AuditFields]] = {
    "map.propose": lambda args: {"epoch": args[0] + 1, "note": "".join(args[2:3])},
    "node.steer": lambda args: {"worker": args[0], "action": args[1]},
    "node.logging": lambda args: {"level": args[0], "seconds": args[1]},
    "jrnl.genesis": _created,
    "vol.delete": _volume,
    "vol.take": _volume,
    "vol.evict": lambda args: {**_volume(args), "client": args[1].hex()},
    "vol.fence": lambda args: {**_volume(args), "host": args[1], "lifted": bool(args[2])},
    "vol.rollback": _volume,
    "kv.put": lambda args: {"key": args[1].decode(errors="replace")},
    "kv.upgrade": _nothing,
    "gc.run": _nothing,
    "hints.drop": _nothing,
    "hints.resolve": lambda args: {"values": len(args[0]), "restored": bool(args[1])},
    "auth.invite": lambda args: {"node": args[0].hex()},
    "auth.certify": lambda args: {"user": args[0].partition("/")[0]},
    "auth.operator": _nothing,
    "auth.join": _nothing,
    "auth.adopt": _nothing,
    "auth.keep": _nothing,
    "auth.strict": _nothing,
}


def _opened(args: tuple[Any, ...]) -> AuditFields:
    return {**_volume(args), "mode": args[1], "name": args[3]}


_OPENS = {"vol.open": _opened, "vol.succeed": _opened, "vol.resume": _opened}
_HOPS = {  # the position of the argument that counts how often a request was forwarded
    name: len(method.takes) - 1
    for methods in METHODS.values()
    for name, method in methods.items()
    if method.takes and method.takes[-1][0] in ("hops", "told")
}


class AuditLog:
    """Appends audit records to one file."""

    def __init__(self, path: Path, clock: Clock, *, opens: bool = False) -> None:
        """Open the file, and reopen it whenever it is rotated; raises `ConfigError`.

        With `opens`, requests that open a volume are logged too.
        """
        self.methods = _CHANGES | _OPENS if opens else _CHANGES
        self._clock = clock
        try:
            path.touch(mode=0o600)
            self._file = WatchedFileHandler(path, encoding="utf-8")
        except OSError as e:
            raise ConfigError(f"the audit log {path} cannot be written: {e.strerror}") from e

    def note(self, who: str, source: str, method: str, args: tuple[Any, ...]) -> None:
        """Log a request for one of `methods`; `args` must be validated."""
        hops_at = _HOPS.get(method)
        was_forwarded = hops_at is not None and len(args) > hops_at and args[hops_at]
        if was_forwarded:
            return
        if method == "kv.put":
            space = args[0]
            if space != CLUSTER_SPACE:
                return
        self.write(who, source, {"did": method, **self.methods[method](args)})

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
