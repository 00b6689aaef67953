"""The audit log: a JSON line for each administrative change, and for each refused request.

    {"time": "2026-05-01T09:00:00.123Z", "who": "user alice", "from": "dfs@10.0.0.7:51234",
     "did": "vol.delete", "volume": "8c1f..."}

`who` is authenticated by a certificate or by the kernel. `from` includes the name that the client
gives itself. Only the daemon that receives a request first knows `who`, so only that one logs it.

A line is written before its request runs, so a crash cannot hide a change. If the request then
fails, the line is repeated with `failed` in place of `did`.

A method declares which fields of its request are logged. If the change is encoded data, such as a
commit, the daemon has a decoder for it (`dfs.metadata.audit`). Both name the fields that they
show, so the log contains no secrets.
"""

import datetime as dt
import json
import math
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from dfs.auth.audit_file import AuditFile
from dfs.auth.credentials import OPERATOR, USER
from dfs.base.clock import Clock
from dfs.errors import ConfigError, DfsError
from dfs.wire.catalogue import DECLARATIONS
from dfs.wire.message_format import WireTuple
from dfs.wire.methods import session_rpc

AuditFields = Mapping[str, object]  # the logged part of a request
_OPENS = (session_rpc.OPEN, session_rpc.SUCCEED, session_rpc.RESUME)
_FORWARDING_FIELDS = ("hops", "told", "forwarded")  # They are set in a forwarded request.
_CLIENTS = (f"{OPERATOR} ", f"{USER} ")  # the beginnings of a `who` that is certainly no daemon
_MALFORMED = (DfsError, TypeError, ValueError, LookupError, AttributeError)


class AuditEntry(NamedTuple):
    """One change. `transaction` is its position in a commit, which has a result for each."""

    fields: AuditFields
    transaction: int | None = None


# It gets a decoded request, and the sender's name if the sender may be one of the daemons' workers.
AuditDecoder = Callable[[Any, str], Iterable[AuditEntry]]
AuditOutcome = Callable[[object], None]  # gets the fields of the request's reply, or its error


class AuditLog:
    """Appends audit records to one file."""

    def __init__(self, path: Path, clock: Clock, *, opens: bool = False) -> None:
        """Create the file, which may be rotated at any time; raises `ConfigError`.

        With `opens`, requests that open a volume are logged too.
        """
        self.methods: dict[str, AuditDecoder] = {
            name: partial(_declared_fields, name, method.audit)
            for name, method in DECLARATIONS.items()
            if method.audit is not None and (opens or method not in _OPENS)
        }
        self._clock = clock
        try:
            self.file = AuditFile(path)
        except OSError as e:
            raise ConfigError(f"the audit log {path} cannot be written: {e.strerror}") from e

    def add_decoders(self, decoders: Mapping[str, AuditDecoder]) -> None:
        """Log these methods through their decoders."""
        self.methods.update(decoders)

    def note(self, who: str, source: str, method: str, args: WireTuple) -> AuditOutcome | None:
        """Log a request for one of `methods`; `args` must be validated.

        If it is a change, the caller passes its outcome to the returned function.
        """
        request = DECLARATIONS[method].request.decode(args)
        is_client = who.startswith(_CLIENTS)
        if not is_client and any(getattr(request, field, 0) for field in _FORWARDING_FIELDS):
            return None
        worker = "" if is_client else source.rpartition("@")[0]
        entries: list[AuditEntry] = []
        try:
            entries.extend(self.methods[method](request, worker))
        except _MALFORMED:  # It may be a newer format, which the handler stores all the same.
            entries.append(AuditEntry({"did": method, **_subject(request), "undecoded": True}))
        if not entries:
            return None
        for entry in entries:
            self.write(who, source, entry.fields)
        return partial(self._note_outcome, who, source, entries)

    def _note_outcome(
        self, who: str, source: str, entries: list[AuditEntry], outcome: object
    ) -> None:
        for fields, transaction in entries:
            if isinstance(outcome, Exception):
                error = type(outcome).__name__  # A message could quote the request.
            elif transaction is None or _is_committed(outcome, transaction):
                continue
            else:
                error = "Conflict"
            rest = {name: value for name, value in fields.items() if name != "did"}
            self.write(who, source, {"failed": fields["did"], **rest, "error": error})

    def refused(self, who: str, source: str, method: str) -> None:
        """Log a request that was refused as unauthorized."""
        self.write(who, source, {"refused": method})

    def close(self) -> None:
        """COMPAT(0.6): do nothing, because a regular file is open only while a line is written."""

    def write(self, who: str, source: str, what: AuditFields) -> None:
        """Append a line with the fields `what`."""
        line = {"time": _time(self._clock.time_ns()), "who": who, "from": source, **what}
        text = json.dumps(_as_json(line), ensure_ascii=False)
        if not text.isprintable():  # Readers take U+2028 and others for the end of a line.
            text = "".join(c if c.isprintable() else json.dumps(c)[1:-1] for c in text)
        self.file.append(text)


def _declared_fields(
    method: str, pick: Callable[[Any], AuditFields | None], request: WireTuple, _worker: str
) -> list[AuditEntry]:
    fields = pick(request)
    return [] if fields is None else [AuditEntry({"did": method, **fields})]


def _subject(request: WireTuple) -> AuditFields:
    if hasattr(request, "volume"):
        return {"volume": request.volume.hex()}
    return {"key": request.key} if hasattr(request, "key") else {}


def _is_committed(reply: object, transaction: int) -> bool:
    return False not in session_rpc.COMMIT.reply.decode(reply).verdicts[transaction:][:1]


def _as_json(value: object) -> object:
    """Convert what JSON lacks to text."""
    if isinstance(value, Mapping):
        return {str(_as_json(key)): _as_json(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [*map(_as_json, value)]
    if isinstance(value, bytes):
        return value.decode(errors="backslashreplace")
    if value is None or isinstance(value, int | str):
        return value
    return value if isinstance(value, float) and math.isfinite(value) else str(value)


def _time(ns: int) -> str:
    """Format a time as ISO 8601 in UTC, cut to milliseconds."""
    return f"{dt.datetime.fromtimestamp(ns / 1e9, dt.UTC):%Y-%m-%dT%H:%M:%S.%f}"[:-3] + "Z"
