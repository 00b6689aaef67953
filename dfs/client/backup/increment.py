"""Applies an incremental stream to a received volume, atomically.

1. The *staging* volume `NAME.receiving` is cloned from the stream's base state.
2. The staging volume receives the stream like any volume, and can resume after a crash.
3. Once its root is verified, it is listed as a snapshot of NAME and deleted. The stream is no
   longer needed.
4. NAME is rolled to that snapshot. Local changes since the base are saved as another snapshot.

A repeated or outdated stream leaves the files and settings of NAME unchanged (`following.py`).
It is still read to its end. Only if the first attempt stopped before step 4 does a repetition
complete that step. A stream is outdated if its state is older than the newest one received, and is
not based on that one. Its state only becomes a snapshot, as does that of any stream while NAME is
in use. A different increment discards the staging volume of a partly received one.
"""

from collections.abc import Awaitable, Callable
from functools import partial

from dfs.base.hashing import digest
from dfs.client import states
from dfs.client.backup.following import ReceiveRecord, SourceSettings
from dfs.client.backup.format import StreamHead
from dfs.client.backup.receiving import ReceiveResult
from dfs.client.backup.sending import differences
from dfs.client.history.restore_points import RestorePoints, read_restore_points
from dfs.client.registry import (
    PENDING,
    RECEIVING,
    ROOT,
    Registry,
    VolumeInfo,
    begin_receiving,
    change_params,
)
from dfs.client.rollback import roll_back
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.client.session.view.fixed import FixedSession
from dfs.client.snapshots import check_there, delete_snapshot
from dfs.client.states import State, until
from dfs.client.volumes.settings import KINDS, VolumeSettings, read_settings
from dfs.errors import AlreadyExists, InUse, NotFound, VolumeNotFound
from dfs.volume import items
from dfs.volume.entries import FOREIGN
from dfs.volume.records.access_times import was_only_read
from dfs.volume.records.params import as_volume_params
from dfs.volume.trees.tree import EMPTY
from dfs.volume.view import Txn

SUFFIX = ".receiving"
MAX_NAME_LENGTH = 63  # letters of a volume's name
_NO_FILES = KINDS | {items.ORPHAN, items.USAGE}  # item types that change without any file changing

Fill = Callable[[VolumeInfo], Awaitable[ReceiveResult]]  # receives the stream into a volume


def staging_name(name: str, suffix: str = SUFFIX) -> str:
    """Return the name of the staging volume that receives the increments of `name`."""
    if len(name) + len(suffix) > MAX_NAME_LENGTH:
        mark = f"-{digest(name.encode()).hex()[:8]}"
        name = name[: MAX_NAME_LENGTH - len(suffix) - len(mark)] + mark
    return name + suffix


async def apply_increment(
    volumes: Registry,
    name: str,
    head: StreamHead,
    params: dict[str, object],
    fill: Fill,
    new: State,
    *,
    by: str,
    force: bool,
    skip: Callable[[], Awaitable[None]],
) -> ReceiveResult:
    """Update the volume `name` to the state in an incremental stream.

    `new` is the snapshot to create. `force` ends other sessions on the volume. `skip` is called
    instead of `fill` if the stream is not needed. Raises `VolumeNotFound`, `NotFound` if the volume
    lacks the base state, `AlreadyExists` for a different snapshot of that name, `InUse`, and the
    errors of `fill`.
    """
    try:
        info = await volumes.find(name)
    except VolumeNotFound as e:
        raise VolumeNotFound(
            f"{e}; the stream contains only the changes since {_base(head)}: send a full stream"
            " first, without --from"
        ) from e
    there = await volumes.read(partial(read_restore_points, info=info))
    state = next((s for s in there.snapshots if s.name == new.name), None)
    known = ReceiveRecord.of(info.params).root
    if state is None:
        received = await _stage(volumes, info, head, params, fill)
        state = new
        received.applied = await _list(volumes, info, head, state, received.settings)
    elif state.root == head.root:
        await skip()
        received = ReceiveResult(
            repeated=True, applied=await _is_due(volumes, info, head, there, state)
        )
    else:
        raise AlreadyExists(
            f"volume {name} has a different snapshot named {new.name}: delete it first, or send a"
            " snapshot with another name"
        )
    if (staging := await _staging(volumes, name)) and staging.params.get(RECEIVING) == head.root:
        await volumes.delete(staging.name, force=True, by=by)
    received.snapshot = state.name
    if received.applied:
        received.before = await _apply(volumes, name, state, (head.base, known), by=by, force=force)
    return received


async def _is_due(
    volumes: Registry, info: VolumeInfo, head: StreamHead, there: RestorePoints, state: State
) -> bool:
    """Whether a volume still has to be rolled to a snapshot that has arrived before."""
    if PENDING in info.params:
        return bool(info.params[PENDING] == state.name)
    record = ReceiveRecord.of(info.params)
    if (record.snapshot, record.root) == (state.name, state.root) or record.is_ahead_of(head):
        return False
    # A receiver of 0.2 has left no note.  Moving on from the base loses nothing, provided that
    # no later snapshot shows that the volume has been further already.
    if any(other.seq > state.seq and until(other.name) is None for other in there.snapshots):
        return False
    if not any(other.root == head.base for other in there.by_time()):
        return False
    now = await force_checkpoint(volumes.cluster, info.volume_id, deadline=volumes.session.deadline)
    return await _same_files(volumes, info, head.base or EMPTY, now.root)


