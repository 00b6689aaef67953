"""Snapshots, which are named restore points, and clones, which are volumes created from them.

Each costs one row in the system volume (`dfs.client.states`), and a checkpoint if the volume has
changed since the last one. No data is copied.

A tree is safe from GC while it is its volume's newest or the system volume lists it. Between
finding the newest tree and listing it, the volume may change and a GC cycle may begin. The row must
therefore be written in the same cycle in which the tree was found. The transaction reads
`items.ROUND_KEY`, so the leader rejects it if a new cycle has begun, and the client starts over.
This holds however long the client pauses. An operation that starts from a listed restore point
reads that row in the transaction that writes the new one.
"""

import logging
import re
from collections.abc import Awaitable, Callable, Mapping
from datetime import UTC, datetime
from functools import partial
from itertools import chain, count
from typing import TypeVar

from dfs.base.ids import ROOT_INO
from dfs.client import states
from dfs.client.cluster.agreed_time import date_now
from dfs.client.posix.namespace import Namespace
from dfs.client.registry import PENDING, RECEIVED, ROOT, SEALED_KEY, Registry, VolumeInfo, begin
from dfs.client.session.requests.checkpoints import ForcedCheckpoint, force_checkpoint
from dfs.client.session.requests.flushing import flush_sessions, request_flush
from dfs.client.session.view.fixed import FixedSession
from dfs.client.states import State
from dfs.client.volumes import links
from dfs.client.volumes.settings import current_settings_for, read_settings
from dfs.errors import AlreadyExists, InvalidArgument, NotFound, UnknownMethod
from dfs.volume import items
from dfs.volume.block import IMAGE, check_clone, check_limits, fs_type_of
from dfs.volume.lineage import RESTORED
from dfs.volume.parameters import KEYSPACE, parse_params
from dfs.volume.retention import COLLECTOR_RECORDS
from dfs.volume.view import Txn

log = logging.getLogger(__name__)

MAX_SNAPSHOTS = 10_000  # of a volume
MAX_FREEZES = 3  # for one snapshot or clone
_OLD = "a metadata daemon runs a version without snapshots: upgrade all metadata daemons"
# Parameters that describe one volume.  "csi" and "docker" say who created it, and for what.
_NOT_CLONED = frozenset(
    (
        "n",
        "w",
        "name",
        "created",
        RECEIVED,
        PENDING,
        RESTORED,
        *COLLECTOR_RECORDS,
        "csi",
        "docker",
        KEYSPACE,
        links.PARAMETER,
        links.COPY_OF,
    )
)
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,126}")


def check_snapshot_name(name: str) -> None:
    """Raise `InvalidArgument` for an invalid snapshot name."""
    if not _NAME.fullmatch(name):
        raise InvalidArgument(
            f"{name!r} is not a valid snapshot name: use 1 to 127 letters, digits, dots, dashes"
            " and underscores, beginning with a letter or digit"
        )


def log_unsynced(mount: str) -> None:
    """Log a mount that has not answered a flush."""
    log.warning("a mount did not sync in time, so its last writes may be missing: %s", mount)


class StateCapture:
    """Finds the state for one new snapshot or clone. A block volume is frozen for it.

    A frozen tree was the volume's newest at some time during `find`, as `list_found` requires.
    The freeze is repeated if its tree is lost to a new leader, mount process or GC cycle. After
    `MAX_FREEZES` the current tree serves, which has the flushed files too, but a dirty journal.
    """

    def __init__(
        self,
        volumes: Registry,
        info: VolumeInfo,
        on_unsynced: Callable[[str], None] = log_unsynced,
    ) -> None:
        self._volumes = volumes
        self._info = info
        self._on_unsynced = on_unsynced
        self._freezes_left = MAX_FREEZES if fs_type_of(info.params) else 0

    async def find(self) -> State:
        """Return the state, which is neither dated nor listed."""
        volumes = self._volumes
        while self._freezes_left:
            self._freezes_left -= 1
            outcome = await request_flush(
                volumes.cluster, self._info.volume_id, deadline=volumes.session.deadline
            )
            if outcome.frozen is not None:
                seq, root = outcome.frozen
                return State(seq, 0, root)
            for mount in outcome.unresponsive:
                self._on_unsynced(mount)
            if outcome.unresponsive or not outcome.has_waited:
                self._freezes_left = 0
        now_is = await mark_now(volumes, self._info)
        return State(now_is.seq, 0, now_is.root)

    async def find_dated(self) -> State:
        """`find`, with the cluster's time."""
        state = await self.find()
        return state._replace(time=await date_now(self._volumes.cluster))


