"""Finding and opening volumes by name, for programs, the command line and mounts."""

import contextlib
from collections.abc import AsyncIterator, Callable
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Unpack

from dfs.base.ids import SYSTEM_VOLUME
from dfs.client.capacity import ClusterWatch, watching
from dfs.client.chunks.client import ChunkClient
from dfs.client.cluster.agreed_time import cluster_now
from dfs.client.connect import Cluster
from dfs.client.data.replication import ReplicationFactor
from dfs.client.diagnosis import answered, explain_silence, reached, silent_volume
from dfs.client.filesystem import FileSystem
from dfs.client.history.pins import pin, reading
from dfs.client.history.reader_reports import reported
from dfs.client.history.restore_points import RestorePoints, When, read_restore_points
from dfs.client.lifetime import StartOptions, filesystem_of, open_filesystem
from dfs.client.registry import (
    CREATED,
    ROOT,
    SEALED_KEY,
    Registry,
    VolumeInfo,
    check_name,
    open_registry,
)
from dfs.client.session.recovery import SessionRecovery
from dfs.client.session.session import Session, open_session
from dfs.client.session.view.fixed import FixedSession
from dfs.client.snapshots import log_unsynced
from dfs.client.states import READING, State
from dfs.client.volume import Volume
from dfs.client.volumes.block_access import refuse_block_volume, refuse_mounted_image
from dfs.client.volumes.links import check_mode
from dfs.client.volumes.user_access import TIMEOUT as TIMEOUT
from dfs.client.volumes.user_access import granted_history
from dfs.client.volumes.user_access import granted_volumes as granted_volumes
from dfs.errors import DfsError, Forbidden, VolumeNotFound
from dfs.system.contexts import ClusterChoice, find_cluster
from dfs.system.usertext import switched_on
from dfs.volume import items
from dfs.volume.block import fs_type_of
from dfs.volume.records.params import VolumeParams

if TYPE_CHECKING:
    from dfs.client.encryption import KeyCache

REQUIRE_ENCRYPTION = "DFS_REQUIRE_ENCRYPTION"


class ExtraOptions(StartOptions, total=False):
    """The options that `open_volume` passes on to `open_filesystem`."""

    delegate: bool
    warm: bool


class OpenOptions(ExtraOptions, total=False):
    """All keyword arguments of `open_volume`, for functions that wrap it."""

    mode: str
    timeout: float
    at: When | None
    user: str
    watch: bool | None
    chunks: type[ChunkClient]
    succession: SessionRecovery | None
    require_encryption: bool
    key_cache: "KeyCache | None"
    hard: bool
    session_name: str
    image: bool
    exports: bool
    on_unsynced: Callable[[str], None]


@contextlib.asynccontextmanager
async def registry(
    cluster: Cluster, *, mode: str = "rw", timeout: float = TIMEOUT
) -> AsyncIterator[Registry]:
    """Open the registry of volumes within `timeout` seconds.

    If a volume that the block has looked up loses its quorum, the error names that volume and the
    unresponsive nodes.
    """
    opening = open_registry(cluster, mode=mode, deadline=timeout)
    what = "the registry of volumes"
    opened: Registry | None = None
    try:
        async with answered(cluster, what, SYSTEM_VOLUME, opening, timeout) as opened:
            try:
                yield opened
            except DfsError as e:
                volume_id = silent_volume(e)
                if volume_id not in opened.found:
                    raise
                what = f"volume {opened.found[volume_id]}"
                raise await explain_silence(cluster, what, volume_id, timeout) from e
    except VolumeNotFound as e:
        if opened is not None:  # the error is about another volume
            raise
        raise VolumeNotFound(
            "the cluster has no system volume yet, which lists all other volumes: run `dfs cluster"
            " bootstrap` once all metadata nodes are running"
        ) from e


async def list_volumes(cluster: Cluster, *, timeout: float = TIMEOUT) -> list[VolumeInfo]:
    """List all volumes. A restricted user gets only the granted ones, with fewer details."""
    granted = await granted_volumes(cluster, timeout=timeout)
    if granted is None:
        async with registry(cluster, mode="ro", timeout=timeout) as volumes:
            return await volumes.list()
    params = VolumeParams(n=cluster.get_map().n)
    return [VolumeInfo(name, granted[name], CREATED, params) for name in sorted(granted)]


async def is_clone(session: Session) -> bool:
    """Whether a volume was cloned, and may still share chunks with another one."""
    if ROOT not in session.params:
        return False
    # A restricted user sees no salts, and so cannot rule it out.
    salts = [info.params.get("salt") for info in await list_volumes(session.cluster)]
    return salts.count(session.params["salt"]) != 1


