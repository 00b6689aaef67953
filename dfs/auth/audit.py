"""`AuditLog`: a line of JSON for whatever changes volumes, users, the map or the cluster's keys.

    {"time": "2026-05-01T09:00:00.123Z", "who": "user alice", "from": "dfs@10.0.0.7:51234",
     "did": "vol.delete", "volume": "8c1f..."}

`who` is proven: by a certificate, or by the kernel for connections of the same machine.  `from` has
what the program says of itself.  No values are written, so no secrets.  Each daemon writes of what
it was asked itself: what is passed on between nodes is written where it came in.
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

AuditFields = dict[str, Any]  # what is written of the arguments


def _volume(args: tuple[Any, ...]) -> AuditFields:
    return {"volume": args[0].hex()}


def _created(args: tuple[Any, ...]) -> AuditFields:
    try:
        params = entries.decode(args[1]).body[0]
    except (DfsError, IndexError):  # the handler refuses it
        params = {}
    return {"volume": args[0].hex(), "name": params.get("name", "") if params else ""}


def _nothing(_args: tuple[Any, ...]) -> AuditFields:
    return {}


_CHANGES: dict[str, Callable[[tuple[Any, ...]], AuditFields]] = {
    "map.propose": lambda args: {"epoch": args[0] + 1, "note": "".join(args[2:3])},
    "node.steer": lambda args: {"worker": args[0], "action": args[1]},
    "jrnl.genesis": _created,
    "vol.delete": _volume,
    "vol.take": _volume,
    "vol.rollback": _volume,
    "kv.put": lambda args: {"key": args[1].decode(errors="replace")},
    "gc.run": _nothing,
    "hints.drop": _nothing,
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


_OPENS = {"vol.open": _opened, "vol.succeed": _opened}
_HOPS = {  # position of the argument that counts who has passed a request on
    name: len(method.takes) - 1
    for methods in METHODS.values()
    for name, method in methods.items()
    if method.takes and method.takes[-1][0] in ("hops", "told")
}


class AuditLog:
    """See the module's docstring."""

    def __init__(self, path: Path, clock: Clock, *, opens: bool = False) -> None:
        """Append to a file, and to a new one when that is moved away.

        `opens`: tell who opens volumes.  Raises `ConfigError`.
        """
        self.methods = _CHANGES | _OPENS if opens else _CHANGES
        self._clock = clock
        try:
            path.touch(mode=0o600)
            self._file = WatchedFileHandler(path, encoding="utf-8")
        except OSError as e:
            raise ConfigError(f"the audit log {path} cannot be written: {e.strerror}") from e

    def note(self, who: str, source: str, method: str, args: tuple[Any, ...]) -> None:
        """Somebody asks for one of `methods`, with arguments that are as the catalogue says."""
        at = _HOPS.get(method)
        if at is not None and len(args) > at and args[at]:
            return
        if method == "kv.put" and args[0] != CLUSTER_SPACE:
            return
        self._write(who, source, {"did": method, **self.methods[method](args)})

    def refused(self, who: str, source: str, method: str) -> None:
        """Somebody asked for what is not for him."""
        self._write(who, source, {"refused": method})

    def close(self) -> None:
        """Close the file; the next line would open it again."""
        self._file.close()

    def _write(self, who: str, source: str, what: AuditFields) -> None:
        line = {"time": _time(self._clock.time_ns()), "who": who, "from": source, **what}
        self._file.emit(logging.makeLogRecord({"msg": json.dumps(line, ensure_ascii=False)}))


def _time(ns: int) -> str:
    return f"{dt.datetime.fromtimestamp(ns / 1e9, dt.UTC):%Y-%m-%dT%H:%M:%S.%f}"[:-3] + "Z"
