"""Receipts, which make one call of a client one write, however many coordinators mint it.

A *register* is the stored state of a key, and its *siblings* are its concurrent values. A
coordinator *mints* a write by giving it a *dot*: (actor, hlc), which is the name under which the
node writes and the time of its hybrid logical clock. A call's tag is a hash of its request ID.

A client that gets no reply sends its put to another coordinator, and each coordinator mints a dot
of its own. A *receipt* in the register ties a dot to the call's *tag*. There is one rule: **when
one dot of a call is superseded, all its dots are.** Every attempt carries the same context, so no
attempt supersedes another, and the rule removes only values that some writer has seen.

Each actor keeps its receipts in a log that only the actor changes, so a merge takes the newer log.
A receipt is a tag and a big-endian hlc, of 8 bytes each. The receipt of a first attempt must last
until the client has resent the call. That of a resend must last until a stopped coordinator has
returned with an earlier attempt, so resends have a longer list of their own. No receipt expires,
because another attempt may wait behind a network partition of any length. `horizon.py` accounts for
the receipts that a full list or a purged tombstone has lost.
"""

from collections.abc import Iterator
from struct import Struct
from typing import NamedTuple

from dfs.base.hashing import digest

TAG_SIZE = 8
SIZE = 16  # bytes of a receipt
FIRST_COUNT = 64  # receipts that a log keeps of first attempts
RESENT_COUNT = 1024
_NO_DOT = 1 << 63  # set in the hlc of a receipt that only declares its call superseded
_RECEIPT = Struct(">8sQ")  # tag, hlc
_FEW = 8  # siblings up to which searching the logs for each is faster than indexing them

Sibling = tuple[bytes, int, bytes]  # actor, hlc, value
Log = tuple[bytes, int, bytes, bytes]  # actor, hlc of the last change, first attempts, resends
Logs = tuple[Log, ...]  # ascending by actor


class WriteOrigin(NamedTuple):
    """The call that a write belongs to."""

    tag: bytes = b""  # b"" if the write gets no receipt
    resent: bool = False  # whether an earlier attempt may exist
    replaces: bytes = b""  # the tag of an earlier call that this write supersedes


class CallReceipt(NamedTuple):
    """One entry of a log."""

    tag: bytes
    actor: bytes
    hlc: int
    is_first: bool  # of a first attempt, so that any other attempt of the call is a resend


def tag_of(request: bytes) -> bytes:
    """The tag of the call with this request ID."""
    return digest(request)[:TAG_SIZE]


def record(
    logs: Logs, actor: bytes, hlc: int, origin: WriteOrigin, siblings: tuple[Sibling, ...]
) -> Logs:
    """Add the receipts of a new dot, and drop the actor's old ones, except those of `siblings`."""
    first = resent = b""
    for log in logs:
        if log[0] == actor:
            _, _, first, resent = log
    if origin.replaces:
        first += _RECEIPT.pack(origin.replaces, hlc | _NO_DOT)
    if origin.tag and origin.resent:
        resent += _RECEIPT.pack(origin.tag, hlc)
    elif origin.tag:
        first += _RECEIPT.pack(origin.tag, hlc)
    live = {sibling[1] for sibling in siblings if sibling[0] == actor}
    first = _trimmed(first, FIRST_COUNT, live)
    resent = _trimmed(resent, RESENT_COUNT, live)
    return join(logs, ((actor, hlc, first, resent),))


def _trimmed(receipts: bytes, count: int, live: set[int]) -> bytes:
    """The last `count` receipts, and the older ones whose hlc is in `live`."""
    excess = len(receipts) - count * SIZE
    if excess <= 0:
        return receipts
    older = _RECEIPT.iter_unpack(receipts[:excess])
    return (
        b"".join(_RECEIPT.pack(tag, hlc) for tag, hlc in older if hlc in live) + receipts[excess:]
    )


def trimmed_until(logs: Logs) -> tuple[int, int]:
    """The times up to which receipts of first attempts, and of resends, may be missing, or 0."""

    def oldest(receipts: bytes, count: int) -> int:
        excess = len(receipts) - count * SIZE
        return 0 if excess < 0 else int(_RECEIPT.unpack_from(receipts, excess)[1]) & ~_NO_DOT

    return (
        max((oldest(first, FIRST_COUNT) for _, _, first, _ in logs), default=0),
        max((oldest(resent, RESENT_COUNT) for _, _, _, resent in logs), default=0),
    )


def entries(logs: Logs) -> Iterator[CallReceipt]:
    """All receipts, including those without a dot."""
    for actor, _, first, resent in logs:
        for tag, hlc in _RECEIPT.iter_unpack(first):
            yield CallReceipt(tag, actor, hlc & ~_NO_DOT, is_first=hlc < _NO_DOT)
        for tag, hlc in _RECEIPT.iter_unpack(resent):
            yield CallReceipt(tag, actor, hlc, is_first=False)


def join(a: Logs, b: Logs) -> Logs:
    """The newer log of each actor."""
    if not a or not b:
        return a or b
    if len(a) == len(b) == 1 and a[0][0] == b[0][0]:  # Most keys have only had one coordinator.
        return max(a, b)
    return tuple({log[0]: log for log in sorted(a + b)}.values())


def tags_by_dot(logs: Logs) -> dict[tuple[bytes, int], bytes]:
    """The tag of each dot that has a receipt."""
    return {
        (actor, hlc): tag
        for actor, _, first, resent in logs
        for tag, hlc in _RECEIPT.iter_unpack(first + resent)
    }


def surviving(siblings: tuple[Sibling, ...], logs: Logs) -> tuple[Sibling, ...]:
    """The siblings whose calls have no superseded dot. It takes linear time."""
    if len(siblings) <= _FEW and _have_single_dots(siblings, logs):
        return siblings
    present = {(actor, hlc) for actor, hlc, _ in siblings}
    tagged = [
        (tag, (actor, hlc))
        for actor, _, first, resent in logs
        for tag, hlc in _RECEIPT.iter_unpack(first + resent)
    ]
    # A receipt with `_NO_DOT` matches no sibling, so its call always counts as superseded.
    superseded = {tag for tag, dot in tagged if dot not in present}
    gone = {dot for tag, dot in tagged if tag in superseded}
    return tuple([sibling for sibling in siblings if sibling[:2] not in gone])


def _have_single_dots(siblings: tuple[Sibling, ...], logs: Logs) -> bool:
    """Whether no sibling's tag is in a second receipt. A chance match of bytes gives False."""
    receipts = b""
    for _, _, first, resent in logs:
        receipts += first + resent
    for _, hlc, _ in siblings:
        time = hlc.to_bytes(8)
        at = receipts.find(time)
        if at >= 0:
            if at % SIZE != TAG_SIZE or receipts.rfind(time) != at:
                return False
            tag = receipts[at - TAG_SIZE : at]
            if receipts.find(tag) != receipts.rfind(tag):
                return False
    return True


def check(logs: Logs, vector: dict[bytes, int]) -> None:
    """Raise `ValueError` or `TypeError` unless the logs are well-formed and in canonical order."""
    if logs.__class__ is not tuple or not logs:
        raise ValueError("no receipts")
    before = b""
    for actor, hlc, first, resent in logs:
        if actor <= before or hlc.__class__ is not int or not 0 < hlc <= vector.get(actor, 0):
            raise ValueError("receipts that are out of order, or that the vector has not seen")
        if not (type(first) is type(resent) is bytes) or len(first) % SIZE or len(resent) % SIZE:
            raise ValueError("a malformed receipt")
        before = actor
