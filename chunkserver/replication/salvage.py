"""Combines the corrupt copies of a chunk of which no server has a good one, and preserves the rest.

Only a server with a quarantined copy does this. If the result is a good copy, the others fetch it
as usual. Otherwise the server *shares* the result with each assigned server that lacks one of its
intact parts. A server that is not assigned itself gives its copy up once all assigned servers have
confirmed the result, under a map that has not changed since. Two servers therefore never give up
their copies for each other's.
"""

import logging
from collections.abc import Iterable
from typing import NamedTuple

from dfs.base.ids import index_of, scheme_of, stored_ids, whole_id
from dfs.chunks import salvage
from dfs.chunks.format import verify
from dfs.chunkserver.replication.handover import REPLICA_UNAVAILABLE
from dfs.chunkserver.replication.peers import ChunkPeers
from dfs.chunkserver.replication.transfers import RepairRate
from dfs.chunkserver.store.segments import SegmentStore
from dfs.cluster.changes.lost_nodes import LOST_AFTER
from dfs.cluster.chunk_replicas import old_replicas_of, replicas_of
from dfs.env import Env
from dfs.errors import Corrupt, DfsError, NotFound
from dfs.wire.methods import chunk_rpc

log = logging.getLogger(__name__)


class MergedCopies(NamedTuple):
    """The best copy that the reachable servers yield."""

    data: bytes  # empty if they have nothing
    stamp: int
    is_intact: bool
    copies: dict[int, bytes]  # by server


class ChunkSalvager:
    """Combines and shares copies for the repair worker."""

    def __init__(self, env: Env, store: SegmentStore, peers: ChunkPeers, rate: RepairRate) -> None:
        self._env = env
        self._store = store
        self._peers = peers
        self._rate = rate
        self._saved: dict[bytes, int] = {}  # misplaced copy -> epoch in which a server adopted it
        self._refused_since: dict[bytes, float] = {}
        self.obstacles: dict[bytes, str] = {}  # why no server has adopted a misplaced copy

    def misplaced(self) -> list[bytes]:
        """Return the corrupt copies here that belong on other servers."""
        corrupt = filter(self._store.is_quarantined, [*self._store.quarantine.ids])
        return [chunk_id for chunk_id in corrupt if not self._peers.is_replica(chunk_id)]

    def unsaved(self) -> list[bytes]:
        """Return the misplaced copies that a removal of this server must wait for."""
        epoch = self._peers.map().epoch
        now = self._env.clock.monotonic()
        return [
            chunk_id
            for chunk_id in self.misplaced()
            if self._saved.get(chunk_id) != epoch
            and now < self._refused_since.get(chunk_id, now) + LOST_AFTER
        ]

    def forget(self, chunk_id: bytes) -> None:
        """Note that a chunk needs no repair any more."""
        self._saved.pop(chunk_id, None)
        self._refused_since.pop(chunk_id, None)
        self.obstacles.pop(chunk_id, None)

    async def share(self, chunk_id: bytes, merged: MergedCopies) -> bool:
        """Send a damaged result to the assigned servers. Return whether the copy here is gone."""
        peers = self._peers
        node_map = peers.map()
        replicas = replicas_of(node_map, chunk_id)
        is_misplaced = peers.number not in replicas
        torn = chunk_id in self._store.quarantine.torn
        errors: dict[int, DfsError] = {}
        for number in replicas if merged.data else ():
            if is_misplaced or (not torn and await self._improves(chunk_id, merged, number)):
                request = chunk_rpc.ChunkAdoptRequest(chunk_id, stamp=merged.stamp, torn=torn)
                self._rate.charge(len(merged.data))
                try:
                    with peers.backoff(number):
                        await peers.call(
                            number, chunk_rpc.ADOPT, request, merged.data, epoch=node_map.epoch
                        )
                except DfsError as e:
                    log.info("node %d did not adopt chunk %s: %s", number, chunk_id.hex(), e)
                    errors[number] = e
        if not is_misplaced:
            return False
        # A copy that could not be read just now may have parts that the result lacks.
        has_all = peers.number in merged.copies or not await self._has_bytes(chunk_id)
        if has_all and len(errors) < len(replicas):
            self._saved[chunk_id] = node_map.epoch
            self.obstacles.pop(chunk_id, None)
            return not errors and await self._store.give_up_corrupt(
                chunk_id, lambda: peers.map().epoch == node_map.epoch
            )
        reasons = (f"{node_map.name_of(number)}: {e}" for number, e in errors.items())
        self.obstacles[chunk_id] = "; ".join(reasons)
        # A change of members waits for a server that is down or full anyway.
        if not any(isinstance(e, REPLICA_UNAVAILABLE) for e in errors.values()):
            self._refused_since.setdefault(chunk_id, self._env.clock.monotonic())
        return False

    async def _has_bytes(self, chunk_id: bytes) -> bool:
        return self._store.has(chunk_id) or bool(
            await self._env.disk.run(self._store.quarantine.read, chunk_id)
        )

    async def _improves(self, chunk_id: bytes, merged: MergedCopies, number: int) -> bool:
        """Whether the result has an intact part that a server's copy lacks."""
        if (theirs := merged.copies.get(number)) is None:
            return True
        both = [theirs, merged.data]
        return theirs != await self._env.disk.run(salvage.merge, chunk_id, both, {})

    async def merge(self, chunk_id: bytes) -> MergedCopies:
        """Read all copies of a chunk, or of a fragment and its siblings, and merge them."""
        servers = [self._peers.number, *self._peers.others(chunk_id)]
        copies, stamp = await self._collect(chunk_id, servers)
        siblings: dict[int, bytes] = {}
        node_map = self._peers.map()
        for sibling in stored_ids(whole_id(chunk_id)) if scheme_of(chunk_id) else ():
            if sibling == chunk_id:
                continue
            homes = [*replicas_of(node_map, sibling), *old_replicas_of(node_map, sibling)]
            found, its_stamp = await self._collect(sibling, homes)
            if found:
                siblings[index_of(sibling)] = next(iter(found.values()))
                stamp = max(stamp, its_stamp)  # `rebuild.py` explains why.
        data = await self._env.disk.run(salvage.merge, chunk_id, [*copies.values()], siblings)
        try:
            await self._env.disk.run(verify, data, chunk_id)
        except Corrupt as e:
            log.debug("the copies of chunk %s cannot be combined: %s", chunk_id.hex(), e)
            return MergedCopies(data, stamp, False, copies)
        return MergedCopies(data, stamp, True, copies)

    async def _collect(
        self, chunk_id: bytes, servers: Iterable[int]
    ) -> tuple[dict[int, bytes], int]:
        """Return the unverified copies of these servers, and their newest stamp."""
        copies = {}
        newest = 0
        addressable = self._peers.addressable()
        for number in dict.fromkeys(servers):
            if number not in addressable:
                continue
            try:
                data, stamp = await self._read(number, chunk_id)
            except NotFound:
                continue
            except DfsError as e:  # The next attempt asks this server again.
                log.debug("node %d did not send its copy of %s: %s", number, chunk_id.hex(), e)
                continue
            self._rate.charge(len(data))
            copies[number] = data
            newest = max(newest, stamp)
        return copies, newest

    async def _read(self, number: int, chunk_id: bytes) -> tuple[bytes, int]:
        if number == self._peers.number:
            return await self._store.read_unverified(chunk_id)
        request = chunk_rpc.ChunkSalvageRequest(chunk_id)
        with self._peers.backoff(number):
            reply, data = await self._peers.call(number, chunk_rpc.SALVAGE, request)
        return bytes(data), reply.stamp
