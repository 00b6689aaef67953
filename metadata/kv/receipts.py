"""Receipts, which make one call of a client one write, however many coordinators mint it.

A client that gets no reply sends its put to another coordinator, and each coordinator mints a dot
of its own. A *receipt* in the register ties a dot to the call's *tag*. There is one rule: **when
one dot of a call is superseded, all its dots are.** Every attempt carries the same context, so no
attempt supersedes another, and the rule removes only values that some writer has seen.

Each actor keeps its receipts in a log that only the actor changes, so a merge takes the newer log.
A receipt is a tag and a big-endian hlc, of 8 bytes each. The receipt of a first attempt must last
until the client has resent the call. That of a resend must last until a stopped coordinator has
returned with an earlier attempt, so resends have a longer list of their own.
"""

from collections.abc import Iterator
from typing import NamedTuple

from dfs.base.hashing import digest

TAG_SIZE = 8
SIZE = 16  # bytes of a receipt
FIRST_COUNT, FIRST_AGE = 64, 600.0  # receipts and seconds that a log keeps of first attempts
RESENT_COUNT, RESENT_AGE = 1024, 30 * 86400.0
_NO_DOT = 1 << 63  # set in the hlc of a receipt that only declares its call superseded

Sibling = tuple[bytes, int, bytes]  # actor, hlc, value
Log = tuple[bytes, int, bytes, bytes]  # actor, hlc of the last change, first attempts, resends
Logs = tuple[Log, ...]  # ascending by actor


class WriteOrigin(NamedTuple):
    """The call that a write belongs to."""

    tag: bytes = b""  # b"" if the write gets no receipt
    resent: bool = False  # whether an earlier attempt may exist
    replaces: bytes = b""  # the tag of an earlier call that this write supersedes


def tag_of(request: bytes) -> bytes:
    """The tag of the call with this request ID."""
    return digest(request)[:TAG_SIZE]


def record(
    logs: Logs, actor: bytes, hlc: int, origin: WriteOrigin, siblings: tuple[Sibling, ...]
) -> Logs:
    """Add the receipts of a new dot, and drop the actor's old ones, except those of `siblings`."""
    first, resent = next((log[2:] for log in logs if log[0] == actor), (b"", b""))
    if origin.replaces:
        first += origin.replaces + (hlc | _NO_DOT).to_bytes(8)
    if origin.tag and origin.resent:
        resent += origin.tag + hlc.to_bytes(8)
    elif origin.tag:
        first += origin.tag + hlc.to_bytes(8)
    live = {sibling[1] for sibling in siblings if sibling[0] == actor}
    first = _trimmed(first, FIRST_COUNT, hlc - FIRST_AGE * 1e6, live)
    resent = _trimmed(resent, RESENT_COUNT, hlc - RESENT_AGE * 1e6, live)
    return join(logs, ((actor, hlc, first, resent),))


def _trimmed(receipts: bytes, count: int, oldest: float, live: set[int]) -> bytes:
    kept = b""
    for at in range(0, len(receipts), SIZE):
        hlc = int.from_bytes(receipts[at + TAG_SIZE : at + SIZE])
        if len(receipts) - at <= count * SIZE and hlc & ~_NO_DOT >= oldest:
            return kept + receipts[at:]
        if hlc in live:
            kept += receipts[at : at + SIZE]
    return kept


def join(a: Logs, b: Logs) -> Logs:
    """The newer log of each actor."""
    return tuple({log[0]: log for log in sorted(a + b)}.values())


def surviving(siblings: tuple[Sibling, ...], logs: Logs) -> tuple[Sibling, ...]:
    """The siblings whose calls have no superseded dot."""
    by_actor = {actor: first + resent for actor, _, first, resent in logs}
    present = {(actor, hlc.to_bytes(8)) for actor, hlc, _ in siblings}

    def survives(sibling: Sibling) -> bool:
        for own in _matching(by_actor.get(sibling[0], b""), sibling[1].to_bytes(8), TAG_SIZE):
            for actor, receipts in by_actor.items():
                for other in _matching(receipts, own[:TAG_SIZE], 0):
                    if (actor, other[TAG_SIZE:]) not in present:
                        return False
        return True

    return tuple(filter(survives, siblings))


def _matching(receipts: bytes, field: bytes, offset: int) -> Iterator[bytes]:
    """The receipts that have `field` at `offset`."""
    at = -1
    while (at := receipts.find(field, at + 1)) >= 0:
        if at % SIZE == offset:
            yield receipts[at - offset : at - offset + SIZE]


def check(logs: Logs, vector: dict[bytes, int]) -> None:
    """Raise `ValueError` or `TypeError` unless the logs are well-formed and in canonical order."""
    if logs.__class__ is not tuple or not logs:
        raise ValueError("no receipts")
    before = b""
    for actor, hlc, first, resent in logs:
        if actor <= before or hlc.__class__ is not int or not 0 < hlc <= vector.get(actor, 0):
            raise ValueError("receipts that are out of order, or that the vector has not seen")
        for receipts in (first, resent):
            if receipts.__class__ is not bytes or len(receipts) % SIZE:
                raise ValueError("a malformed receipt")
        before = actor
