"""The purge horizon of a partition, which tells which old values may have been deleted.

README.md defines registers, siblings, actors and dots. An `hlc` is the time in a dot, in
microseconds. To *purge* is to remove a tombstone from the store. Below, `copy` is the register that
is being judged, and `known` is the register that the replicas have for the same key.

A copy that was out of touch with the replicas may hold a value that they do not know. Either the
value has never reached them, or it is a *ghost*: they have deleted it and purged the tombstone. The
*horizon* is the join of the version vectors of all tombstones that were purged in the partition.
A dot beyond the horizon is no ghost, however old it is. A node that is cut off writes only such
dots, because its own clock never goes backwards.

A last-writer-wins tombstone also beats values that it has never seen. The horizon therefore keeps
the greatest `STAMP` too, which is on another scale than the dots and is never folded.

A dot is also deleted if another attempt of its call was (`receipts.py`), and that attempt may have
run on the other side of a partition. The horizon therefore names the purged calls too. A resend's
tag counts as one more actor. First attempts are far more common, but only a resend can repeat one.
Their entries begin with `_CALL`, and are folded into `_ANY_RESEND` beyond `MAX_CALLS`, so that they
cast no doubt on other writes.

The horizon is stored as a register in the space `SPACE`, so anti-entropy and transitions copy it
like any row. A replica raises it in the batch that removes a tombstone. Its one sibling, the
*mark*, keeps the row from looking like a tombstone or like an old value. Its vector
has the bytes of each actor in reverse order. Beyond `MAX_ACTORS`, the oldest entries are folded
into that of `_ANYONE`, which stands for all actors.

The mark *dates* the horizon: its `hlc` is `_EPOCH_OFFSET` plus the epoch of the last purge.

COMPAT(0.5): its nodes purge without dating, and such a purge need not raise any actor's entry.
However, they set the mark to `_UNDATED` whenever they write a horizon. That value exceeds all
epochs, so it wins every merge. Only a later purge replaces it, on each replica. A merge with a copy
that is still undated undoes this, which can only cause more doubt.

COMPAT(0.4): its nodes purge without raising a horizon. The row `nhorizon` has the time (u64,
microseconds) from which this node knows that no such node is left. It is 0 if the node had no
copy by then. The entry `_DATED_UNTIL` is the newest time in the horizon when it was dated. The date
does not hold if `with_unrecorded` adds a later time.
"""

from dfs.errors import Corrupt
from dfs.metadata.digests import Op, OrderedRows
from dfs.metadata.kv import receipts, versions
from dfs.metadata.kv.keyspaces import datatypes
from dfs.metadata.kv.keyspaces.datatypes import STAMP
from dfs.metadata.kv.receipts import CallReceipt, Logs, Sibling
from dfs.metadata.kv.versions import F_ACTOR, F_HLC, F_SIBLINGS, F_VECTOR, Register, Vector

SPACE = 254
KEEP = 23 * 3600_000_000  # us: grace of tombstones less an hour of clock skew
MAX_ACTORS = 256
MAX_CALLS = 64
CALL_SPAN = 2 * 3600_000_000  # us between the attempts of a call, with an hour of clock skew
SINCE_ROW = b"nhorizon"
_CALL = b"\xff\xff\xff\xfe"  # followed by half of a tag
_DATED_UNTIL = b"\xff" * 7 + b"\xfa"
_ANY_RESEND = b"\xff" * 7 + b"\xfc"
_ANYONE = b"\xff" * 7 + b"\xfd"
_MARK = b"\xff" * 7 + b"\xfe"  # the actor of the only sibling
_EPOCH_OFFSET = 1 << 62  # It exceeds all times, so that the mark never looks old.
_UNDATED = versions.MAX_HLC


def row_for(partition: int) -> bytes:
    """The row of a partition's horizon."""
    return b"r" + partition.to_bytes(2) + bytes((SPACE,)) + b"purged"


def raised(horizon: Register, purged: Vector, logs: Logs = ()) -> Register:
    """The horizon that also covers the vector and the receipts of a tombstone."""
    entries = [(_entry_of(actor), hlc) for actor, hlc in purged]
    for receipt in receipts.entries(logs):
        name = _call_entry(receipt.tag) if receipt.is_first else receipt.tag
        entries.append((name, _end_of_call(receipt.hlc)))
    # Of the entries with one name, the dictionary keeps the last, which is the newest.
    return joined(horizon, tuple(dict(sorted((*entries, *_trimmed_calls(logs)))).items()))


