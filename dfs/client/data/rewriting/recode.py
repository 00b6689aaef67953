"""Finds the chunks that clients have replicated for lack of servers, and erasure-codes them.

The volume's tree is the only record of such chunks, so a restart forgets nothing. A pass compares
the tree with the last one that had none, and thus reads only what has changed since. No key is
needed. The cluster does this for all volumes, except that an exclusive mount does it for its own.
"""

import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial

import trio

from dfs.base.disk_limits import DiskLevel
from dfs.base.hashing import PARTITIONS
from dfs.base.ids import Scheme, redundancy_for, redundancy_of, scheme_in
from dfs.client.capacity import chunkservers
from dfs.client.chunks.client import ChunkClient
from dfs.client.connect import Cluster
from dfs.client.data.files import Files
from dfs.client.data.replication import read_copies
from dfs.client.data.rewriting.recopy import ExtentToRecopy, recopy_extents
from dfs.client.data.rewriting.rescue import ChunkRescue, rescue_when_damaged
from dfs.client.scheduler.demand import Urgency, transferring
from dfs.client.session.session import Session
from dfs.errors import DfsError, NoQuorum, NotFound
from dfs.volume import extents, items
from dfs.volume.trees import paged_diff
from dfs.volume.trees.node import Missing
from dfs.volume.trees.nodecache import NodeCache
from dfs.volume.trees.tree import Difference

log = logging.getLogger(__name__)

INTERVAL = 30.0  # seconds between passes
PAGE = 100  # changed items that are compared at a time
STEP_PAGES = 200  # in one step
STEP_EXTENTS = 64  # that one step converts
NODE_CACHE = 32 << 20  # bytes; the nodes of one page must fit
TIMEOUT = 30.0  # seconds for a request

Convert = Callable[[list[ExtentToRecopy]], Awaitable[int]]  # returns the number of lost extents


class FallbackScan:
    """The search through one volume that is set to `scheme`."""

    def __init__(self, cluster: Cluster, scheme: Scheme) -> None:
        self.scheme = scheme
        self._cluster = cluster
        self._clean = b""  # a tree that has nothing to convert
        self._candidate = b""  # the next such tree, unless this pass finds something
        self._after = b""  # the last key that this pass has seen

    async def step(self, root: bytes, convert: Convert) -> bool:
        """Do a bounded part of a pass over the current tree, and return whether more is left."""
        if not self._after:
            self._candidate = root
        try:
            found, after = await self._search(root)
        except NotFound, NoQuorum:
            if not self._clean:
                raise
            self._clean = b""  # That tree may have been collected.
            return True
        if found and not await can_store(self._cluster, self.scheme):
            return False
        self._after = after  # After an error, the next pass tries these extents again.
        if found:
            candidate = self._candidate
            self._candidate = self._clean
            if await convert(found) == len(found):
                self._candidate = candidate
        if not after:
            self._clean = self._candidate
        return bool(after)

    async def _search(self, root: bytes) -> tuple[list[ExtentToRecopy], bytes]:
        """Return the next extents, and the key to continue after, which is empty at the end."""
        found = []
        after = self._after
        nodes = NodeCache(NODE_CACHE)
        for _ in range(STEP_PAGES):
            page = await self._changes(nodes, root, after)
            for after, _, value in page:
                if value is not None and after[items.GROUP_SIZE - 1] == items.EXTENT:
                    (extent,) = extents.decode([(after, value)])
                    if self._is_fallback(extent):
                        found.append(ExtentToRecopy(int.from_bytes(after[:8]), extent))
                    if len(found) == STEP_EXTENTS:
                        return found, after
            if len(page) < PAGE:
                return found, b""
        return found, after

    async def _changes(self, nodes: NodeCache, root: bytes, after: bytes) -> list[Difference]:
        await trio.lowlevel.checkpoint()
        while root != self._clean:
            try:
                return paged_diff.changes(nodes.get, self._clean, root, after, PAGE)
            except Missing as e:
                nodes.add(await self._cluster.blobs.get_many(e.hashes, timeout=TIMEOUT))
        return []

    def _is_fallback(self, extent: extents.Extent) -> bool:
        wanted = redundancy_for(self.scheme.redundancy(), extent.chunk_length)
        return bool(scheme_in(wanted)) and redundancy_of(extent.chunk_id) == self.scheme.copies


async def can_store(cluster: Cluster, scheme: Scheme) -> bool:
    """Whether every stripe would be complete and safe, and all its servers have space to spare."""
    levels = DiskLevel.OK.label, DiskLevel.NEAR.label
    usable = {
        status["number"]
        for status in (await chunkservers(cluster)).values()
        if status.get("disk_level") in levels and not status.get("unhealthy")
    }
    current = cluster.get_map()
    for homes in {current.fragment_homes(scheme, p) for p in range(PARTITIONS)}:
        hosts = [current.host_of(node) for node in homes]
        if (
            len(usable.intersection(homes)) < scheme.width
            or max(map(hosts.count, hosts)) > scheme.m
        ):
            return False
    return True


async def run_paced(step: Callable[[], Awaitable[bool]]) -> None:
    """Repeat a step that returns whether more is left. Work for at most half of the time."""
    while True:
        began = trio.current_time()
        more = False
        try:
            more = await step()
        except DfsError as e:
            log.warning("replicated chunks are not erasure-coded now: %s", e)
        await trio.sleep(max(trio.current_time() - began, 0 if more else INTERVAL))


@asynccontextmanager
async def recoding(session: Session, files: Files, chunks: ChunkClient) -> AsyncIterator[None]:
    """Convert and rescue the chunks of a volume that `session` has open exclusively."""

    def forget_extents(ino: int) -> None:
        if file := files.table.files.get(ino):
            file.cached_extents = None

    async def rescue() -> None:
        with transferring(Urgency.BACKGROUND):
            await ChunkRescue(session.cluster, chunks).run(session, files.contents, forget_extents)

    convert = partial(recopy_extents, session, files.contents, chunks, replaced=forget_extents)
    scheme = scheme_in(await read_copies(session))  # No other session can change it.
    async with trio.open_nursery() as nursery:
        nursery.start_soon(rescue_when_damaged, session.cluster, rescue)
        if scheme:
            scan = FallbackScan(session.cluster, scheme)
            nursery.start_soon(run_paced, lambda: scan.step(session.view.root, convert))
        yield
        nursery.cancel_scope.cancel()
