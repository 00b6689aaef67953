"""The checks that the leader applies to a client's effects before they enter the journal.

A writer can damage its own volume, but must never harm the leader, other readers or other volumes.
This module rejects everything that could make `apply`, the tree or a decoder fail or grow
unbounded.

`dfs.volume.items` has the layout of each key and value, from which the lengths here follow.
Settings, usage and orphan marks are items of the *admin* inode. The list of volumes and their
restore points belongs to the *registry* inode of the internal *system* volume.
"""

from collections.abc import Callable, Sequence
from typing import TypeGuard

from dfs.base.codec import pack, unpack
from dfs.base.hashing import DIGEST_SIZE
from dfs.base.ids import MAX_COPIES, scheme_in
from dfs.errors import DfsError, InvalidArgument
from dfs.volume import directory_quotas, items
from dfs.volume.effects import (
    ADD,
    CHARGE,
    DELETE,
    DELETE_RANGE,
    INT_MAX,
    INT_MIN,
    LAST,
    PATCH,
    PUT,
    SET,
    TYPE_BYTE,
    Effect,
)
from dfs.volume.items import GROUP_SIZE

MAX_EFFECTS = 1 << 16  # in one transaction
VOLUME_STATES = ("creating", "created", "deleting")
# Groups that may be deleted by range. Directories may not, because an ENTRY is read by its key
# alone, and a range deletion would not conflict with that read.
RANGES = frozenset((items.XATTR, items.BACKLINK, items.EXTENT))
_ADMIN = items.ADMIN_INO.to_bytes(8, "big")
_REGISTRY = items.REGISTRY_INO.to_bytes(8, "big")
_INT = {int}
_ID = 16  # bytes of a volume's id
_LIMITS = (  # the (operation, key) of each effect that changes a quota
    (PUT, items.QUOTA_KEY),
    (PUT, items.DIRECTORY_QUOTAS_KEY),
    (DELETE, items.DIRECTORY_QUOTAS_KEY),
)
_MAX_SECRET_FIELD = 256  # bytes of a salt or a sealed key
_MAX_PARAMS = 8 << 10  # bytes of a volume's encoded parameters
_MAX_RECEIVED_PARAMS = 60 << 10
_INLINE, _IN_CHUNK = 0, 1  # where the data of an extent is
# The types of items that a PATCH may change, each with the number of its fields.
_PATCHABLE = {items.INODE: items.INODE_FIELDS, items.USAGE: 3, items.VOLUME: 4}


def sets_limits(effects: Sequence[Effect]) -> bool:
    """Whether the effects change only the quotas of the volume or its directories.

    Operators set quotas through read-only sessions, which can coexist with an exclusive session.
    """
    return all(effect[:2] in _LIMITS for effect in effects)


def validate(effects: object, *, system: bool = False, leased: bool = False) -> None:
    """Check the shape, keys, sizes and values of one transaction's effects.

    `system` admits items of the system volume, and `leased` the CHARGE effects of a lease holder.
    Raises `InvalidArgument`.
    """
    if type(effects) is not tuple or len(effects) > MAX_EFFECTS:
        raise InvalidArgument(f"effects must be a tuple of at most {MAX_EFFECTS}")
    for effect in effects:
        try:
            if type(effect) is tuple and len(effect) == 3:
                op, key, value = effect
                if type(op) is int and op == PUT and type(key) is type(value) is bytes:
                    _check_put(key, value, system)  # by far the most common effect
                    continue
            _check(effect, system, leased)
        except InvalidArgument:
            raise
        except (TypeError, ValueError, IndexError, AttributeError, OverflowError, DfsError) as e:
            raise InvalidArgument(f"malformed effect {repr(effect)[:80]}: {e}") from e


def _check(effect: object, system: bool, leased: bool) -> None:
    if type(effect) is not tuple or not effect:
        raise InvalidArgument(f"effect is not a tuple: {repr(effect)[:80]}")
    match effect:
        case (op, bytes(key), tuple(changes)) if op == PATCH:
            _check_patch(key, check_key(key, system), changes)
        case (op, bytes(key)) if op == DELETE:
            check_key(key, system)
        case (op, bytes(start), bytes(end)) if op == DELETE_RANGE:
            prefix = start[:GROUP_SIZE]
            if len(start) < GROUP_SIZE or len(start) > items.MAX_KEY or len(end) > items.MAX_KEY:
                raise InvalidArgument(f"bad bounds of a range: {start!r}, {end!r}")
            if prefix[TYPE_BYTE] not in RANGES or items.split_key(prefix)[0] == items.ADMIN_INO:
                raise InvalidArgument(f"items of this type are not deleted by range: {start!r}")
            if not start <= end <= items.group_end(prefix):
                raise InvalidArgument(f"range leaves its group: {start!r} to {end!r}")
        case (op, bytes(key), tuple(charges)) if op == CHARGE and leased and charges:
            if check_key(key) not in (items.USAGE, items.INODE):
                raise InvalidArgument(f"items of this type are not charged: {key!r}")
            if any(type(c) is not tuple or [*map(type, c)] != [int] * 3 for c in charges):
                raise InvalidArgument(f"a charge is three integers: {repr(charges)[:80]}")
        case _:
            raise InvalidArgument(f"unknown effect: {repr(effect)[:80]}")


