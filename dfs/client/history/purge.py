"""Purging: giving up every state that has a file which must be gone.

Only whole states can be given up.  The file is known by the inodes that its path ever led to, so
what it was called before and after counts as well.  Copies, and what clones have, are other files.

The state of now is listed first.  A round of the collector may have looked at the volume before the
file was deleted, and not have listed that state yet: it lists none that is older than what is there
(`dfs.metadata.gc.cycle`).
"""

import os
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from dfs.client import states
from dfs.client.history.restore_points import current_state, read_restore_points
from dfs.client.history.tree_paths import TreePaths, names_of, prefetch_path
from dfs.client.registry import Registry, VolumeInfo
from dfs.client.session.fixed import FixedSession
from dfs.client.snapshots import check_there, list_found
from dfs.client.states import State
from dfs.errors import InUse, NotFound
from dfs.volume.view import Txn

AT_ONCE = 256  # states given up in one transaction


class PurgeResult(NamedTuple):
    """What became of the states that had the file."""

    given_up: list[State]
    snapshots: list[str]  # that have it still: only people delete those


async def purge(volumes: Registry, info: VolumeInfo, path: bytes) -> PurgeResult:
    """Give up the states of history that have what a path leads to, or led to.

    Raises `InUse` if the file is still there, by whatever name, and `NotFound` if no state has it.
    """
    now, new = await _list_now(volumes, info)
    past = await volumes.read(partial(read_restore_points, info=info))
    everything = past.by_time()
    session = FixedSession(
        *(volumes.cluster, info.volume_id, info.params, now.root, now.seq),
        deadline=volumes.session.deadline,
    )
    names = await names_of(session, path, (now, *reversed(everything)))
    await prefetch_path(session, names, everything)
    hints: dict[int, bytes] = {}
    inos = {
        found.ino
        for state in everything
        if (found := await TreePaths(session, state.root, hints).find(names)) is not None
    }
    if not inos:
        raise NotFound(f"no restore point of the volume contains this path: {past}")
    try:
        await _check_gone(TreePaths(session, now.root, hints), inos)
    except InUse:
        await _give_up(volumes, info, [now] if new else [])  # it has the file
        raise
    having = [state for state in everything if await _has(session, state, inos)]
    gone = [state for state in having if not state.name]
    await _give_up(volumes, info, gone)
    return PurgeResult(gone, [state.name for state in having if state.name])


async def _give_up(volumes: Registry, info: VolumeInfo, gone: Sequence[State]) -> None:
    for start in range(0, len(gone), AT_ONCE):
        part = gone[start : start + AT_ONCE]

        def drop(txn: Txn, part: Sequence[State] = part) -> None:
            for state in part:
                states.drop_history(txn, info.volume_id, state.seq)

        await volumes.session.transact(drop)


async def _list_now(volumes: Registry, info: VolumeInfo) -> tuple[State, bool]:
    """Have history keep the volume as it is; that state, and whether it is new there."""

    async def find() -> State:
        return await current_state(
            volumes.cluster, info.volume_id, deadline=volumes.session.deadline
        )

    def write(txn: Txn, now: State) -> tuple[State, bool]:
        check_there(txn, info)
        if states.is_kept(txn, info.volume_id, now):
            return now, False
        time = max(volumes.cluster.clock.time_ns(), now.time)
        listed = now._replace(time=time, made_by=())  # the next round tells who wrote
        states.put_history(txn, info.volume_id, listed)
        return listed, True

    return await list_found(volumes, find, write)


async def _check_gone(now: TreePaths, inos: set[int]) -> None:
    """Raise `InUse` that says where one of the inodes still is."""
    for ino in sorted(inos):
        inode = await now.inode(ino)
        if inode is None:
            continue
        if not inode.nlink:
            raise InUse(
                "the file is deleted, but a program still has it open: close it, then purge again"
            )
        names = await now.path_of(ino)
        where = "" if names is None else f" as /{os.fsdecode(b'/'.join(names))}"
        raise InUse(f"it still exists{where}: remove it first")


async def _has(session: FixedSession, state: State, inos: set[int]) -> bool:
    places = TreePaths(session, state.root, {})
    for ino in inos:
        if await places.inode(ino) is not None:
            return True
    return False
