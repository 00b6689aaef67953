"""The purge horizon of a partition, which tells which old values may have been deleted.

A copy that was out of touch with the replicas may hold a value that they do not know. Either the
value has never reached them, or it is a *ghost*: they have deleted it and purged the tombstone. The
*horizon* is the join of the version vectors of all tombstones that were purged in the partition.
A dot beyond the horizon is no ghost, however old it is. A node that is cut off writes only such
dots, because its own clock never goes backwards.

A last-writer-wins tombstone also beats values that it has never seen. The horizon therefore keeps
the greatest `STAMP` too, which is on another scale than the dots and is never folded.

The horizon is stored as a register in the space `SPACE`, so anti-entropy and transitions copy it
like any row. A replica raises it in the batch that removes a tombstone. Its one sibling is a
constant, which keeps the row from looking like a tombstone or like an old value. Its vector
has the bytes of each actor in reverse order. Beyond `MAX_ACTORS`, the oldest entries are folded
into that of `_ANYONE`, which stands for all actors.

COMPAT(0.4): its nodes purge without raising a horizon. The row `nhorizon` has the time (u64,
microseconds) from which this node knows that no such node is left.
"""

from dfs.metadata.digests import Op, OrderedRows
from dfs.metadata.kv import datatypes, versions
from dfs.metadata.kv.datatypes import STAMP
from dfs.metadata.kv.receipts import Sibling
from dfs.metadata.kv.versions import Register, Vector

SPACE = 254
KEEP = 23 * 3600_000_000  # us: grace of tombstones less an hour of clock skew
MAX_ACTORS = 256
SINCE_ROW = b"nhorizon"
_ANYONE = b"\xff" * 7 + b"\xfd"
_MARK = b"\xff" * 7 + b"\xfe"
_SIBLINGS = ((_MARK, versions.MAX_HLC, b""),)


def row_for(partition: int) -> bytes:
    """The row of a partition's horizon."""
    return b"r" + partition.to_bytes(2) + bytes((SPACE,)) + b"purged"


def raised(horizon: Register, purged: Vector) -> Register:
    """The horizon that also covers the vector of a tombstone."""
    return joined(horizon, tuple(sorted((_entry_of(actor), hlc) for actor, hlc in purged)))


def _entry_of(actor: bytes) -> bytes:
    """COMPAT(0.4): its nodes would take their own actor in this row for a sign of lost data."""
    return actor[::-1]


def joined(horizon: Register, other: Vector) -> Register:
    """The horizon that also covers another one. The order of such steps does not matter."""
    newest = dict(versions.join(horizon[0], other))
    newest.pop(_MARK, None)
    floor, stamp = newest.pop(_ANYONE, 0), newest.pop(STAMP, 0)
    if len(newest) > MAX_ACTORS:
        floor = max(floor, sorted(newest.values())[-MAX_ACTORS - 1])
    entries = [(actor, hlc) for actor, hlc in newest.items() if hlc > floor]
    entries.append((_MARK, versions.MAX_HLC))
    if floor:
        entries.append((_ANYONE, floor))
    if stamp:
        entries.append((STAMP, stamp))
    return tuple(sorted(entries)), _SIBLINGS


def has_old_value(register: Register, now: int) -> bool:
    """Whether a sibling is old enough to be a ghost. A new one beside it proves nothing."""
    return bool(register[1]) and register[1][-1][1] < now - KEEP


def note_complete(now: int) -> Op:
    """The operation which records that every purge from now on raises a horizon."""
    return SINCE_ROW, now.to_bytes(8)


def with_unrecorded(horizon: Register, view: OrderedRows, now: int) -> Register:
    """COMPAT(0.4): the horizon that also covers whatever a node of that release may have purged."""
    since = view.get(SINCE_ROW)
    floor = (now if since is None else int.from_bytes(since)) - KEEP
    return joined(horizon, ((_ANYONE, floor),)) if floor > 0 else horizon


def doubtful(copy: Register, known: Register, horizon: Register, now: int) -> tuple[Sibling, ...]:
    """The siblings of a copy that may be ghosts, given what a read quorum of replicas has."""
    seen, purged = dict(known[0]), dict(horizon[0])
    floor = purged.get(_ANYONE, 0)
    merged = versions.merge(copy, known)

    def may_be_deleted(sibling: Sibling) -> bool:
        actor, hlc, _ = sibling
        if not seen.get(actor, 0) < hlc < now - KEEP:
            return False
        is_covered = hlc <= max(floor, purged.get(_entry_of(actor), 0))
        return is_covered or _may_have_lost(sibling, merged, known, purged.get(STAMP, 0))

    suspects = tuple(filter(may_be_deleted, merged[1]))
    if len(without(merged, suspects)[1]) == len(merged[1]) - len(suspects):
        return suspects
    # A resent call has several dots, and removing one removes all (`receipts.py`). If one of them
    # is no ghost, the call was never deleted.
    cleared = set(merged[1]).difference(suspects)
    return tuple(s for s in suspects if cleared.issubset(without(merged, (s,))[1]))


def _may_have_lost(sibling: Sibling, merged: Register, known: Register, purged: int) -> bool:
    """Whether a last-writer-wins value would win now, but not against the timestamp `purged`."""
    stamp = datatypes.stamp_of(sibling)
    if not 0 < dict(merged[0]).get(STAMP, 0) <= stamp <= purged:
        return False
    # A delete that beats this value would also have removed every earlier one from the replicas.
    return not any(s[1] <= sibling[1] and datatypes.stamp_of(s) <= stamp for s in known[1])


def without(register: Register, siblings: tuple[Sibling, ...]) -> Register:
    """The register without some siblings. Its vector still covers them."""
    dots = {sibling[:2] for sibling in siblings}
    return versions.keeping(register, tuple(s for s in register[1] if s[:2] not in dots))
