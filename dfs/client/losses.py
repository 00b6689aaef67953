"""`dfs fsck --lost`: finds the files with lost data, without reading any data.

It pages through the items of a volume and asks the chunkservers which chunks they have. Only if
some are missing does a second scan find the file names. Concurrent writes may or may not be seen.
"""

from collections.abc import AsyncIterator, Container, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Any

from dfs.base.formatting import count, human_size
from dfs.client.chunks.replica_check import check_replicas, find_missing
from dfs.client.connect import Cluster
from dfs.client.registry import open_volume_by_name
from dfs.client.session.session import DEADLINE, Session, open_session
from dfs.volume import items
from dfs.volume.check import Findings, Range

PAGE = 4000  # items per page
BATCH_CHUNKS = 100_000  # chunks that are collected before the servers are queried
REPORTED = 2000  # lost chunks of a volume that are reported to the chunkservers
SHOWN = 5  # servers named in a message

ItemPage = list[tuple[bytes, bytes]]
Links = dict[int, set[tuple[int, bytes]]]  # inode -> its (directory, name) pairs


@dataclass(frozen=True, slots=True)
class DamagedFile:
    """A file, and the ranges of it that no reachable chunkserver has."""

    volume: str
    path: str
    ranges: tuple[tuple[int, int], ...]  # offset, length; ascending
    silent: tuple[str, ...]  # unresponsive nodes that may have the data

    @property
    def size(self) -> int:
        """The number of lost bytes."""
        return sum(length for _, length in self.ranges)

    def __str__(self) -> str:
        if not self.silent:
            advice = "restore it from a backup, or write it again"
        elif len(self.silent) <= SHOWN:
            advice = f"bring back {', '.join(self.silent)}"
        else:
            advice = f"bring back {', '.join(self.silent[:SHOWN])} and others"
        where = count(len(self.ranges), "place")
        return f"{self.volume}:{self.path}: {human_size(self.size)} lost in {where}; {advice}"

    def as_dict(self) -> dict[str, Any]:
        """For `--json`."""
        return {
            "volume": self.volume,
            "path": self.path,
            "bytes": self.size,
            "ranges": [{"offset": offset, "length": length} for offset, length in self.ranges],
            "silent": list(self.silent),
        }


async def lost_files(
    cluster: Cluster, name: str, *, deadline: float = DEADLINE
) -> list[DamagedFile]:
    """Return the files of the volume `name` that have lost data, sorted by path.

    A corrupt replica counts as present until a read detects it, as `dfs.client.fsck` does. Raises
    `VolumeNotFound`, or `DfsError` if the volume is unreadable.
    """
    info = await open_volume_by_name(cluster, name)
    async with open_session(
        cluster, info.volume_id, mode="ro", name="dfs fsck", deadline=deadline
    ) as session:
        await session.refresh()
        gone = await missing_ranges(cluster, session)
        if not gone:
            return []
        links: Links = {}
        async for page in _pages(session):
            note_links(page, gone, links)
    names = Findings(links=links)
    node_map = cluster.get_map()
    found = [
        DamagedFile(
            name,
            names.path(ino),
            tuple((offset, length) for offset, length, _ in ranges),
            tuple(node_map.node(n).name for n in sorted({n for *_, who in ranges for n in who})),
        )
        for ino, ranges in gone.items()
    ]
    return sorted(found, key=lambda file: file.path)


_Range = tuple[int, int, tuple[int, ...]]  # offset, length, unresponsive servers


async def missing_ranges(cluster: Cluster, session: Session) -> dict[int, list[_Range]]:
    """Map each inode to its ranges that no chunkserver has, and report those chunks as lost."""
    gone: dict[int, list[_Range]] = {}
    uses: dict[bytes, list[Range]] = {}

    async def ask() -> None:
        missing = await find_missing(cluster, uses)
        lost = [chunk_id for chunk_id, unresponsive in missing.items() if not unresponsive]
        if not gone:  # A sample is enough to raise the health check.
            await check_replicas(cluster, lost[:REPORTED])
        for chunk_id, unresponsive in missing.items():
            for ino, offset, length in uses[chunk_id]:
                gone.setdefault(ino, []).append((offset, length, unresponsive))
        uses.clear()

    async for page in _pages(session):
        for chunk_id, use in chunk_uses(page):
            uses.setdefault(chunk_id, []).append(use)
        if len(uses) >= BATCH_CHUNKS:
            await ask()
    await ask()
    return {ino: sorted(ranges) for ino, ranges in gone.items()}


def chunk_uses(page: ItemPage) -> Iterator[tuple[bytes, Range]]:
    """Yield the chunk ID and the (inode, offset, length) of each extent that is in a chunk."""
    for key, value in page:
        ino, kind, _ = items.split_key(key)
        if ino != items.ADMIN_INO and kind == items.EXTENT:
            length, what, *chunk = items.decode_extent(value)
            if what == 1:
                yield chunk[0], (ino, items.suffix_u64(key), length)


def note_links(page: ItemPage, inodes: Container[int], links: Links) -> None:
    """Add the names of these inodes, and of all directories, to `links`."""
    for key, value in page:
        parent, kind, _ = items.split_key(key)
        if parent != items.ADMIN_INO and kind == items.ENTRY:
            for name, ino, what in items.decode_entries(value):
                if what == items.DIR or ino in inodes:
                    links.setdefault(ino, set()).add((parent, name))


async def read_page(session: Session, start: bytes) -> ItemPage:
    """Return up to `PAGE` items from the key `start` on."""
    return await session.read(lambda _txn: list(islice(session.view.scan(start), PAGE)))


async def _pages(session: Session) -> AsyncIterator[ItemPage]:
    start = b""
    while page := await read_page(session, start):
        yield page
        start = page[-1][0] + b"\0"