async def _apply(
    volumes: Registry,
    name: str,
    state: State,
    earlier: tuple[bytes | None, ...],
    *,
    by: str,
    force: bool,
) -> str:
    """Roll a volume to the snapshot that has arrived.

    Returns the snapshot of what it held before, or "" if that was a state that is kept anyway.
    `earlier`: the roots of the states that it probably held.
    """
    info = await volumes.find(name)
    record = ReceiveRecord.of(info.params)
    try:
        before = await roll_back(
            volumes, name, state.name, by=by, force=force, adjust=record.follow
        )
    except InUse as e:
        raise InUse(
            f"{e}; all data was received as snapshot {state.name}: when the volume is no longer in"
            " use, receive the stream again, which also applies the source's key and quotas (`dfs"
            f" snapshot rollback {name} {state.name}` updates only the files)",
            *e.details,
        ) from e

    def applied(params: dict[str, object]) -> dict[str, object]:
        return (
            params | record.applied().as_params()
            if ReceiveRecord.of(as_volume_params(params)) == record
            else params
        )

    await volumes.session.transact(partial(change_params, info=info, change=applied))
    there = await volumes.read(partial(read_restore_points, info=info))
    others = {s.root for s in there.snapshots if s.name != before.name}
    unchanged = before.root in others
    listed = others | {s.root for s in there.history}
    for root in dict.fromkeys((*earlier, state.root)):
        if not unchanged and root in listed:
            unchanged = await _same_files(volumes, info, root or EMPTY, before.root)
    if not unchanged:
        return before.name
    await delete_snapshot(volumes, name, before.name)
    return ""


async def is_as_received(volumes: Registry, info: VolumeInfo, root: bytes) -> bool:
    """Whether the next increment would find no local changes in the volume's tree `root`."""
    received = ReceiveRecord.of(info.params).root
    if not received:
        return False
    there = await volumes.read(partial(read_restore_points, info=info))
    if not any(state.root == received for state in there.by_time()):  # GC may have deleted it.
        return root == received
    return await _same_files(volumes, info, received, root)


async def _same_files(volumes: Registry, info: VolumeInfo, base: bytes, now: bytes) -> bool:
    """Whether two trees of a volume have the same files.

    Settings and access times do not count, nor do deleted files that programs had open when `base`
    was sent: the first exclusive session removes these.
    """
    there = FixedSession(volumes.cluster, info.volume_id, info.params, now, 0)
    group = items.group(items.ADMIN_INO, items.ORPHAN)
    gone = {
        items.suffix_u64(key) for key, _ in await there.read_tree(base, lambda t: t.scan(group))
    }
    after = b""
    while found := await differences(there, base, now, after):
        for key, old, value in found:
            ino, kind, _ = items.split_key(key)
            is_purged = value is None and ino in gone
            if not (is_purged or kind in _NO_FILES or was_only_read(key, old, value)):
                return False
        after = found[-1][0]
    return True


async def _staging(volumes: Registry, name: str) -> VolumeInfo | None:
    """Return the staging volume of `name`, if it exists.

    A user's volume may have the same name, but is either complete or has no base state.
    """
    wanted = staging_name(name)
    return next(
        (
            found
            for found in await volumes.list()
            if found.name == wanted and RECEIVING in found.params and ROOT in found.params
        ),
        None,
    )


async def discard_staging(volumes: Registry, name: str) -> None:
    """Delete the partly received increment of the volume `name`, if there is one."""
    if staging := await _staging(volumes, name):
        await volumes.delete(staging.name, force=True)


async def _stage(
    volumes: Registry, info: VolumeInfo, head: StreamHead, params: dict[str, object], fill: Fill
) -> ReceiveResult:
    name = staging_name(info.name)
    chosen = {**params, ROOT: head.base, RECEIVING: head.root}
    stale = await _staging(volumes, info.name)
    if stale is not None and any(stale.params.get(k) != chosen[k] for k in (ROOT, RECEIVING)):
        await volumes.delete(name)  # it holds part of a different increment

    def start(txn: Txn) -> VolumeInfo:
        there = read_restore_points(txn, info)
        if not any(state.root == head.base for state in there.by_time()):
            raise NotFound(
                f"volume {info.name} does not have the base of this incremental stream,"
                f" {_base(head)}: {there}"
            )
        return begin_receiving(txn, volumes.new(name, chosen))

    staging = await volumes.session.transact(start)
    await volumes.genesis(staging)
    return await fill(staging)


async def _list(
    volumes: Registry, info: VolumeInfo, head: StreamHead, state: State, in_new: VolumeSettings
) -> bool:
    """List the received state as a snapshot. Return whether to roll the volume to it."""
    cluster = volumes.cluster
    deadline = volumes.session.deadline
    now = await force_checkpoint(cluster, info.volume_id, deadline=deadline)
    in_base = await read_settings(
        FixedSession(cluster, info.volume_id, info.params, head.base or EMPTY, 0, deadline=deadline)
    )

    def arrived(params: dict[str, object]) -> dict[str, object]:
        record = ReceiveRecord.of(as_volume_params(params)).with_source_settings(
            SourceSettings.of(head), in_base, in_new
        )
        params = {**params, FOREIGN: True}  # its clones have inode numbers from elsewhere, too
        if record.is_ahead_of(head):
            return params | record.as_params()
        return params | record.with_state(head, state.name).as_params() | {PENDING: state.name}

    def write(txn: Txn) -> bool:
        check_there(txn, info)
        states.put_snapshot(txn, info.volume_id, state._replace(seq=now.seq))
        return bool(change_params(txn, info, arrived).get(PENDING) == state.name)

    return await volumes.session.transact(write)


def _base(head: StreamHead) -> str:
    return f"snapshot {head.base_snapshot}" if head.base_snapshot else "an unnamed restore point"