async def create_snapshot(
    volumes: Registry,
    volume: str,
    name: str = "",
    *,
    by: str = "",
    state: State | None = None,
    on_unsynced: Callable[[str], None] = log_unsynced,
) -> State:
    """Create a snapshot of all that is committed now, or of the restore point `state`.

    The default name is the time, such as `20261224T180000Z`. `by` names the creator. Raises
    `VolumeNotFound`, `AlreadyExists`, `InvalidArgument` beyond 10,000 snapshots, and `NotFound` if
    `state` has expired.

    The mount of a block volume syncs and freezes its file system for the snapshot. If it does not
    answer, `on_unsynced` gets its name, and the snapshot has what was synced before.
    """
    if name:
        check_snapshot_name(name)
    info = await volumes.find(volume)
    if await volumes.session.read(partial(states.count, volume_id=info.volume_id)) >= MAX_SNAPSHOTS:
        raise InvalidArgument(
            f"volume {volume} has {MAX_SNAPSHOTS} snapshots, which is the limit: delete some"
        )

    def write(txn: Txn, then: State) -> State:
        check_there(txn, info)
        chosen = name or free_name(txn, info.volume_id, then.time)
        if states.snapshot(txn, info.volume_id, chosen) is not None:
            raise AlreadyExists(
                f"volume {volume} has a snapshot {chosen} already: choose another name, or"
                f" `dfs snapshot delete {volume} {chosen}` first"
            )
        made = then._replace(name=chosen, made_by=(by,))
        states.put_snapshot(txn, info.volume_id, made)
        return made

    def write_then(txn: Txn, then: State) -> State:
        if not states.names(txn, info.volume_id, then.root):
            raise NotFound(f"that restore point of volume {volume} no longer exists")
        return write(txn, then)

    if state is None:
        return await list_found(volumes, StateCapture(volumes, info, on_unsynced).find_dated, write)
    return await volumes.session.transact(partial(write_then, then=state))


async def flush_volume(volumes: Registry, volume: str) -> tuple[str, ...]:
    """Ask all sessions on a volume to commit their earlier writes, as sync(1) does.

    Returns the names of the sessions that failed or did not answer within 10 s. A session whose
    writes are crossing a slow link has 10 minutes.
    """
    return await _flush(volumes, await volumes.find(volume))


async def flush_before_capture(volumes: Registry, volume: str) -> tuple[str, ...]:
    """`flush_volume` before a snapshot or clone. `StateCapture` itself flushes a block volume."""
    info = await volumes.find(volume)
    return () if fs_type_of(info.params) else await _flush(volumes, info)


async def _flush(volumes: Registry, info: VolumeInfo) -> tuple[str, ...]:
    try:
        return await flush_sessions(
            volumes.cluster, info.volume_id, deadline=volumes.session.deadline
        )
    except UnknownMethod as e:
        raise UnknownMethod(_OLD) from e


async def list_snapshots(volumes: Registry, volume: str) -> list[State]:
    """The snapshots of a volume, the oldest first; raises `VolumeNotFound`."""
    info = await volumes.find(volume)
    found = await volumes.session.read(partial(states.snapshots, volume_id=info.volume_id))
    return sorted(found, key=lambda state: (state.time, state.seq))


async def find_snapshot(volumes: Registry, volume: str, name: str) -> State:
    """The snapshot of that name; raises `VolumeNotFound`, `NotFound`."""
    info = await volumes.find(volume)
    return await volumes.read(partial(_get, info=info, name=name))


async def delete_snapshot(volumes: Registry, volume: str, name: str) -> State:
    """Delete a snapshot. Raises `VolumeNotFound` or `NotFound`."""
    info = await volumes.find(volume)

    def drop(txn: Txn) -> State:
        found = _get(txn, info, name)
        states.drop_snapshot(txn, info.volume_id, name)
        return found

    return await volumes.session.transact(drop)


