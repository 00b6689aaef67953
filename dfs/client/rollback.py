"""Rolls a volume back to one of its snapshots.

The previous contents are saved as a snapshot first, so another rollback can undo this one. No other
client may have the volume open, because it would read a mixture of both states.

1. An exclusive session keeps writers out. With `force` it ends their sessions.
2. If the snapshot has different settings (`dfs.client.volumes.settings`), the target is a new tree
   with the snapshot's files and the current settings.
3. One transaction in the system volume lists the current state and the target, so that the target
   is not collected if the snapshot is deleted meanwhile.
4. `vol.rollback` changes the volume. The request is idempotent.
5. The target's entry is removed, unless the outcome is unknown and the rollback may still happen.

A mount whose session was ended reopens the volume, finds a new *timeline*, and drops its
uncommitted changes.
"""

from collections.abc import Callable

from dfs.base.ids import ROOT_INO
from dfs.client import states
from dfs.client.registry import PENDING, Registry, VolumeInfo, change_params
from dfs.client.session.requests.tree_replacement import replace_tree
from dfs.client.session.session import open_session
from dfs.client.session.view.fixed import FixedSession
from dfs.client.snapshots import check_there, dated_state, find_snapshot, free_name, list_found
from dfs.client.states import State
from dfs.client.volumes.links import check_mode
from dfs.client.volumes.settings import VolumeSettings, read_settings, tree_with
from dfs.errors import Fenced, InUse, NotFound
from dfs.volume import items
from dfs.volume.view import Txn

BEFORE, TARGET = "before-rollback-", "rollback-to-"  # prefixes of the snapshots it creates


async def roll_back(
    volumes: Registry,
    volume: str,
    name: str,
    *,
    by: str = "",
    force: bool = False,
    adjust: Callable[[VolumeSettings], VolumeSettings] = lambda present: present,
) -> State:
    """Roll a volume back to the snapshot `name`. Return the snapshot of its previous contents.

    The volume keeps its settings, unless `adjust` changes them. Raises `VolumeNotFound`,
    `NotFound`, or `InUse` if other sessions are open and `force` is not set. After `FsError` EIO
    the rollback may still happen, and repeating it is safe.
    """
    info = await volumes.find(volume)
    target = await find_snapshot(volumes, volume, name)
    check_mode(volume, info.volume_id, info.params, "rwx")
    deadline = volumes.session.deadline
    there = FixedSession(
        volumes.cluster, info.volume_id, info.params, target.root, target.seq, deadline=deadline
    )
    await there.read(lambda txn: txn.get(items.inode_key(ROOT_INO)))  # or it raises

    async def find() -> tuple[State, bytes, VolumeSettings]:
        now_is = await dated_state(volumes, info)
        await alone.refresh()  # quotas can be set beside an exclusive session
        wanted = adjust(await read_settings(alone))
        old = await there.read(lambda txn: VolumeSettings.read(txn, alone.params))
        return now_is, await tree_with(alone, target.root, wanted.edits(old)), wanted

    def pin(
        txn: Txn, found: tuple[State, bytes, VolumeSettings]
    ) -> tuple[State, State, VolumeSettings]:
        now_is, root, wanted = found
        check_there(txn, info)
        if not states.is_kept(txn, info.volume_id, target):
            raise NotFound(f"snapshot {name} of volume {volume} was deleted meanwhile")
        called = free_name(txn, info.volume_id, now_is.time, BEFORE)
        before = now_is._replace(name=called, made_by=(by,))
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

    def noted(params: dict[str, object]) -> dict[str, object]:
        return settings.in_params({k: v for k, v in params.items() if k != PENDING})

    def finish(txn: Txn) -> None:
        _drop(txn, info, pinned)
        change_params(txn, info, noted)

    await volumes.session.transact(finish)
    return before


def _drop(txn: Txn, info: VolumeInfo, *given_up: State) -> None:
    for state in given_up:
        states.drop_snapshot(txn, info.volume_id, state.name)
