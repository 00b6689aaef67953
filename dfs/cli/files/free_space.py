"""Reads the figures of `dfs df` through `FileSystem.statfs`, which also answers a mount."""

import contextlib
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from itertools import chain
from pathlib import Path
from typing import TypedDict

from dfs.cli.common.client import session_name
from dfs.cli.common.invocation import interruptible, quorum_timeout
from dfs.cli.common.location import VolumeLocation
from dfs.cli.common.lookup import expand_locations, prefix_errors, stat_location
from dfs.cli.display.problems import ErrorReporter
from dfs.client.capacity import watching
from dfs.client.chunks.client import ChunkClient
from dfs.client.connect import Cluster
from dfs.client.data.replication import read_copies
from dfs.client.diagnosis import answered, reached
from dfs.client.filesystem import STATFS_BLOCK, FileSystem
from dfs.client.lifetime import open_filesystem
from dfs.client.opening import find_volume, list_volumes
from dfs.client.registry import CREATED
from dfs.client.session.session import Session
from dfs.client.transfer.workers import for_each
from dfs.errors import DfsError


class FreeSpaceJson(TypedDict):
    """A row of `dfs df --json`. Without a quota, sizes are None if no chunkserver answers."""

    path: str
    total_bytes: int | None
    used_bytes: int
    free_bytes: int | None
    total_inodes: int
    used_inodes: int
    free_inodes: int


async def read_free_space(
    file: Path, places: Sequence[VolumeLocation], problems: ErrorReporter
) -> list[FreeSpaceJson]:
    """Return a row for each location, or for each volume if there are none."""
    async with reached(file) as cluster:
        if not places:
            volumes = await list_volumes(cluster, timeout=quorum_timeout())
            names = [entry.name for entry in volumes if entry.state == CREATED]
            places = [VolumeLocation(name, b"/", directory=True) for name in names]
        with interruptible():
            return await _read_rows(cluster, places, problems)


async def _read_rows(
    cluster: Cluster, operands: Sequence[VolumeLocation], problems: ErrorReporter
) -> list[FreeSpaceJson]:
    """Open several volumes at once, and return the rows in the order of the operands."""
    rows: list[list[FreeSpaceJson]] = [[] for _ in operands]
    positions = defaultdict[str, list[int]](list)  # of the operands, by volume
    for position, operand in enumerate(operands):
        positions[operand.volume].append(position)

    async def read_operand(fs: FileSystem, position: int) -> None:
        with problems.reporting():
            for place in await expand_locations(fs, operands[position]):
                with problems.reporting(), prefix_errors(place):
                    rows[position].append(await _read_row(fs, place))

    async def read_volume(name: str) -> None:
        try:
            async with _open_metadata(cluster, name) as fs:
                for position in positions[name]:
                    await read_operand(fs, position)
        except DfsError as e:  # Even if it has no quorum, the other volumes may have one.
            problems.report(e)

    await for_each(positions, read_volume)
    return list(chain.from_iterable(rows))


@contextlib.asynccontextmanager
async def _open_metadata(cluster: Cluster, name: str) -> AsyncIterator[FileSystem]:
    """Open a volume for reading, without its key but with a writer's view of the capacity."""
    timeout = quorum_timeout()

    def chunks(session: Session) -> ChunkClient:
        return ChunkClient(
            cluster.rpc,
            cluster.get_map,
            cluster.clock,
            salt=session.params["salt"],
            random=cluster.random,
        )

    async with watching(cluster) as watch:
        info, _ = await find_volume(cluster, name, timeout=timeout)
        opening = open_filesystem(
            cluster,
            info.volume_id,
            chunks,
            mode="ro",
            name=session_name(cluster),
            deadline=timeout,
            capacity=watch.capacity,
        )
        async with answered(cluster, f"volume {name}", info.volume_id, opening, timeout) as fs:
            copies = await read_copies(fs.session)
            watch.use_copies(lambda: copies)
            await watch.wait_looked()
            watch.tell(info.volume_id, fs.refuse)
            yield fs


async def _read_row(fs: FileSystem, place: VolumeLocation) -> FreeSpaceJson:
    ino = (await stat_location(fs, place)).ino
    stats = await fs.statfs(ino)
    if fs.quota.estimate.is_renewing:  # `statfs` waits only briefly, and has no earlier sums.
        await fs.quota.estimate.read_sums()
        stats = await fs.statfs(ino)
    total = stats.total - stats.total % STATFS_BLOCK
    free = stats.free - stats.free % STATFS_BLOCK
    return FreeSpaceJson(
        path=place.text,
        total_bytes=total if stats.total else None,
        used_bytes=total - free if stats.total else stats.used,
        free_bytes=free if stats.total else None,
        total_inodes=stats.inodes + stats.free_inodes,
        used_inodes=stats.inodes,
        free_inodes=stats.free_inodes,
    )
