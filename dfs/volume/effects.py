"""Effects: the changes that a transaction makes to the items of a volume, as data.

An *item* is a key with its value, and a *group* is the items of one inode and type
(`dfs.volume.items`). An effect is a tuple that starts with its operation:

    (PUT, key, value)                          create or replace an item
    (PATCH, key, ((field, op, operand), ...))  change fields of an item, by position in its tuple
    (DELETE, key)                              remove an item; fine if it is absent
    (DELETE_RANGE, start, end)                 remove the items in [start, end) of one group

The operations of a PATCH are SET, ADD and LAST. LAST assigns like SET but causes no conflict, and
is used for timestamps. Effects are applied after they are committed, and all replicas must reach
the same state, so no effect can fail. A PATCH does nothing if the item is absent or the field does
not fit, and sums saturate at 64 bits.

A request under a subtree lease may also contain (CHARGE, USAGE key, ((operation, bytes, inodes),
...)). The leader turns it into a PATCH (`settle`), so it never enters the journal. The same holds
for (CHARGE, INODE key of a shared directory, ((operation, entries, time), ...)).

`apply` is the only interpreter; transactions, views and checkpoints all use it.
"""

from collections.abc import Iterable, Sequence
from typing import Final, Literal, Protocol

from dfs.base.codec import pack, unpack
from dfs.base.ids import SessionId
from dfs.volume.items import F_USAGE_BYTES, F_USAGE_INODES, GROUP_SIZE, USAGE_KEY

PUT: Final = 0
PATCH: Final = 1
DELETE: Final = 2
DELETE_RANGE: Final = 3
CHARGE: Final = 4
OMITTED: Final = 15  # only in the thin entries of `dfs.volume.thin`
SET, ADD, LAST = range(3)
INT_MIN, INT_MAX = -(1 << 63), (1 << 64) - 1
_SIGNED_MAX = (1 << 63) - 1
_NO_CHANGE = ((F_USAGE_BYTES, ADD, 0),)

# Positions in an effect, which is a plain tuple for speed. The KEY of a range is its start.
OP: Final = 0
KEY: Final = 1
VALUE: Final = 2  # of a PUT
CHANGES: Final = 2  # of a PATCH
RANGE_END: Final = 2
CHARGES: Final = 2
OMITTED_SID: Final = 2
OMITTED_GROUPS: Final = 3
OMITTED_ENTRY_KEYS: Final = 4
TYPE_BYTE = 8  # the position of an item's type in its key, after the inode number
CHARGE_NUMBER = 0  # the position of the operation's number in a `Charge`

Change = tuple[int, int, object]  # (field, op, operand)
Charge = tuple[int, int, int]  # an operation's number, and the bytes and inodes that it adds
# A comparison of `effect[OP]` selects one of these types. For that, mypy needs `OP` as a bare name.
PutEffect = tuple[Literal[0], bytes, bytes]
PatchEffect = tuple[Literal[1], bytes, tuple[Change, ...]]
DeleteEffect = tuple[Literal[2], bytes]
RangeEffect = tuple[Literal[3], bytes, bytes]
ChargeEffect = tuple[Literal[4], bytes, tuple[Charge, ...]]
OmittedEffect = tuple[Literal[15], bytes, SessionId, tuple[bytes, ...], tuple[bytes, ...]]
Effect = PutEffect | PatchEffect | DeleteEffect | RangeEffect | ChargeEffect | OmittedEffect
# (sid, no, results, effects)
DataPart = tuple[SessionId, int, tuple[bool, ...], tuple[Effect, ...]]


class EffectTarget(Protocol):
    """A mutable set of items to which effects can be applied."""

    def get(self, key: bytes) -> bytes | None:
        """Return the value after the effects applied so far. May raise `Missing`."""
        ...

    def put(self, key: bytes, value: bytes | None) -> None:
        """Set or, with None, remove an item."""
        ...

    def delete_range(self, start: bytes, end: bytes) -> None:
        """Remove the items in [start, end), which lie in one group."""
        ...


def apply(target: EffectTarget, effects: Iterable[Effect]) -> None:
    """Apply effects in order.

    Errors of `target.get` propagate. The caller must then discard the partly changed target.
    """
    put = target.put
    for effect in effects:
        if effect[OP] == PUT:
            put(effect[KEY], effect[VALUE])
        elif effect[OP] == PATCH:
            old = target.get(effect[KEY])
            if old is not None:
                put(effect[KEY], patched(old, effect[CHANGES]))
        elif effect[OP] == DELETE:
            put(effect[KEY], None)
        elif effect[OP] == DELETE_RANGE:
            target.delete_range(effect[KEY], effect[RANGE_END])


def patched(value: bytes, changes: Sequence[Change]) -> bytes:
    """The value with some fields changed."""
    fields = list(unpack(value))
    size = len(fields)
    for field, op, operand in changes:
        if not 0 < field < size:  # Field 0 is the version of the value.
            continue
        if op == ADD:
            old = fields[field]
            if type(old) is int and type(operand) is int:
                total = old + operand
                if not INT_MIN <= total <= INT_MAX:
                    total = INT_MAX if total > 0 else INT_MIN
                fields[field] = total
        else:
            fields[field] = operand
    return pack(fields)


def usage_changes(size: int, inodes: int) -> tuple[Change, ...]:
    """The changes of a PATCH that adds bytes and inodes to the USAGE item."""
    sums = (F_USAGE_BYTES, size), (F_USAGE_INODES, inodes)
    return tuple((field, ADD, min(max(n, INT_MIN), _SIGNED_MAX)) for field, n in sums if n)


def settle(effects: tuple[Effect, ...], counted: int) -> tuple[Effect, ...]:
    """Replace the CHARGE effects by one PATCH for the operations after number `counted`.

    The commits and intents of a lease holder overlap: an operation that `fsync` has sent to the
    replicas as an intent is also committed. Final values can be applied twice, but a sum must count
    each operation once.
    """
    charges = {
        number: sums
        for effect in effects
        if effect[OP] == CHARGE
        for number, *sums in effect[CHARGES]
    }
    if not charges:
        return effects
    due = [sums for number, sums in charges.items() if number > counted]
    changes = usage_changes(sum(size for size, _ in due), sum(inodes for _, inodes in due))
    # Even an empty PATCH stays, because a request without effects would get no entry.
    patch: PatchEffect = (PATCH, USAGE_KEY, changes or _NO_CHANGE)
    others = (effect for effect in effects if effect[OP] != CHARGE)
    return (*others, patch)


def writes(effects: Iterable[Effect]) -> tuple[list[bytes], list[bytes]]:
    """Keys and groups whose readers these effects invalidate, each once, in order.

    PUT, DELETE and a PATCH that SETs write their key and the key's group; DELETE_RANGE writes its
    group.  ADD and LAST write nothing: two creations in one directory do not conflict although both
    touch the directory's times and link count.  A reader of a single key in a group that may be
    deleted by range records the group as well (see `dfs.volume.view.Txn.get`).
    """
    keys: dict[bytes, None] = {}
    groups: dict[bytes, None] = {}
    for effect in effects:
        key = effect[KEY]
        if effect[OP] == PATCH and commutes(effect):
            continue
        groups[key[:GROUP_SIZE]] = None
        if effect[OP] != DELETE_RANGE:
            keys[key] = None
    return list(keys), list(groups)


def commutes(patch: PatchEffect) -> bool:
    """Whether a PATCH is free of conflicts, because `writes` counts none of its operations."""
    return all(op != SET for _, op, _ in patch[CHANGES])