def _check_put(key: bytes, value: bytes, system: bool) -> None:
    if len(key) + len(value) > items.MAX_ITEM:
        raise InvalidArgument(f"item of {len(key) + len(value)} bytes, key {key!r}")
    kind = check_key(key, system)
    fields = unpack(value)
    if type(fields) is not tuple or not fields or fields[0] != items.VERSION:
        raise InvalidArgument(f"value of {key!r} is not a version {items.VERSION} tuple")
    if not _VALUES[kind](key, fields):
        raise InvalidArgument(f"value of {key!r} is malformed: {repr(fields)[:80]}")
    if pack(fields) != value:
        raise InvalidArgument(f"value of {key!r} is not encoded canonically")


def check_key(key: bytes, system: bool = False) -> int:
    """Type of a well-formed key; raises `InvalidArgument` for others."""
    if not GROUP_SIZE <= len(key) <= items.MAX_KEY:
        raise InvalidArgument(f"key of {len(key)} bytes")
    kind = key[TYPE_BYTE]
    size = len(key) - GROUP_SIZE  # of the suffix; `dfs.volume.items` lists it for each type
    admin = key.startswith(_ADMIN)
    if kind in (items.INODE, items.SYMLINK):
        good = size == 0 and not admin
    elif kind == items.EXTENT:
        good = size == 8 and not admin and items.suffix_u64(key) <= items.MAX_OFFSET
    elif kind in (items.ORPHAN, items.USAGE, items.QUOTA, items.COPIES, items.SECRET):
        good = admin and size == (8 if kind == items.ORPHAN else 0)
    elif kind == items.DIRECTORY_QUOTAS:
        good = admin and size == 0
    elif kind == items.VOLUME:
        good = system and key.startswith(_REGISTRY) and 0 < size <= items.MAX_NAME
    elif kind == items.STATE:
        good = system and key.startswith(_REGISTRY) and size == _ID + 8
    elif kind == items.SNAPSHOT:
        good = system and key.startswith(_REGISTRY) and _ID < size <= _ID + items.MAX_NAME
    elif admin:
        good = False
    elif kind == items.ENTRY:
        good = size == 8 and items.FIRST_HASH <= items.suffix_u64(key) < 1 << items.HASH_BITS
    elif kind == items.BACKLINK:
        good = size == 16
    else:
        good = kind == items.XATTR and 0 < size <= items.MAX_NAME
    if not good:
        raise InvalidArgument(f"forbidden or malformed key: {key!r}")
    return kind


def _check_patch(key: bytes, kind: int, changes: tuple[object, ...]) -> None:
    arity = _PATCHABLE.get(kind)
    if arity is None:
        raise InvalidArgument(f"items of this type are not patched: {key!r}")
    if not 0 < len(changes) <= 2 * arity:
        raise InvalidArgument(f"patch of {key!r} with {len(changes)} changes")
    for change in changes:
        if type(change) is not tuple or len(change) != 3:
            raise InvalidArgument(f"malformed change of {key!r}: {repr(change)[:80]}")
        field, op, operand = change
        if type(field) is not int or not 0 < field < arity or op not in (SET, ADD, LAST):
            raise InvalidArgument(f"malformed change of {key!r}: {repr(change)[:80]}")
        if kind == items.VOLUME:
            if op == ADD or not _VOLUME_FIELDS[field](operand):
                raise InvalidArgument(f"malformed change of {key!r}: {repr(change)[:80]}")
        elif not _integer(operand) or (kind == items.INODE and field == items.F_KIND):
            raise InvalidArgument(f"forbidden change of {key!r}: {repr(change)[:80]}")


def _integer(value: object) -> bool:
    return type(value) is int and INT_MIN <= value <= INT_MAX


def _integers(values: Sequence[object]) -> TypeGuard[Sequence[int]]:
    """Whether decoded values are one or more integers. The codec has none beyond 64 bits."""
    return {*map(type, values)} == _INT


def _name(value: object) -> bool:
    return (
        type(value) is bytes
        and 0 < len(value) <= items.MAX_NAME
        and b"/" not in value
        and b"\0" not in value
        and value not in (b".", b"..")
    )


# Each function in `_VALUES` says whether the decoded value of one type of item is well formed.
# `f` has its fields. The first is always the version, which `_check_put` has checked.


def _inode(_key: bytes, f: Sequence[object]) -> bool:
    if len(f) != items.INODE_FIELDS:
        return False
    return _integers(f) and f[items.F_KIND] in items.KINDS