async def find_volume(
    cluster: Cluster, volume: str, *, at: When | None = None, timeout: float = TIMEOUT
) -> tuple[VolumeInfo, State | None]:
    """Return the volume with this name, and its restore point `at`. Raises as `open_volume` does.

    A user with grants cannot open the registry, so the name is looked up in the grants.
    """
    if at is not None:
        info, past = await find_history(cluster, volume, timeout=timeout)
        return info, past.find(at, await cluster_now(cluster))
    granted = await granted_volumes(cluster, timeout=timeout)
    if granted is not None:
        return _among_granted(volume, granted), None
    async with registry(cluster, mode="ro", timeout=timeout) as volumes:
        return await volumes.find(volume), None


async def find_history(
    cluster: Cluster, volume: str, *, timeout: float = TIMEOUT
) -> tuple[VolumeInfo, RestorePoints]:
    """Return the volume with this name, and its restore points.

    Raises `Forbidden` for a user whose grant lacks `+history`.
    """
    granted = await granted_volumes(cluster, timeout=timeout)
    if granted is None:
        async with registry(cluster, mode="ro", timeout=timeout) as volumes:
            info = await volumes.find(volume)
            return info, await volumes.read(partial(read_restore_points, info=info))
    info = _among_granted(volume, granted)
    past = RestorePoints(volume, *await granted_history(cluster, info.volume_id, timeout=timeout))
    # Reading a tree needs the volume's salt, which only a session reveals to a user.
    async with open_session(cluster, info.volume_id, mode="ro", deadline=timeout) as session:
        return info._replace(params=session.params.copy()), past


def _among_granted(volume: str, granted: dict[str, bytes]) -> VolumeInfo:
    check_name(volume)
    if volume not in granted:
        names = ", ".join(sorted(granted)) or "none"
        raise VolumeNotFound(
            f"this user has no grant for a volume named {volume!r}; granted volumes: {names}"
        )
    return VolumeInfo(volume, granted[volume], CREATED, {})