def dated(horizon: Register, epoch: int) -> Register:
    """The horizon that also records that its last purge was in this epoch."""
    kept = tuple(entry for entry in horizon[F_VECTOR] if entry != (_MARK, _UNDATED))
    date = ((_DATED_UNTIL, _newest_time(horizon)), (_MARK, _EPOCH_OFFSET + epoch))
    return joined((kept, ()), date)


def may_have_purged_after(horizon: Register, epoch: int) -> bool:
    """Whether the horizon records a purge in a later epoch, or in an unknown one."""
    entries = dict(horizon[F_VECTOR])
    is_dated = _newest_time(horizon) <= entries.get(_DATED_UNTIL, 0)
    return not is_dated or entries.get(_MARK, 0) > _EPOCH_OFFSET + epoch


def _newest_time(horizon: Register) -> int:
    timeless = (_MARK, STAMP)
    return max((hlc for name, hlc in horizon[F_VECTOR] if name not in timeless), default=0)


def _call_entry(tag: bytes) -> bytes:
    return _CALL + tag[: versions.ACTOR_SIZE - len(_CALL)]


def _end_of_call(hlc: int) -> int:
    return min(hlc + CALL_SPAN, versions.MAX_HLC)


def _trimmed_calls(logs: Logs) -> Vector:
    """The entries that cover the calls whose receipts a register may have dropped."""
    times = zip((_ANY_RESEND, _ANYONE), receipts.trimmed_until(logs), strict=True)
    return tuple((name, _end_of_call(hlc)) for name, hlc in times if hlc)


def _entry_of(actor: bytes) -> bytes:
    """COMPAT(0.4): its nodes would take their own actor in this row for a sign of lost data."""
    return actor[::-1]


def joined(horizon: Register, other: Vector) -> Register:
    """The horizon that also covers another one. The order of such steps does not matter."""
    newest = dict(versions.join(horizon[F_VECTOR], other))
    date = newest.pop(_MARK, _UNDATED)
    entries = [(_MARK, date)]
    if stamp := newest.pop(STAMP, 0):
        entries.append((STAMP, stamp))
    names = [name for name in newest if name.startswith(_CALL) or name == _ANY_RESEND]
    entries += _folded({name: newest.pop(name) for name in names}, _ANY_RESEND, MAX_CALLS)
    entries += _folded(newest, _ANYONE, MAX_ACTORS)
    return tuple(sorted(entries)), ((_MARK, date, b""),)


def _folded(newest: dict[bytes, int], rest: bytes, limit: int) -> list[tuple[bytes, int]]:
    """At most `limit` entries, and the entry `rest` with the time of all others."""
    floor = newest.pop(rest, 0)
    if len(newest) > limit:
        floor = max(floor, sorted(newest.values())[-limit - 1])
    entries = [(name, hlc) for name, hlc in newest.items() if hlc > floor]
    return [*entries, (rest, floor)] if floor else entries


def has_old_value(register: Register, now: int) -> bool:
    """Whether a sibling is old enough to be a ghost. A new one beside it proves nothing."""
    siblings = register[F_SIBLINGS]
    if not siblings:
        return False
    oldest = siblings[-1]  # Siblings are sorted with the newest first.
    return oldest[F_HLC] < now - KEEP


def has_copies(view: OrderedRows) -> bool:
    """COMPAT(0.4): whether the node has a row or a hint, whose deletion it may have missed."""
    try:
        return any(view.scan(prefix, limit=1) for prefix in (b"r", b"h"))
    except Corrupt:  # The damaged block may hold one.
        return True


def note_complete(now: int) -> Op:
    """The operation which records that every purge from now on raises a horizon."""
    return SINCE_ROW, now.to_bytes(8)


def with_unrecorded(horizon: Register, view: OrderedRows, now: int) -> Register:
    """COMPAT(0.4): the horizon that also covers whatever a node of that release may have purged."""
    since = view.get(SINCE_ROW)
    floor = (now if since is None else int.from_bytes(since)) - KEEP
    # The lowest mark keeps an empty horizon from erasing the date of another one in a merge.
    unrecorded = ((_ANYONE, floor), (_MARK, _EPOCH_OFFSET))
    return joined(horizon, unrecorded) if floor > 0 else horizon


