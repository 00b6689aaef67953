"""`dfs fsck --lost`: finds the files with lost data, without reading any data.

It walks the current tree and all restore points, reading shared subtrees once, and asks the
chunkservers which chunks they have. Only if some are missing do further scans find the files.
Concurrent writes may or may not be seen.
"""

import errno
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice

import trio

from dfs.base.formatting import count, human_size
from dfs.client.chunks.replica_check import Progress, check_replicas, find_missing
from dfs.client.connect import Cluster
from dfs.client.history.damage import (
    ListRestorePoints,
    decodable_uses,
    describe_points,
    mounted_path,
    past_advice,
    snapshot_names,
    trace_chunks,
)
from dfs.client.history.tree_walk import ItemPage, TreeWalk, retained
from dfs.client.history.tree_walk import chunk_uses as chunk_uses  # COMPAT(0.3)
from dfs.client.registry import open_registry, open_volume_by_name
from dfs.client.session.session import DEADLINE, Session, open_session
from dfs.client.states import State
from dfs.errors import FsError
from dfs.volume.fsck.check import Range
from dfs.volume.fsck.inode_names import InodeNames

PAGE = 4000  # items per page
BATCH_CHUNKS = 100_000  # chunks that are collected before the servers are queried
REPORTED = 2000  # lost chunks of a volume that are reported to the chunkservers
SHOWN = 5  # servers named in a message

ChunkUses = list[tuple[bytes, Range]]  # chunk ID, and (inode, offset, length)


@dataclass(frozen=True, slots=True)
class DamagedFile:
    """A file, and the ranges of it that no reachable chunkserver has.

    A file that is damaged only in restore points has a path below `/.snapshots`. An entry without
    ranges stands for a restore point that has lost tree nodes.
    """

    volume: str
    path: str
    ranges: tuple[tuple[int, int], ...]  # offset, length; ascending
    silent: tuple[str, ...]  # unresponsive nodes that may have the data
    current: bool = True  # whether the file is damaged in the current state of the volume
    snapshots: tuple[str, ...] = ()  # the snapshots in which it is damaged
    history: tuple[int, ...] = ()  # the times, in ns, of the other such restore points

    @property
    def size(self) -> int:
        """The number of lost bytes."""
        return sum(length for _, length in self.ranges)

    def __str__(self) -> str:
        if not self.silent and not self.current:
            advice = past_advice(self.snapshots)
        elif not self.silent:
            advice = "restore it from a backup, or write it again"
        elif len(self.silent) <= SHOWN:
            advice = f"bring back {', '.join(self.silent)}"
        else:
            advice = f"bring back {', '.join(self.silent[:SHOWN])} and others"
        if not self.ranges:
            return f"{self.volume}:{self.path}: a part of the metadata is lost; {advice}"
        where = count(len(self.ranges), "place")
        if points := describe_points(self.snapshots, 0 if self.current else len(self.history)):
            where += f", {'also' if self.current else 'only'} in {points}"
        return f"{self.volume}:{self.path}: {human_size(self.size)} lost in {where}; {advice}"

    def as_dict(self) -> dict[str, object]:
        """For `--json`."""
        return {
            "volume": self.volume,
            "path": self.path,
            "bytes": self.size,
            "ranges": [{"offset": offset, "length": length} for offset, length in self.ranges],
            "silent": list(self.silent),
            "current": self.current,
            "snapshots": list(self.snapshots),
            "history_ns": list(self.history),
        }


async def lost_files(
    cluster: Cluster, name: str, *, deadline: float = DEADLINE, progress: Progress | None = None
) -> list[DamagedFile]:
    """Return the files of the volume `name` that have lost data, now or in a restore point.

    A corrupt replica counts as present until a read detects it, as `dfs.client.fsck` does. Raises
    `VolumeNotFound`, or `DfsError` if the volume is unreadable.
    """
    info = await open_volume_by_name(cluster, name)
    async with open_session(
        cluster, info.volume_id, mode="ro", name="dfs fsck", deadline=deadline
    ) as session:
        await session.refresh()
        points = partial(list_restore_points, cluster, info.volume_id)
        return await find_damage(cluster, name, session, points, progress)


async def list_restore_points(cluster: Cluster, volume_id: bytes) -> list[State]:
    """Return the history and the snapshots of a volume, oldest first."""
    async with open_registry(cluster, mode="ro") as volumes:
        return await volumes.read(partial(retained, volume_id=volume_id))


_Range = tuple[int, int, tuple[int, ...]]  # offset, length, unresponsive servers


