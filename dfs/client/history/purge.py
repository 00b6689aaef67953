"""`dfs purge`: expires every restore point in the history that contains a given file.

The file is identified by all inodes that its path ever led to, so earlier and later names count
too. Copies and clones are different files.

The current state is listed first. A GC cycle may have seen the volume before the file was deleted
and not yet have listed that state, but it never lists a state older than the newest listed one.
"""

import os
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from dfs.client import states
from dfs.client.cluster.agreed_time import date_now
from dfs.client.history.restore_points import current_state, read_restore_points
from dfs.client.history.tree_paths import Names, TreePaths, names_of, prefetch_path
from dfs.client.registry import Registry, VolumeInfo
from dfs.client.session.view.fixed import FixedSession
from dfs.client.snapshots import check_there, list_found
from dfs.client.states import State
from dfs.client.volumes.site_names import stem_of
from dfs.errors import InUse, InvalidArgument, NotFound
from dfs.volume.block import fs_type_of
from dfs.volume.dates import next_date
from dfs.volume.view import Txn

BATCH_SIZE = 256  # restore points that expire in one transaction


class PurgeResult(NamedTuple):
    """The restore points that contained the file."""

    given_up: list[State]
    snapshots: list[str]  # these still contain it: a purge deletes no snapshot


async def purge(volumes: Registry, info: VolumeInfo, path: bytes) -> PurgeResult:
    """Expire the history that contains the file which a path leads to or once led to.

    Raises `InUse` if the file still exists under any name, and `NotFound` if no restore point has
    it. Raises `InvalidArgument` for a block volume.
    """
    if fs_type_of(info.params):
        raise InvalidArgument(
            "dfs does not see the files of a block volume, so any restore point may contain this"
            " one: delete it, run `fstrim`, delete the snapshots, and expire the history with"
            f" `dfs volume set --history none --history-minimum none {info.name}`"
        )
    now, new = await _list_now(volumes, info)
    past = await volumes.read(partial(read_restore_points, info=info))
    everything = past.by_time()
    deadline = volumes.session.deadline
    session = FixedSession(
        volumes.cluster, info.volume_id, info.params, now.root, now.seq, deadline=deadline
    )
    names = await names_of(session, path, (now, *reversed(everything)))
    await prefetch_path(session, names, everything)
    hints: dict[int, bytes] = {}
    inos = {
        found.ino
        for state in everything
        if (found := await TreePaths(session, state.root, hints).find(names)) is not None
    }
    discarded = [
        state.name
        for state in past.snapshots
        if states.is_partial(state.name) and await _has_discarded(session, state, names)
    ]
    if not inos and not discarded:
        raise NotFound(f"no restore point of the volume contains this path: {past}")
    try:
        await _check_gone(TreePaths(session, now.root, hints), inos)
    except InUse:
        await _expire(volumes, info, [now] if new else [])  # it has the file
        raise
    having = [state for state in everything if await _has(session, state, inos)]
    gone = [state for state in having if not state.name]
    await _expire(volumes, info, gone)
    return PurgeResult(gone, [state.name for state in having if state.name] + discarded)


async def _expire(volumes: Registry, info: VolumeInfo, gone: Sequence[State]) -> None:
    for start in range(0, len(gone), BATCH_SIZE):
        part = gone[start : start + BATCH_SIZE]

        def drop(txn: Txn, part: Sequence[State] = part) -> None:
            for state in part:
                states.drop_history(txn, info.volume_id, state.seq)

        await volumes.session.transact(drop)


async def _list_now(volumes: Registry, info: VolumeInfo) -> tuple[State, bool]:
    """Add the current state to the history. Return it, and whether it was newly added."""

    async def find() -> State:
        cluster = volumes.cluster
        state = await current_state(cluster, info.volume_id, deadline=volumes.session.deadline)
        return state._replace(time=await date_now(cluster))

    def write(txn: Txn, now: State) -> tuple[State, bool]:
        check_there(txn, info)
        if states.is_kept(txn, info.volume_id, now):
            return now, False
        time = next_date([state.time for state in states.history(txn, info.volume_id)], now.time)
        listed = now._replace(time=time, made_by=())  # the next GC cycle adds the writers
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


async def _has_discarded(session: FixedSession, state: State, names: Names) -> bool:
    """Whether a site's snapshot of discarded versions, which has its own inodes, has this path."""
    paths = TreePaths(session, state.root, {})
    if not names or (parent := await paths.find(names[:-1])) is None:
        return False
    stem = stem_of(names[-1])
    found = False
    async for name in paths.all_names(parent.ino):
        found |= stem_of(name) == stem
    return found


async def _has(session: FixedSession, state: State, inos: set[int]) -> bool:
    places = TreePaths(session, state.root, {})
    for ino in inos:
        if await places.inode(ino) is not None:
            return True
    return False
