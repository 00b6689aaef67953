"""`dfs where`: finds the servers that have the data of a file.

Every chunkserver is asked for every chunk, so the result shows where the data is, and not only
where the map assigns it. Servers consult only their indexes, and nothing is read or repaired.
"""

import errno
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import Literal

import trio

from dfs.base.ids import scheme_of, stored_ids
from dfs.client.chunks.replica_check import LOCATE_BATCH, held_by, is_missing, parts_needed
from dfs.client.chunks.stripe_quorum import require_homes
from dfs.client.connect import Cluster
from dfs.client.data.contents import next_extents
from dfs.client.posix.attributes import get_attr
from dfs.client.session.session import Session
from dfs.cluster.chunk_replicas import old_replicas_of, replicas_of
from dfs.errors import DfsError, Forbidden, FsError
from dfs.system.scratch import Scratch, ScratchSet
from dfs.volume import extents
from dfs.volume.items import MAX_OFFSET
from dfs.volume.view import Txn

PAGE = 1024  # extents that are looked up at once
TIMEOUT = 5.0  # seconds for a server's reply
STATES = ("healthy", "degraded", "unavailable", "lost")  # from best to worst


@dataclass(frozen=True, slots=True)
class CopyLocation:
    """A chunkserver that has, or should have, a replica or a fragment."""

    node: str
    host: str
    zone: str
    fragment: int | None  # its index in the stripe; None for a replica
    role: Literal["assigned", "previous", "stand-in"]  # "previous": before the running change
    state: Literal["present", "missing", "unreachable"]


@dataclass(frozen=True, slots=True)
class RangeLocation:
    """A byte range of a file. Inline data is stored in the volume's metadata."""

    offset: int
    length: int
    kind: Literal["hole", "inline", "replicated", "erasure"]
    state: str = "healthy"  # one of `STATES`
    chunk: str | None = None  # the ID in hexadecimal
    scheme: str | None = None
    copies: tuple[CopyLocation, ...] = ()


@dataclass(frozen=True, slots=True)
class FileLocation:
    """Where the committed data of a file is. The ranges cover the whole file, in order."""

    size: int
    state: str  # the worst state of a range
    ranges: tuple[RangeLocation, ...]
    unreachable: tuple[str, ...]  # the chunkservers that did not answer


async def locate_file(session: Session, ino: int) -> FileLocation:
    """Find the data of a file in a volume or a restore point. Raises `FsError`, such as EISDIR."""
    ranges: list[RangeLocation] = []
    summary = await locate_ranges(session, ino, ranges.append)
    return replace(summary, ranges=tuple(ranges))


async def locate_ranges(
    session: Session, ino: int, emit: Callable[[RangeLocation], None]
) -> FileLocation:
    """Like `locate_file`, but pass each range to `emit` and keep none, which suits large files."""
    attr = await session.read(lambda txn: get_attr(txn, ino))
    if attr.is_dir:
        raise FsError("Is a directory: name its files, or use a pattern", errno.EISDIR)
    survey = _ChunkSurvey(session.cluster)
    end = 0
    state = STATES[0]
    while page := await session.read(partial(_page, ino, end, attr.size)):
        await survey.run(sorted({extent.chunk_id for extent in page if extent.data is None}))
        for extent in page:
            if extent.offset > end:
                emit(RangeLocation(end, extent.offset - end, "hole"))
            emit(part := survey.describe(extent))
            end = extent.end
            state = max(state, part.state, key=STATES.index)
    if end < attr.size:
        emit(RangeLocation(end, attr.size - end, "hole"))
    silent = tuple(map(session.cluster.get_map().name_of, sorted(survey.unreachable)))
    return FileLocation(attr.size, state, (), silent)


async def first_chunks(session: Session, ino: int, count: int) -> tuple[list[bytes], int]:
    """Return the IDs of a file's first `count` different chunks, and the number of all of them."""
    first: list[bytes] = []
    end = total = 0
    with Scratch() as scratch:
        seen = ScratchSet[bytes](scratch)
        while page := await session.read(partial(_page, ino, end, MAX_OFFSET)):
            ids = dict.fromkeys(extent.chunk_id for extent in page if extent.data is None)
            seen.update(new := [chunk_id for chunk_id in ids if chunk_id not in seen])
            first += new[: count - len(first)]
            end, total = page[-1].end, total + len(new)
            await trio.lowlevel.checkpoint()
    return first, total


def _page(ino: int, start: int, end: int, txn: Txn) -> list[extents.Extent]:
    return next_extents(txn, ino, start, end, PAGE)


class _ChunkSurvey:
    """The replies of all chunkservers about some chunks."""

    def __init__(self, cluster: Cluster) -> None:
        self.unreachable: set[int] = set()
        self._cluster = cluster
        self._holders: dict[bytes, set[int]] = {}

    async def run(self, chunks: list[bytes]) -> None:
        for stripe_id in filter(scheme_of, chunks):
            await require_homes(self._cluster.get_map, stripe_id)
        self._holders = {part: set() for chunk_id in chunks for part in stored_ids(chunk_id)}
        for _ in range(2):  # One round misses a chunk that is handed over between two replies.
            wanted = [part for part, holders in self._holders.items() if not holders]
            async with trio.open_nursery() as nursery:
                for node in self._cluster.get_map().nodes:
                    if node.chunk_addr and node.number not in self.unreachable:
                        nursery.start_soon(self._ask, node.number, node.chunk_addr, wanted)

    async def _ask(self, number: int, address: str, wanted: list[bytes]) -> None:
        for start in range(0, len(wanted), LOCATE_BATCH):
            batch = wanted[start : start + LOCATE_BATCH]
            try:
                held = await held_by(self._cluster, address, batch, TIMEOUT)
            except Forbidden:
                raise
            except DfsError:
                self.unreachable.add(number)
                return
            for part in held:
                self._holders[part].add(number)

    def describe(self, extent: extents.Extent) -> RangeLocation:
        if extent.data is not None:
            return RangeLocation(extent.offset, extent.length, "inline")
        scheme = scheme_of(extent.chunk_id)
        parts = stored_ids(extent.chunk_id)
        copies = tuple(
            copy
            for index, part in enumerate(parts)
            for copy in self._copies(part, index if scheme else None)
        )
        if is_missing((bool(self._holders[part]) for part in parts), parts_needed(extent.chunk_id)):
            state = "unavailable" if self.unreachable else "lost"
        else:
            state = "healthy" if all(copy.state == "present" for copy in copies) else "degraded"
        return RangeLocation(
            extent.offset,
            extent.length,
            "erasure" if scheme else "replicated",
            state,
            extent.chunk_id.hex(),
            str(scheme) if scheme else None,
            copies,
        )

    def _copies(self, part: bytes, fragment: int | None) -> Iterator[CopyLocation]:
        node_map = self._cluster.get_map()
        holders = self._holders[part]
        assigned = replicas_of(node_map, part)
        previous = old_replicas_of(node_map, part)
        for node in node_map.nodes:
            copy = partial(CopyLocation, node.name, node.host, node.zone, fragment)
            if node.number in holders and node.number in assigned:
                yield copy("assigned", "present")
            elif node.number in holders:
                yield copy("previous" if node.number in previous else "stand-in", "present")
            elif node.number in assigned:
                yield copy(
                    "assigned", "unreachable" if node.number in self.unreachable else "missing"
                )