def doubtful(copy: Register, known: Register, horizon: Register, now: int) -> tuple[Sibling, ...]:
    """The siblings of a copy that may be ghosts, given what a read quorum of replicas has."""
    seen = dict(known[F_VECTOR])
    purged = dict(horizon[F_VECTOR])
    merged = versions.merge(copy, known)
    kept_since = _kept_since(copy, known, purged)
    # A dot's own receipt follows the one that it has added for a replaced call, and overrides it.
    calls = {(each.actor, each.hlc): each for each in receipts.entries(versions.logs_of(copy))}
    forgotten = dict(versions.join(horizon[F_VECTOR], _trimmed_calls(versions.logs_of(known))))

    def may_be_deleted(sibling: Sibling) -> bool:
        actor, hlc, _ = sibling
        # A ghost is unknown to the replicas, and old enough for its tombstone to be purged.
        if not seen.get(actor, 0) < hlc < min(now - KEEP, kept_since):
            return False
        if _beats_kept_value(sibling, copy, known):
            return False
        call = calls.get((actor, hlc))
        if call and _may_repeat(call, forgotten):
            return True
        if _covers(purged, sibling):
            return True
        return _may_have_lost(sibling, merged, purged.get(STAMP, 0))

    suspects = tuple(filter(may_be_deleted, merged[F_SIBLINGS]))
    if len(without(merged, suspects)[F_SIBLINGS]) == len(merged[F_SIBLINGS]) - len(suspects):
        return suspects
    # A resent call has several dots, and removing one removes all (`receipts.py`). If one of them
    # is no ghost, the call was never deleted.
    cleared = set(merged[F_SIBLINGS]).difference(suspects)
    return tuple(s for s in suspects if cleared.issubset(without(merged, (s,))[F_SIBLINGS]))


def _covers(purged: dict[bytes, int], sibling: Sibling) -> bool:
    """Whether the horizon's vector `purged` includes the dot of a sibling."""
    actor, hlc, _ = sibling
    return hlc <= max(purged.get(_ANYONE, 0), purged.get(_entry_of(actor), 0))


def _kept_since(copy: Register, known: Register, purged: dict[bytes, int]) -> int:
    """The time since which the replicas have provably not purged the key, or `MAX_HLC`.

    The proof is a value that they still have, and that the copy has replaced. Doubting its
    successor would leave the key empty, although nobody has deleted it.

    Such a value must not have reached the replicas after a purge. The horizon rules that out if it
    covers the value. It would cover it if the successor had been purged, and the successor is known
    if the copy's only news is one write.
    """
    news = [
        dot
        for dot in copy[F_VECTOR]
        if dot[F_ACTOR] != STAMP and not versions.covers(known[F_VECTOR], *dot)
    ]
    live = {(actor, hlc) for actor, hlc, _ in copy[F_SIBLINGS]}
    has_one_write = len(news) == 1 and news[0] in live
    since = versions.MAX_HLC
    for sibling in known[F_SIBLINGS]:
        actor, hlc, _ = sibling
        if (actor, hlc) in live or not versions.covers(copy[F_VECTOR], actor, hlc):
            continue
        if _covers(purged, sibling):
            since = min(since, hlc)
        elif has_one_write:
            since = min(since, news[0][F_HLC])
    return since


def _may_repeat(call: CallReceipt, forgotten: dict[bytes, int]) -> bool:
    """Whether the replicas may have lost the receipt of another attempt of a call."""
    if call.tag in forgotten or call.hlc <= forgotten.get(_ANYONE, 0):
        return True
    return not call.is_first and (
        _call_entry(call.tag) in forgotten or call.hlc <= forgotten.get(_ANY_RESEND, 0)
    )


def _may_have_lost(sibling: Sibling, merged: Register, purged: int) -> bool:
    """Whether a last-writer-wins value would win now, but not against the timestamp `purged`."""
    winning = dict(merged[F_VECTOR]).get(STAMP, 0)
    return 0 < winning <= datatypes.stamp_of(sibling) <= purged


def _beats_kept_value(sibling: Sibling, copy: Register, known: Register) -> bool:
    """Whether this is a last-writer-wins value, and the replicas still have an earlier one.

    A delete of this value would have beaten that one too, so the key was not purged. The timestamp
    in the copy's vector removes the earlier value in any case, and a doubt would empty the key.
    """
    if STAMP not in dict(copy[F_VECTOR]):
        return False
    stamp = datatypes.stamp_of(sibling)
    # Only the winner counts, because a value that has lost may have come after a purge.
    winning = dict(known[F_VECTOR]).get(STAMP, 0)
    return any(
        kept[F_HLC] <= sibling[F_HLC] and winning <= datatypes.stamp_of(kept) <= stamp
        for kept in known[F_SIBLINGS]
    )


def without(register: Register, siblings: tuple[Sibling, ...]) -> Register:
    """The register without some siblings. Its vector still covers them."""
    dots = {(actor, hlc) for actor, hlc, _ in siblings}
    kept = tuple(s for s in register[F_SIBLINGS] if (s[F_ACTOR], s[F_HLC]) not in dots)
    return versions.keeping(register, kept)
