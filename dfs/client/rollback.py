"""Rollback: a volume holds again what a snapshot of it holds.

What it held before is kept as a snapshot first, so a rollback can be undone by another one.  Nobody
else may have the volume open, or what programs read would be a mixture of both.

1. An exclusive session keeps writers out.  With force it ends theirs.
2. If the snapshot has other settings than the volume has now (`dfs.client.settings`), the target is
   a new tree: the snapshot's, with the present settings.  Old settings are never in effect.
3. One transaction in the system volume lists what the volume holds now, and the target: deleting
   the snapshot meanwhile cannot have its tree collected.
4. `vol.rollback` changes the volume.  It may be repeated.
5. The target's row is removed, unless the outcome is not known: it may come true later.

Mounts that were ended by force open the volume again, find it on another *timeline*, and drop what
they had not committed.
"""

from collections.abc import Callable
from typing import Any

from dfs.base.ids import ROOT_INO
from dfs.client import states
from dfs.client.registry import PENDING, Registry, VolumeInfo, change_params
from dfs.client.session.checkpoints import ForcedCheckpoint
from dfs.client.session.fixed import FixedSession
from dfs.client.session.session import open_session
from dfs.client.session.tree_replacement import replace_tree
from dfs.client.settings import VolumeSettings, read_settings, tree_with
from dfs.client.snapshots import check_there, find_snapshot, free_name, list_found, mark_now
from dfs.client.states import State
from dfs.errors import Fenced, InUse, NotFound
from dfs.volume import items
from dfs.volume.view import Txn

BEFORE, TARGET = "before-rollback-", "rollback-to-"  # how snapshots are called that it makes


async def roll_back(
    volumes: Registry,
    volume: str,
    name: str,
    *,
    by: str = "",
    force: bool = False,
    adjust: Callable[[VolumeSettings], VolumeSettings] = lambda present: present,
) -> State:
    """Have a volume hold what its snapshot `name` holds; the snapshot of what it held before.

    The volume keeps its settings, unless `adjust` makes others of them.

    Raises `VolumeNotFound`, `NotFound`, `InUse` naming who has the volume open; `force` ends their
    sessions.  After `FsError` EIO it may come true later: to ask for it again does no harm.
    """
    info, target = await volumes.find(volume), await find_snapshot(volumes, volume, name)
    deadline = volumes.session.deadline
    there = FixedSession(
        volumes.cluster, info.volume_id, info.params, target.root, target.seq, deadline=deadline
    )
    await there.read(lambda txn: txn.get(items.inode_key(ROOT_INO)))  # or it raises

    async def find() -> tuple[ForcedCheckpoint, bytes, VolumeSettings]:
        now_is = await mark_now(volumes, info)
        await alone.refresh()  # quotas can be set beside an exclusive session
        wanted = adjust(await read_settings(alone))
        old = await there.read(lambda txn: VolumeSettings.read(txn, alone.params))
        return now_is, await tree_with(alone, target.root, wanted.edits(old)), wanted

    def pin(
        txn: Txn, found: tuple[ForcedCheckpoint, bytes, VolumeSettings]
    ) -> tuple[State, State, VolumeSettings]:
        now_is, root, wanted = found
        check_there(txn, info)
        if not states.is_kept(txn, info.volume_id, target):
            raise NotFound(f"snapshot {name} of volume {volume} was deleted meanwhile")
        now = max(volumes.cluster.clock.time_ns(), now_is.time_ns)
        called = free_name(txn, info.volume_id, now, BEFORE)
        before = State(now_is.seq, now, now_is.root, called, (by,))
        pinned = target._replace(name=TARGET + name, root=root)
        for state in (before, pinned):
            states.put_snapshot(txn, info.volume_id, state)
        return before, pinned, wanted

    async with open_session(
        volumes.cluster, info.volume_id, mode="rwx", name=by, deadline=deadline, force=force
    ) as alone:
        before, pinned, settings = await list_found(volumes, find, pin)
        try:
            await replace_tree(alone, pinned.root, force=force)
        except InUse:
            await volumes.session.transact(lambda txn: _drop(txn, info, before, pinned))
            raise
        except Fenced as e:
            raise Fenced(
                f"another client took over volume {volume} by force, perhaps for another rollback:"
                f" check the volume's contents and repeat the rollback if necessary; {before.name}"
                " has the previous contents"
            ) from e

    def noted(params: dict[str, Any]) -> dict[str, Any]:
        return settings.in_params({k: v for k, v in params.items() if k != PENDING})

    def finish(txn: Txn) -> None:
        _drop(txn, info, pinned)
        change_params(txn, info, noted)

    await volumes.session.transact(finish)
    return before


def _drop(txn: Txn, info: VolumeInfo, *given_up: State) -> None:
    for state in given_up:
        states.drop_snapshot(txn, info.volume_id, state.name)
