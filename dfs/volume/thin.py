"""Thin entries: copies of DATA entries that name some changed items without their new values.

The leader sends them to sessions that do not use those items. They are never stored. A thin part
has the fields of the full part, and its effects begin with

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
from dfs.volume.effects import OMITTED, PATCH, PUT, Effect
from dfs.volume.grants.leases import LeaseTable
from dfs.volume.items import ENTRY, EXTENT, GROUP_SIZE, INODE, ORPHAN

MIN_DATA = 512  # bytes of extents in a shared file or directory that are worth omitting


def is_private(sid: SessionId, effects: Sequence[Effect], table: LeaseTable) -> bool:
    """Whether a part looks like a batch under a write lease, which has only final values."""
    return (
        sid in table.writers
        and sid not in table.sharers
        and not any(effect[0] == PATCH and effect[1] != items.USAGE_KEY for effect in effects)
    )


def without_files(
    sid: SessionId, effects: Sequence[Effect], roots: Container[Ino]
) -> Sequence[Effect]:
    """Keep only inode 0 and the INODE items of directories, orphans and lease `roots`."""
    groups = {effect[1][:GROUP_SIZE]: None for effect in effects if effect[1][8] <= EXTENT}
    for effect in effects:
        key = effect[1]
        if key[8] == ORPHAN:
            groups.pop(items.inode_key(items.suffix_u64(key)), None)
        elif key[8] == INODE and (_puts_directory(effect) or int.from_bytes(key[:8]) in roots):
            groups.pop(key, None)
    return _omit(sid, effects, groups)


def without_data(sid: SessionId, effects: Sequence[Effect]) -> Sequence[Effect]:
    """Omit only the contents of files. Other sessions need the names in a shared directory."""
    extents = [effect for effect in effects if effect[0] == PUT and effect[1][8] == EXTENT]
    if sum(len(effect[2]) for effect in extents) < MIN_DATA:
        return effects
    return _omit(sid, effects, {effect[1][:GROUP_SIZE]: None for effect in extents})


def changed_keys(omission: Effect) -> tuple[bytes, ...]:
    """The groups and keys that an OMITTED effect reports as changed."""
    return (*(group for group in omission[3] if group[8] != ENTRY), *omission[4])


def _puts_directory(effect: Effect) -> bool:
    # The array's header, the version and the kind take one byte each.
    return bool(effect[0] == PUT and effect[2][1 + items.F_KIND] == items.DIR)


def _omit(sid: SessionId, effects: Sequence[Effect], groups: dict[bytes, None]) -> Sequence[Effect]:
    if not groups:
        return effects
    kept = []
    names = []
    for effect in effects:
        key = effect[1]
        if key[:GROUP_SIZE] not in groups:
            kept.append(effect)
        elif key[8] == ENTRY:
            names.append(key)
    return (OMITTED, items.LEASES_KEY, sid, (*groups,), (*names,)), *kept