@contextlib.asynccontextmanager
async def open_volume(
    cluster: ClusterChoice | Cluster,
    volume: str,
    *,
    mode: str = "rw",
    timeout: float = TIMEOUT,
    at: When | None = None,
    user: str = "",
    watch: bool | None = None,
    chunks: type[ChunkClient] = ChunkClient,
    succession: SessionRecovery | None = None,
    require_encryption: bool = False,
    key_cache: "KeyCache | None" = None,
    hard: bool = False,
    session_name: str = "",
    image: bool = False,
    exports: bool = False,
    on_unsynced: Callable[[str], None] = log_unsynced,
    **options: Unpack[ExtraOptions],
) -> AsyncIterator[Volume]:
    """Open a volume for the duration of a `with` block. Leaving the block commits all writes.

    - `cluster`: the path of `cluster.json` or of a user's credential file, `@CONTEXT`, or a
      `Cluster`. None selects the cluster that the `dfs` command would use.
    - `mode`: "rw", "ro" (read-only) or "rwx" (exclusive: no other client may write).
    - `timeout`: the seconds after which an operation without a quorum fails, including this one.
    - `hard`: operations wait out an outage of any length. `timeout` then limits only the opening,
      and leaving the block waits for 30 s of an outage.
    - `at`: a snapshot name or a point in time. The volume opens read-only in that state.
    - `user`: a label that identifies this client in messages and in the history.
    - `session_name`: the whole name of the session, instead of one that is made from `user`. A
      service that opens the volume repeatedly passes the same name, so that an eviction lasts.
    - `watch`: track the free space of the cluster, and refuse writes that would not fit. It is on
      by default unless the volume is opened read-only.
    - `require_encryption`: raise `Forbidden` unless the volume is encrypted.
      `DFS_REQUIRE_ENCRYPTION=1` has the same effect.
    - `image`: the caller works on the image of a block volume, which otherwise opens only for
      reading. In mode "ro", the current state is pinned and never changes.
    - `exports`: in mode "ro", a block volume opens as with `image`, so that a copy of its image is
      consistent. A restricted user cannot pin it, and gets `InUse` while it is mounted.
    - `on_unsynced`: receives the name of a mount that has not synced in time for that pin.
    - `chunks`: the class of the chunk client.
    - `succession`, `key_cache`: let a restarted mount process recover the sessions and the data key
      of its predecessor.
    - `options`: passed to `dfs.client.lifetime.open_filesystem`.

    Raises `ConfigError`, `Unreachable`, `NoQuorum`, `VolumeNotFound` or `InUse`. An `at` that is
    malformed or matches no state raises `InvalidArgument` or `NotFound`.
    """
    deadline = inf if hard else timeout
    required = require_encryption or switched_on(REQUIRE_ENCRYPTION)
    async with contextlib.AsyncExitStack() as stack:
        if not isinstance(cluster, Cluster):
            cluster = await stack.enter_async_context(reached(find_cluster(cluster)))
        cluster_watch: ClusterWatch | None = None
        mode = mode if at is None else "ro"
        if mode != "ro" if watch is None else watch:
            cluster_watch = await stack.enter_async_context(watching(cluster))
            options.setdefault("capacity", cluster_watch.capacity)
        info, state = await find_volume(cluster, volume, at=at, timeout=timeout)
        check_mode(volume, info.volume_id, info.params, mode)
        changes_files = mode != "ro" and not image
        if changes_files:
            refuse_block_volume(volume, info.params)
        clients: list[ChunkClient] = []  # both are created once the session is open
        factors: list[ReplicationFactor] = []

        def make_client(session: Session) -> ChunkClient:
            if mode != "ro":
                factors.append(ReplicationFactor(session))
            client = chunks(
                cluster.rpc,
                cluster.get_map,
                cluster.clock,
                salt=session.params["salt"],
                compress=session.params.get("compress", True),
                copies=factors[0] if factors else lambda: 0,
                random=cluster.random,
            )
            clients.append(client)
            return client

        naming = succession or SessionRecovery()
        name = session_name or naming.session_name(user or "a program", cluster.clock.time_ns())
        is_fixed = image or (exports and bool(fs_type_of(info.params)))
        pinned = is_fixed and mode == "ro" and state is None
        if pinned:
            state = await _pin_current_state(cluster, info, name, timeout, on_unsynced)
        if state is not None:
            await stack.enter_async_context(reading(cluster, info, state, by=name, pinned=pinned))
            version = info.volume_id, info.params, state.root, state.seq
            fixed = FixedSession(cluster, *version, time=state.time, deadline=deadline)
            await stack.enter_async_context(reported(fixed, name))
            options.pop("delegate", None)  # A past state needs no lease.
            start: StartOptions = options
            fs = await stack.enter_async_context(filesystem_of(fixed, make_client, **start))
            await _load_key(fs, clients[0], info, key_cache, required=required)
            yield Volume(fs, clients[0])
            return
        opening = open_filesystem(
            cluster,
            info.volume_id,
            make_client,
            mode=mode,
            name=name,
            deadline=deadline,
            succession=succession,
            **options,
        )
        fs = await stack.enter_async_context(
            answered(cluster, f"volume {volume}", info.volume_id, opening, timeout)
        )
        if changes_files:  # A restricted user has not seen the parameters before.
            refuse_block_volume(volume, fs.session.params)
        elif exports and mode == "ro":
            refuse_mounted_image(volume, fs.session)
        await _load_key(fs, clients[0], info, key_cache, required=required)
        for factor in factors:
            await factor.read()
            if cluster_watch is not None:
                cluster_watch.use_copies(factor)
        if cluster_watch is not None:
            # COMPAT(0.2): no constructor argument, which a caller's own `make` would not accept.
            fs.quota.use_cluster_watch(cluster_watch)
            await cluster_watch.tell_now(info.volume_id, fs.refuse)
        yield Volume(fs, clients[0])


async def _pin_current_state(
    cluster: Cluster, info: VolumeInfo, by: str, timeout: float, on_unsynced: Callable[[str], None]
) -> State:
    if await granted_volumes(cluster, timeout=timeout) is not None:
        raise Forbidden(
            f"only an operator can pin the current state of block volume {info.name}: choose a"
            " restore point with --at, which needs a grant with +history"
        )
    async with registry(cluster, timeout=timeout) as volumes:
        return (await pin(volumes, info, None, by=by, use=READING, on_unsynced=on_unsynced)).state


async def _load_key(
    fs: FileSystem,
    chunks: ChunkClient,
    info: VolumeInfo,
    cache: "KeyCache | None",
    *,
    required: bool,
) -> None:
    """Give the chunk client the key of an encrypted volume. Raises `ConfigError` or `Forbidden`.

    Only the servers say whether a volume is encrypted, so only `required` protects against
    dishonest servers. The volume's parameters reveal a key that was lost by accident.
    """
    if await fs.session.read(lambda txn: txn.get(items.SECRET_KEY)) is None:
        if SEALED_KEY in info.params or SEALED_KEY in fs.session.params:
            raise Forbidden(
                f"volume {info.name} was created encrypted, but the servers return no key for it,"
                " so it is not opened: roll it back to a snapshot, or receive a backup"
            )
        if required:
            raise Forbidden(
                f"the servers report that volume {info.name} is not encrypted, so it is not"
                f" opened: encryption is required by {REQUIRE_ENCRYPTION}, by the option"
                " require-encryption, or by a key for this volume in dfs.toml"
            )
        return
    from dfs.client.encryption import unlock  # slow to import, and rarely needed

    if (sealer := await unlock(fs.session, info.name, cache)) is not None:
        chunks.encrypt(sealer)
        fs.files.commits.disable_inline()
