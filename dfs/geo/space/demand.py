"""Compares the space that a fetch needs with the free space, before any chunk is copied.

Extents give only plain sizes, so the stored sizes come from a sample of the peer's chunk headers.
The estimate errs on the low side, because a fetch that seems not to fit is refused. All sizes are
bytes of file data at the cluster's default replication factor, as in `ClusterWatch.capacity`.
"""

import logging
from collections.abc import Awaitable, Callable
from heapq import nsmallest
from itertools import islice
from math import inf, sqrt
from statistics import fmean, stdev
from typing import NamedTuple

import trio

from dfs.base.formatting import human_size
from dfs.base.ids import expansion_of, redundancy_of
from dfs.client.backup.sending import chunk_of
from dfs.client.capacity import TIMEOUT, ClusterWatch, watching
from dfs.client.connect import Cluster
from dfs.cluster.map import CHUNK
from dfs.errors import DiskFull, NotFound
from dfs.geo.peer_reader import PeerReader
from dfs.geo.storage import ClusterTrees
from dfs.geo.trees import PAGE, TreeReader
from dfs.rpc import calls
from dfs.rpc.hedging import all_answers
from dfs.system.scratch import Scratch, ScratchMap
from dfs.volume import items
from dfs.volume.fsck.salvage import LOST_CHUNK
from dfs.wire.methods import gc_rpc

log = logging.getLogger(__name__)

SAMPLE = 64  # chunks whose stored size is read
ASKED = 1000  # chunks that are looked up at a time
AMPLE = 0.25  # of the last known free space; a fetch below that needs no closer look
MEASURING_SHARE = 0.1  # of the time, while one fetch is refused or interrupted again and again

KeyFilter = Callable[[bytes], Awaitable[bool]]


async def _every(_key: bytes) -> bool:
    return True


class PlannedFetch(NamedTuple):
    """The move from the local tree `base` to the tree `root`, which a peer has."""

    trees: TreeReader
    chunks: PeerReader
    base: bytes
    root: bytes
    checkpoint: bytes  # of the peer's volume
    gains: KeyFilter = _every  # whether the peer's extent with this key is copied
    loses: KeyFilter = _every  # whether the local extent with this key goes


class SpaceDemand(NamedTuple):
    """What a fetch does to the disks."""

    added: int = 0
    freed: int = 0  # once the volume shows the result
    largest: int = 0  # the most that is added for one file

    @property
    def stepwise(self) -> int:
        """The free space that suffices if each file is applied as soon as it is complete."""
        return min(self.added, max(0, self.added - self.freed) + self.largest)


class SpaceShortage(NamedTuple):
    """A fetch that does not fit as a whole."""

    demand: SpaceDemand
    free: int

    def error(self, needed: int, way_out: str) -> DiskFull:
        """The refusal of a transfer that takes `needed` bytes."""
        return DiskFull(
            f"the receiving cluster has no space: the changes need about {human_size(needed)}, and"
            f" {human_size(self.free)} are free. Replication continues once it has"
            f" {human_size(needed - self.free)} more: {way_out}"
        )


async def request_collection(cluster: Cluster) -> None:
    """Ask for an early GC cycle. If no node answers, the regular one follows."""

    async def ask(address: str) -> None:
        await calls.call(cluster.rpc, address, gc_rpc.WANTED, (), timeout=TIMEOUT)

    await all_answers([n.metadata_addr for n in cluster.get_map().nodes if n.metadata_addr], ask)