async def find_damage(
    cluster: Cluster,
    name: str,
    session: Session,
    restore_points: ListRestorePoints,
    progress: Progress | None = None,
) -> list[DamagedFile]:
    """Like `lost_files`, for an open session. Lost chunks are reported to the chunkservers."""
    walk = TreeWalk(cluster, session.nodes, session.deadline)
    missing: dict[bytes, tuple[int, ...]] = {}
    async for chunks in referenced_chunks(walk, session, await restore_points(), progress):
        missing |= await find_missing(cluster, chunks)
    if not missing and not walk.lost:
        return []
    gone = await missing_ranges(cluster, session)
    names = await StateScan(session).find_names(gone)
    past = await trace_chunks(session, restore_points, missing)
    await check_replicas(cluster, [c for c in past.chunks if not missing[c]][:REPORTED])

    def entry(path: str, ranges: list[_Range], points: Sequence[State], now: bool) -> DamagedFile:
        silent = sorted({number for *_, servers in ranges for number in servers})
        return DamagedFile(
            name,
            path,
            tuple((offset, length) for offset, length, _ in ranges),
            tuple(map(cluster.get_map().name_of, silent)),
            now,
            snapshot_names(points),
            tuple(state.time for state in points if not snapshot_names([state])),
        )

    found = [entry(mounted_path(state), [], [state], False) for state in past.incomplete]
    for ino, ranges in gone.items():
        points = past.files.pop(ino).points if ino in past.files else []
        found.append(entry(names.path(ino), ranges, points, True))
    for file in past.files.values():
        ranges = [(offset, length, missing[chunk_id]) for offset, length, chunk_id in file.uses]
        found.append(entry(file.path, ranges, file.points, False))
    return sorted(found, key=lambda file: (not file.current, file.path))


async def referenced_chunks(
    walk: TreeWalk, session: Session, points: Iterable[State], progress: Progress | None = None
) -> AsyncIterator[set[bytes]]:
    """Yield, in batches, the chunks of a volume's checkpoint, journal and restore points.

    They include the chunks of files that were deleted after the checkpoint.
    """
    view = session.view
    recent = [(key, value) for key in view.changed_until(view.seq) if (value := view.changed(key))]
    chunks = {chunk_id for chunk_id, _ in decodable_uses(recent)}
    done = 0
    async for _, page in walk.leaves([*(state.root for state in points), view.root]):
        done += 1
        if progress is not None:
            progress("tree nodes", done, done)
        chunks.update(chunk_id for chunk_id, _ in decodable_uses(page))
        if len(chunks) >= BATCH_CHUNKS:
            yield chunks
            chunks = set()
    yield chunks


async def missing_ranges(cluster: Cluster, session: Session) -> dict[int, list[_Range]]:
    """Map each inode to its ranges that no chunkserver has, and report those chunks as lost."""
    gone: dict[int, list[_Range]] = {}

    async def ask(uses: ChunkUses) -> None:
        missing = await find_missing(cluster, {chunk_id for chunk_id, _ in uses})
        lost = [chunk_id for chunk_id, unresponsive in missing.items() if not unresponsive]
        if not gone:  # A sample is enough to raise the health check.
            await check_replicas(cluster, lost[:REPORTED])
        for chunk_id, (ino, offset, length) in uses:
            if chunk_id in missing:
                gone.setdefault(ino, []).append((offset, length, missing[chunk_id]))

    await StateScan(session).visit_chunks(ask, BATCH_CHUNKS)
    return {ino: sorted(ranges) for ino, ranges in gone.items()}


async def read_page(session: Session, start: bytes) -> ItemPage:
    """Return up to `PAGE` items from the key `start` on."""
    return await session.read(lambda _txn: list(islice(session.view.scan(start), PAGE)))


class StateScan:
    """The passes over a volume's current state that lead from lost chunks to paths.

    `fsck --lost`, the census and the monitor's search for lost files all use it. A pass that was
    cancelled continues when it is called again, and a finished pass reads nothing more.
    """

    def __init__(
        self, session: Session, reopen: Callable[[], Awaitable[Session]] | None = None
    ) -> None:
        """`reopen` supplies a newer state if GC removes the tree during a long scan."""
        self._session = session
        self._reopen = reopen
        # The next key of each pass, or None at its end.
        self._chunks_from: bytes | None = b""
        self._names_from: bytes | None = b""
        self._names = InodeNames()

    async def visit_chunks(
        self, visit: Callable[[ChunkUses], Awaitable[None]], batch: int = 0
    ) -> None:
        """Pass all uses of chunks to `visit`, whenever a page brings their number to `batch`."""
        uses: ChunkUses = []
        start = self._chunks_from
        while start is not None:
            page, start = await self._read(start)
            uses += chunk_uses(page)
            if len(uses) >= batch or start is None:
                await visit(uses)
                uses = []
                self._chunks_from = start

    async def find_names(self, inodes: Collection[int]) -> InodeNames:
        """Return the names that the paths of these inodes need."""
        while inodes and self._names_from is not None:
            page, self._names_from = await self._read(self._names_from)
            self._names.read(page, inodes)
        return self._names

    async def _read(self, start: bytes) -> tuple[ItemPage, bytes | None]:
        """Return a page, and the start of the next one if there may be one."""
        await trio.lowlevel.checkpoint()
        try:
            page = await read_page(self._session, start)
        except FsError as e:
            if e.errno != errno.ESTALE or self._reopen is None:
                raise
            self._session = await self._reopen()
            page = await read_page(self._session, start)
        if len(page) < PAGE:
            return page, None
        last_key, _ = page[-1]
        return page, last_key + b"\0"