async def clone_volume(
    volumes: Registry,
    volume: str,
    new: str,
    state: State | None = None,
    *,
    params: Mapping[str, object] | None = None,
) -> VolumeInfo:
    """Create the volume `new` from the current contents of `volume`, or from a restore point.

    From then on the two are independent.  The new volume gets the settings that `volume` has now
    (`dfs.client.volumes.settings`), except those in `params`.  Raises `VolumeNotFound`,
    `AlreadyExists`, `NoQuorum`, and `NotFound` if `state` has expired.
    """
    info = await volumes.find(volume)
    params = parse_params(params or {})
    if params.pop("encrypt", False) and not info.params.get(SEALED_KEY):
        raise InvalidArgument(f"a clone of {volume} cannot be encrypted, because {volume} is not")
    if "erasure" in params:
        raise InvalidArgument("a clone shares its source's data: set erasure after cloning")
    check_clone(info.params, params)
    chosen = {k: v for k, v in info.params.items() if k not in _NOT_CLONED}

    def start(txn: Txn, root: bytes) -> VolumeInfo:
        new_volume = volumes.new(new, {**chosen, **params, ROOT: root})
        return begin(txn, new_volume, any_root=state is None)

    def start_now(txn: Txn, now_is: State) -> VolumeInfo:
        check_there(txn, info)
        return start(txn, now_is.root)

    def check_kept(txn: Txn, then: State) -> None:
        if not states.is_kept(txn, info.volume_id, then):
            raise NotFound(
                f"the restore point of volume {volume} that was to be cloned no longer exists"
            )

    def start_then(txn: Txn, then: State) -> VolumeInfo:
        check_kept(txn, then)
        return start(txn, then.root)

    if state is not None:
        await volumes.read(partial(check_kept, then=state))
    shown = state or await mark_now(volumes, info)
    deadline = volumes.session.deadline
    source = FixedSession(
        volumes.cluster, info.volume_id, info.params, shown.root, shown.seq, deadline=deadline
    )
    present = None if state is None else await current_settings_for(source)
    settings = await read_settings(source) if present is None else present.settings
    # A clone shares the data of its source, so parameters cannot give it another key.
    settings = settings.changed(params)._replace(secret=settings.secret)
    if fs_type_of(info.params):
        if state is None:
            least = (await read_settings(source)).quota_bytes
        else:  # Without a QUOTA item, the settings of its tree would show today's size.
            least = await source.read(_size_of_image)
        check_limits(info.params, settings.quota_bytes, settings.quota_inodes, least)
    if state is None:
        begun = await list_found(volumes, StateCapture(volumes, info).find, start_now)
    else:
        begun = await volumes.session.transact(partial(start_then, then=state))
    return await volumes.finish(begun, settings)


def _size_of_image(txn: Txn) -> int:
    image = Namespace(txn.view.salt).lookup(txn, ROOT_INO, IMAGE.encode())
    return 0 if image is None else image.size


async def mark_now(volumes: Registry, info: VolumeInfo) -> ForcedCheckpoint:
    """Checkpoint the current state and return its tree, which is not listed yet."""
    try:
        return await force_checkpoint(
            volumes.cluster, info.volume_id, deadline=volumes.session.deadline
        )
    except UnknownMethod as e:
        raise UnknownMethod(_OLD) from e


async def dated_state(volumes: Registry, info: VolumeInfo) -> State:
    """Checkpoint the current state and date it by the cluster's time. It is not listed yet."""
    now_is = await mark_now(volumes, info)
    return State(now_is.seq, await date_now(volumes.cluster), now_is.root)


async def list_now[T](
    volumes: Registry, info: VolumeInfo, write: Callable[[Txn, ForcedCheckpoint], T]
) -> T:
    """Run `write` to list the current state as a restore point, before GC can collect it."""
    return await list_found(volumes, partial(mark_now, volumes, info), write)


async def list_found[Tree, T](
    volumes: Registry, find: Callable[[], Awaitable[Tree]], write: Callable[[Txn, Tree], T]
) -> T:
    """Run `write` to list the tree that `find` returns, within a single GC cycle.

    A cycle takes far longer than this, so one retry is normally enough.
    """
    session = volumes.session
    while True:
        await session.refresh()
        since = session.view.seq
        tree = await find()
        done = await session.transact(partial(_in_cycle, since=since, tree=tree, write=write))
        if done:
            return done[0]


def _in_cycle[Tree, T](
    txn: Txn, since: int, tree: Tree, write: Callable[[Txn, Tree], T]
) -> tuple[T] | None:
    """Run `write` unless a GC cycle has begun after entry `since` of the system volume."""
    txn.reads(items.ROUND_KEY)
    if txn.view.changed_since(since, (), (items.ROUND_KEY,)):
        return None
    return (write(txn, tree),)


def check_there(txn: Txn, info: VolumeInfo) -> None:
    """Raise `NotFound` if the volume was deleted since it was looked up."""
    value = txn.get(items.volume_key(info.name.encode()))
    if value is None or items.decode_volume(value)[0] != info.volume_id:
        raise NotFound(f"volume {info.name} was deleted by another client during this operation")


def _get(txn: Txn, info: VolumeInfo, name: str) -> State:
    found = states.snapshot(txn, info.volume_id, name)
    if found is None or name.startswith(states.INTERNAL):
        raise NotFound(
            f"volume {info.name} has no snapshot {name!r}; `dfs snapshot list {info.name}` shows"
            " its snapshots"
        )
    return found


def free_name(txn: Txn, volume_id: bytes, now: int, prefix: str = "") -> str:
    """Return an unused snapshot name that is based on the time."""
    first = prefix + datetime.fromtimestamp(now // 10**9, UTC).strftime("%Y%m%dT%H%M%SZ")
    names = chain((first,), (f"{first}-{number}" for number in count(2)))
    return next(name for name in names if states.snapshot(txn, volume_id, name) is None)


Tree = TypeVar("Tree")  # COMPAT(0.4): programs may import this name.
