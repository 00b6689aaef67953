"""Thin entries: copies of DATA entries that name some changed items without their new values.

A DATA entry of the journal has one *part* for each session that committed in it. A *group* is all
items of one type of one inode, such as the extents of a file. Inode 0 holds the volume's own items.

The leader sends thin entries to sessions that do not use the changed items, and never stores them.
A thin part has the fields of the full part, and its effects begin with

    (OMITTED, LEASES key, sid, (group, ...), (ENTRY key, ...))

which stands for all effects of the part on these groups. The ENTRY keys are the changed names in
those groups, for caches of single names. `sid` repeats the part's session, and the second field
only gives the tuple the shape of an effect.

Any choice of groups is correct, because a view reads none of them without its effects
(`dfs.volume.gaps`). This module keeps what every client reads in the background: inode 0, and the
inodes from which it works out what a lease covers.
"""

from collections.abc import Container, Sequence

from dfs.base.ids import Ino, SessionId
from dfs.volume import items
from dfs.volume.effects import (
    KEY,
    OMITTED,
    OMITTED_ENTRY_KEYS,
    OMITTED_GROUPS,
    OP,
    PATCH,
    PUT,
    TYPE_BYTE,
    VALUE,
    Effect,
    OmittedEffect,
)
from dfs.volume.grants.leases import LeaseTable
from dfs.volume.items import ENTRY, EXTENT, GROUP_SIZE, INODE, ORPHAN

MIN_DATA = 512  # bytes of extents in a shared file or directory that are worth omitting


def is_private(sid: SessionId, effects: Sequence[Effect], table: LeaseTable) -> bool:
    """Whether a part looks like a batch under a write lease, which has only final values."""
    return (
        sid in table.writers
        and sid not in table.sharers
        and not any(effect[OP] == PATCH and effect[KEY] != items.USAGE_KEY for effect in effects)
    )


def without_files(
    sid: SessionId, effects: Sequence[Effect], roots: Container[Ino]
) -> Sequence[Effect]:
    """Keep only inode 0 and the INODE items of directories, orphans and lease `roots`."""
    # Begin with all groups of files, the types up to EXTENT. The dict is an ordered set.
    groups = {
        effect[KEY][:GROUP_SIZE]: None for effect in effects if effect[KEY][TYPE_BYTE] <= EXTENT
    }
    for effect in effects:
        key = effect[KEY]
        kind = key[TYPE_BYTE]
        if kind == ORPHAN:
            groups.pop(items.inode_key(items.suffix_u64(key)), None)
        elif kind == INODE and (_puts_directory(effect) or int.from_bytes(key[:8]) in roots):
            groups.pop(key, None)
    return _omit(sid, effects, groups)


def without_data(sid: SessionId, effects: Sequence[Effect]) -> Sequence[Effect]:
    """Omit only the contents of files. Other sessions need the names in a shared directory."""
    extents = [
        effect for effect in effects if effect[OP] == PUT and effect[KEY][TYPE_BYTE] == EXTENT
    ]
    if sum(len(effect[VALUE]) for effect in extents) < MIN_DATA:
        return effects
    return _omit(sid, effects, {effect[KEY][:GROUP_SIZE]: None for effect in extents})


def changed_keys(omission: OmittedEffect) -> tuple[bytes, ...]:
    """The groups and keys that an OMITTED effect reports as changed."""
    groups = omission[OMITTED_GROUPS]
    entry_keys = omission[OMITTED_ENTRY_KEYS]
    return (*(group for group in groups if group[TYPE_BYTE] != ENTRY), *entry_keys)


def _puts_directory(effect: Effect) -> bool:
    # This reads the kind from the encoded INODE value, without decoding it.
    # The array's header, the version and the kind take one byte each.
    return bool(effect[OP] == PUT and effect[VALUE][1 + items.F_KIND] == items.DIR)


def _omit(sid: SessionId, effects: Sequence[Effect], groups: dict[bytes, None]) -> Sequence[Effect]:
    if not groups:
        return effects
    kept = []
    names = []
    for effect in effects:
        key = effect[KEY]
        if key[:GROUP_SIZE] not in groups:
            kept.append(effect)
        elif key[TYPE_BYTE] == ENTRY:
            names.append(key)
    omission: OmittedEffect = (OMITTED, items.LEASES_KEY, sid, (*groups,), (*names,))
    return omission, *kept