class SpaceCheck:
    """Checks the fetches from one peer."""

    def __init__(self, store: ClusterTrees, watch: ClusterWatch) -> None:
        self._store = store
        self._cluster = store.volumes.cluster
        self._watch = watch
        self._demand = SpaceDemand()
        self._valid_until = -inf

    def forget(self) -> None:
        """Note that the checked fetch is complete."""
        self._valid_until = -inf

    async def shortage(self, fetch: PlannedFetch) -> SpaceShortage | None:
        """Return None if the fetch fits, or if that is unknown."""
        await self._watch.wait_looked()
        ample = AMPLE * self._watch.capacity()[1]
        if (began := trio.current_time()) >= self._valid_until:
            try:
                self._demand = await self._measure(fetch, ample)
            except NotFound as e:  # Only a fetch can follow a peer that keeps moving on.
                log.info("volume %s: the size of a fetch is unknown: %s", self._store.info.name, e)
                self._demand = SpaceDemand()
            self._valid_until = began + (trio.current_time() - began) / MEASURING_SHARE
        if self._demand.added <= ample:
            return None
        async with watching(self._cluster) as current:
            await current.wait_looked()
        total, free = current.capacity()
        if not total or self._demand.added <= free:
            return None
        await request_collection(self._cluster)  # Garbage does not count as free.
        return SpaceShortage(self._demand, free)

    async def _measure(self, fetch: PlannedFetch, ample: float) -> SpaceDemand:
        """The demand, or none if it is certainly below `ample`."""
        with Scratch() as scratch:
            new = ScratchMap[bytes, tuple[int, bytes]](scratch)  # ID -> length, prefix of the file
            old = ScratchMap[bytes, int](scratch)  # ID -> length
            count = 0
            rows = self._store.differences(fetch.base, fetch.root, b"", fetch.trees)
            async for key, ours, theirs in rows:
                if (count := count + 1) == PAGE and await _volume_size(fetch) <= ample:
                    return SpaceDemand()  # A long difference is not read twice without need.
                if key[8] != items.EXTENT:  # Byte 8 of a key is the type of its item.
                    continue
                if theirs and (chunk := chunk_of(theirs)) and await fetch.gains(key):
                    new[chunk[0]] = chunk[1], key[:-8]
                if ours and (chunk := chunk_of(ours)) and await fetch.loses(key):
                    old[chunk[0]] = chunk[1]
            for chunks in new, old:
                chunks.discard(LOST_CHUNK)
            if sum(self._weight(i) * length for i, (length, _) in new.items()) <= ample:
                return SpaceDemand()
            freed = sum(self._weight(i) * length for i, length in old.items() if i not in new)
            lacking = ScratchMap[bytes, int](scratch)
            by_file = ScratchMap[bytes, float](scratch)
            least = self._store.volumes.session.min_gc_epoch
            left = new.items()
            while batch := dict(islice(left, ASKED)):
                epochs = await self._store.chunks.renew(batch, least=least)
                for (chunk_id, (length, file)), epoch in zip(batch.items(), epochs, strict=True):
                    if epoch < least:
                        lacking[chunk_id] = length
                        by_file[file] = (by_file.get(file) or 0) + self._weight(chunk_id) * length
            added = sum(size for _, size in by_file.items())
            largest = max((size for _, size in by_file.items()), default=0)
            ratio = await _stored_share(fetch.chunks, nsmallest(SAMPLE + 1, lacking.items()))
        return SpaceDemand(round(ratio * added), round(ratio * freed), round(ratio * largest))

    def _weight(self, chunk_id: bytes) -> float:
        """The space of a chunk's byte, relative to the default replication factor."""
        usual = self._cluster.get_map().copies(CHUNK)
        return (expansion_of(redundancy_of(chunk_id)) or usual) / usual


async def _volume_size(fetch: PlannedFetch) -> int:
    usage = await fetch.trees.open(fetch.checkpoint).get(items.USAGE_KEY)
    return items.decode_usage(usage)[0] if usage else 0


async def _stored_share(peer: PeerReader, sample: list[tuple[bytes, int]]) -> float:
    """The stored bytes for each plain one, from (ID, length). Raises `NotFound` if all are gone."""
    found: list[tuple[int, int]] = []  # stored and plain bytes

    async def ask(chunk_id: bytes, length: int) -> None:
        if (stored := await peer.stored_length(chunk_id)) is not None:
            found.append((stored, length))

    async with trio.open_nursery() as nursery:
        for chunk_id, length in sample:
            nursery.start_soon(ask, chunk_id, length)
    if not found:
        if sample:
            raise NotFound("no chunk of the sample can be read")
        return 1.0
    share = sum(stored for stored, _ in found) / sum(length for _, length in found)
    if len(sample) <= SAMPLE or len(found) < 2:
        return share
    # Subtract two standard errors of this ratio.
    deviation = stdev([stored - share * length for stored, length in found])
    return max(0.0, share - 2 * deviation / fmean(n for _, n in found) / sqrt(len(found)))