def _entries(_key: bytes, f: Sequence[object]) -> bool:
    if len(f) != 2:
        return False
    _, records = f
    if type(records) is not tuple or not records:
        return False
    for record in records:
        if type(record) is not tuple or len(record) != 3:
            return False
        name, ino, kind = record
        if not _name(name) or not _integer(ino) or ino <= 0 or kind not in items.KINDS:
            return False
    if len(records) == 1:
        return True
    distinct_names = {name for name, _, _ in records}
    return len(distinct_names) == len(records)


def _symlink(_key: bytes, f: Sequence[object]) -> bool:
    if len(f) != 2:
        return False
    _, target = f
    return type(target) is bytes and 0 < len(target) <= items.MAX_TARGET


def _xattr(_key: bytes, f: Sequence[object]) -> bool:
    if len(f) != 2:
        return False
    _, value = f
    return type(value) is bytes


def _backlinks(_key: bytes, f: Sequence[object]) -> bool:
    if len(f) != 2:
        return False
    _, names = f
    return type(names) is tuple and bool(names) and all(map(_name, names))


def _extent(key: bytes, f: Sequence[object]) -> bool:
    if len(f) < 4:
        return False
    length = f[1]
    storage = f[2]
    if type(length) is not int or not 0 < length <= items.MAX_EXTENT:
        return False
    if items.suffix_u64(key) + length > items.MAX_OFFSET + 1:
        return False
    if storage == _INLINE:
        data = f[3]
        return len(f) == 4 and type(data) is bytes and len(data) == length
    if storage != _IN_CHUNK or len(f) != 6:
        return False
    _, _, _, chunk_id, chunk_offset, chunk_length = f
    if type(chunk_id) is not bytes or len(chunk_id) != DIGEST_SIZE:
        return False
    if type(chunk_offset) is not int or type(chunk_length) is not int:
        return False
    return chunk_offset >= 0 and chunk_offset + length <= chunk_length


def _orphan(_key: bytes, f: Sequence[object]) -> bool:
    return len(f) == 1


def _usage(_key: bytes, f: Sequence[object]) -> bool:
    return len(f) == 3 and _integers(f)


def _quota(_key: bytes, f: Sequence[object]) -> bool:
    return len(f) == 3 and _integers(f) and min(f) >= 0


def _copies(_key: bytes, f: Sequence[object]) -> bool:
    if len(f) != 2:
        return False
    _, redundancy = f
    if type(redundancy) is not int:
        return False
    if scheme := scheme_in(redundancy):  # erasure coding
        return redundancy == scheme.redundancy()
    return 0 <= redundancy <= MAX_COPIES


def _secret(_key: bytes, f: Sequence[object]) -> bool:
    if len(f) != 4:
        return False
    _, salt, cost, sealed = f
    small = all(type(part) is bytes and len(part) <= _MAX_SECRET_FIELD for part in (salt, sealed))
    return small and type(cost) is int


def _volume_id(value: object) -> bool:
    return type(value) is bytes and len(value) == _ID


def _params(value: object) -> bool:
    if type(value) is not dict or not all(type(k) is str for k in value):
        return False
    # The record of a received volume holds the directory quotas of its source.
    limit = _MAX_RECEIVED_PARAMS if "received" in value else _MAX_PARAMS
    return len(pack(value)) < limit


_VOLUME_FIELDS: dict[int, Callable[[object], bool]] = {
    items.F_VOLUME_ID: _volume_id,
    items.F_VOLUME_STATE: VOLUME_STATES.__contains__,
    items.F_VOLUME_PARAMS: _params,
}


def _volume(_key: bytes, f: Sequence[object]) -> bool:
    return len(f) == 4 and all(check(f[i]) for i, check in _VOLUME_FIELDS.items())


def _root(value: object) -> bool:
    return type(value) is bytes and len(value) in (0, DIGEST_SIZE)  # The empty tree is b"".


def _state(_key: bytes, f: Sequence[object]) -> bool:
    writers = f[3]  # `validate` reports the IndexError of a shorter value.
    named = type(writers) is tuple and all(type(name) is str for name in writers)
    if len(f) != 4:
        return False
    _, time, root, _ = f
    return _integer(time) and _root(root) and named


def _snapshot(_key: bytes, f: Sequence[object]) -> bool:
    if len(f) != 5:
        return False
    _, seq, time, root, made_by = f
    return _integers((seq, time)) and _root(root) and type(made_by) is str


_VALUES: dict[int, Callable[[bytes, Sequence[object]], bool]] = {
    items.INODE: _inode,
    items.ENTRY: _entries,
    items.SYMLINK: _symlink,
    items.XATTR: _xattr,
    items.BACKLINK: _backlinks,
    items.EXTENT: _extent,
    items.ORPHAN: _orphan,
    items.USAGE: _usage,
    items.QUOTA: _quota,
    items.DIRECTORY_QUOTAS: lambda _key, fields: directory_quotas.is_well_formed(fields),
    items.COPIES: _copies,
    items.SECRET: _secret,
    items.VOLUME: _volume,
    items.STATE: _state,
    items.SNAPSHOT: _snapshot,
}
