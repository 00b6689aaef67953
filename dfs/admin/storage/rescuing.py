"""Rescues the intact parts of lost chunks for volumes that the caller has not opened.

See `dfs.client.data.rewriting.rescue`.
"""

import logging
from collections.abc import Iterable
from operator import methodcaller

import trio

from dfs.base.formatting import count
from dfs.client.backup.increment import is_as_received
from dfs.client.backup.target import MakeChunks
from dfs.client.chunks.replica_check import check_replicas
from dfs.client.connect import Cluster
from dfs.client.data.contents import FileContents
from dfs.client.data.rewriting.rescue import POLL_INTERVAL, ChunkRescue
from dfs.client.posix.namespace import Namespace
from dfs.client.registry import CREATED, Registry, VolumeInfo, list_volumes, open_registry
from dfs.client.scheduler.demand import Urgency, transferring
from dfs.client.session.requests.yielding import require_yielding_sessions
from dfs.client.session.session import open_session
from dfs.client.session.view.fixed import FixedSession
from dfs.client.snapshots import mark_now
from dfs.client.volumes.links import is_mirror
from dfs.errors import DfsError, InUse
from dfs.volume.extents import decode
from dfs.volume.records.session_kinds import WorkerName

log = logging.getLogger(__name__)

EXCLUSIVE_WAIT = 2 * POLL_INTERVAL  # seconds for which a backup waits for an exclusive mount


async def rescue_volume(volumes: Registry, info: VolumeInfo, make_chunks: MakeChunks) -> bool:
    """Rescue what the volume's files need. Return False if the volume must stay as it is.

    Raises `InUse` if something is left to an exclusive writer, and other `DfsError`.
    """
    cluster = volumes.cluster
    if info.state != CREATED or is_mirror(info.volume_id, info.params):
        return False
    rescue = ChunkRescue(cluster, make_chunks(info.params))
    name = WorkerName.YIELDING
    async with open_session(cluster, info.volume_id, mode="ro", name=name) as session:
        await session.refresh()
        if not await rescue.is_needed(session):
            return True
    if await is_as_received(volumes, info, (await mark_now(volumes, info)).root):
        return False  # The next stream would take the volume for changed.
    await require_yielding_sessions(cluster, info.volume_id)
    async with open_session(cluster, info.volume_id, name=name) as session:
        contents = FileContents(Namespace(info.params["salt"]), clear_privileges=False)
        with transferring(Urgency.BACKGROUND):
            extents = count(await rescue.run(session, contents), "extent")
    log.warning("volume %s: moved the intact parts of %s out of lost chunks", info.name, extents)
    return True


async def rescue_for_backup(
    volumes: Registry,
    info: VolumeInfo,
    make_chunks: MakeChunks,
    tree: FixedSession,
    omitted: Iterable[tuple[bytes, bytes]],
) -> bool:
    """Rescue a volume if a backup of `tree` has omitted readable bytes. Return whether it has.

    `omitted` has the key and the chunk of extents. Raises `DfsError` if the rescue is impossible.
    """
    rescue = ChunkRescue(volumes.cluster, make_chunks(info.params))
    readable = set()
    for key, chunk_id in omitted:
        if chunk_id not in readable and (value := await tree.read(methodcaller("get", key))):
            (extent,) = decode([(key, value)])
            if extent.chunk_id == chunk_id and await rescue.helps(extent):
                readable.add(chunk_id)
    if not readable:
        return False
    await check_replicas(volumes.cluster, readable)  # A server may not know of its damage yet.
    deadline = trio.current_time() + EXCLUSIVE_WAIT
    while True:
        try:
            if await rescue_volume(volumes, info, make_chunks):
                return True
        except InUse:
            if trio.current_time() >= deadline:
                raise
            await trio.sleep(POLL_INTERVAL / 4)
        else:
            raise InUse(
                f"volume {info.name} must stay as it was received: repair its source, or run"
                f" `dfs fsck --repair {info.name}`"
            )


async def rescue_all(cluster: Cluster, make_chunks: MakeChunks) -> None:
    """Rescue every volume. The first error of `rescue_volume` is raised in the end."""
    errors = []
    async with open_registry(cluster) as volumes:
        for info in await list_volumes(cluster):
            try:
                await rescue_volume(volumes, info, make_chunks)
            except DfsError as e:
                errors.append(e)
    if errors:
        raise errors[0]
