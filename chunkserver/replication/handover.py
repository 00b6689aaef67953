"""The hand-over worker, which moves chunks that belong elsewhere to their replicas.

Such *foreign* chunks exist when this server stood in for a replica that was down, when partitions
have moved away, or when it is draining. The worker drops a chunk only if *every* replica in the
newest map holds it durably, the replicas have not changed since, and the local copy was not put or
touched meanwhile (that writer counts it towards a quorum). An unresponsive or full replica is
skipped for the rest of the pass, so that it does not delay the other chunks.

During a transition the new replicas pull (`catchup.py`), and the old ones wait for it to end. One
request per thousand chunks then usually shows that nothing is left to push. A server that is too
full to accept moved chunks does not wait, because it may need the space for its new partitions.

The worker handles chunks in *groups* of one partition and one redundancy class (`dfs.base.ids`),
because such chunks have the same replicas. The argument `queue` is the number of chunks that are
still to be handed over, from which the throttle estimates the backlog.
"""

from collections.abc import Awaitable, Callable, Iterator

import trio

from dfs.base.ids import Redundancy, redundancy_of, scheme_in
from dfs.chunkserver.replication.peers import ChunkPeers
from dfs.chunkserver.replication.transfers import RepairRate, TransferWorker, for_each
from dfs.chunkserver.store.index import ChunkEntry
from dfs.chunkserver.store.segments import SegmentStore
from dfs.cluster.map import CHUNK
from dfs.env import Env
from dfs.errors import Corrupt, DeadlineExceeded, DfsError, DiskFull, NotFound, Unreachable
from dfs.wire.methods import chunk_rpc
from dfs.wire.methods.chunk_rpc import ChunkPutRequest, ChunkTouchRequest

BATCH = 1000  # chunks per `chunk.touch` request
SPACE_MARGIN = 32 << 20  # bytes
# After one of these errors, a replica is skipped for the rest of the pass.
REPLICA_UNAVAILABLE = (DeadlineExceeded, DiskFull, Unreachable)


class HandOver(TransferWorker):
    """The worker that pushes foreign chunks away. One pass covers all of them."""

    name = "hand-over"

    def __init__(
        self,
        env: Env,
        store: SegmentStore,
        peers: ChunkPeers,
        verify: Callable[[bytes], Awaitable[object]],
        rate: RepairRate,
        *,
        interval: float = 180.0,
        first: float = 3.0,
    ) -> None:
        """Move chunks from `store` to `peers`.

        `verify(chunk_id)` checks the local copy, and queues a corrupt one for repair.
        """
        super().__init__(env, rate, interval, first=first)
        self._store = store
        self._peers = peers
        self._verify = verify
        self.pushed = self.handed_over = 0
        self._unavailable: set[int] = set()  # replicas that are skipped in this pass
        self._needs_space = False

    def foreign(self) -> int:
        """Count the chunks here that belong elsewhere, including those still being pulled.

        The count is 0 while this server is marked out. The other servers then catch up by
        themselves, and chunks that stay here need not be copied back when the server returns.
        """
        if self._peers.number in self._peers.map().out(CHUNK):
            return 0
        return sum(count for _, _, count in self._foreign_groups())

    def _foreign_groups(self) -> Iterator[tuple[int, Redundancy, int]]:
        """Yield (partition, redundancy class, number of chunks) for all that belongs elsewhere."""
        index = self._store.index
        for redundancy in index.classes():
            mine = self._peers.own_partitions(redundancy)
            for partition in index.partitions(redundancy):
                if not mine[partition]:
                    yield partition, redundancy, index.count(partition, redundancy)

    def foreign_fragments(self) -> int:
        """Count the fragments whose home is another server, also while this one is marked out."""
        if not self._peers.map().schemes:
            return 0
        return sum(n for _, redundancy, n in self._foreign_groups() if scheme_in(redundancy))

    def foreign_single_copies(self) -> int:
        """Count the chunks with replication factor 1 that are in partitions of other servers.

        No transition would save these chunks if this server were removed now.
        """
        index = self._store.index
        # Class 0 stands for the cluster's default replication factor.
        single_copy_classes = {1} if self._peers.map().copies(CHUNK) > 1 else {0, 1}
        mine = self._peers.own_partitions()
        return sum(
            index.count(p, redundancy)
            for redundancy in single_copy_classes.intersection(index.classes())
            for p in index.partitions(redundancy)
            if not mine[p]
        )

    async def run_once(self) -> int:
        """Push foreign chunks where they are missing, drop them, and return how many."""
        before = self.handed_over
        problems: list[str] = []
        left = self.foreign()
        index = self._store.index
        self._unavailable.clear()
        moving = bool(self._peers.map().phase(CHUNK))
        # The margin covers a chunk that was refused because it would have reached the level.
        self._needs_space = moving and self._store.disk_watch.move_room() < SPACE_MARGIN

        async def hand_over_group(group: tuple[int, int]) -> None:
            nonlocal left
            partition, redundancy = group
            replicas = self._peers.replicas(partition, redundancy)
            if not self._unavailable.isdisjoint(replicas):
                return
            after = b""
            # A new map can make this server a replica again between two pages.
            while self._is_due(*group) and (page := index.page(partition, after, BATCH)):
                after = page[-1][0]
                part = [(i, entry) for i, entry in page if redundancy_of(i) == redundancy]
                if not part:
                    await trio.lowlevel.checkpoint()
                    continue
                self.progress = f"{left} chunks to hand over"
                try:
                    await self._hand_over(partition, redundancy, part, left)
                except DfsError as e:
                    problems.append(f"partition {partition}: {e}")
                    break
                left -= len(part)

        if left:
            groups = sorted((p, redundancy) for p, redundancy, _ in self._foreign_groups())
            await for_each([group for group in groups if self._is_due(*group)], hand_over_group)
        if problems or self.last_error:
            self.last_error = "; ".join(problems[:3])
        left = self.foreign()
        self.progress = f"{self.handed_over} chunks handed over in total, {left} remaining"
        self._interval = 30.0 if left and not problems else 180.0
        if left and (self._needs_space or self._peers.number in self._peers.map().interim_servers):
            self._interval = 5.0  # the transition may be waiting for this worker
        return self.handed_over - before

    def is_done(self) -> bool:
        """Whether the only foreign chunks are those that their new replicas pull from here."""
        peers = self._peers
        return peers.number in peers.map().out(CHUNK) or all(
            peers.number in peers.old_replicas(partition, redundancy)
            for partition, redundancy, _ in self._foreign_groups()
        )

    def _is_due(self, partition: int, redundancy: Redundancy) -> bool:
        """Whether there are such chunks here, and this server should give them away now."""
        peers = self._peers
        return (
            self._store.index.count(partition, redundancy) > 0
            and peers.number not in peers.replicas(partition, redundancy)
            and not self._leave_to_others(peers.old_replicas(partition, redundancy))
        )

    def _leave_to_others(self, old_replicas: tuple[int, ...]) -> bool:
        """Whether the new replicas are still pulling the partition from this server."""
        return self._peers.number in old_replicas and not self._needs_space

    async def _hand_over(
        self,
        partition: int,
        redundancy: Redundancy,
        entries: list[tuple[bytes, ChunkEntry]],
        queue: int,
    ) -> None:
        """Make the chunks durable on every replica, then drop them here."""
        replicas = self._peers.replicas(partition, redundancy)
        if not replicas:  # nothing would be pushed, and everything dropped
            raise NotFound(f"the map has no servers for erasure coding {scheme_in(redundancy)}")
        asked = dict(entries)
        for replica in replicas:
            try:
                skipped = await self._push(replica, [*asked.items()], queue)
            except REPLICA_UNAVAILABLE:
                self._unavailable.add(replica)
                raise
            for chunk_id in skipped:
                del asked[chunk_id]

        def theirs(chunk_id: bytes, now: ChunkEntry | None) -> bool:
            """If the map has changed meanwhile, the wrong servers were asked."""
            same = self._peers.replicas(partition, redundancy) == replicas
            return same and self.unchanged(asked[chunk_id], now)

        done = await self._store.drop(asked, theirs)
        self.handed_over += len(done)
        self.did(len(done))

    def unchanged(self, before: ChunkEntry, now: ChunkEntry | None) -> bool:
        """Whether the local copy was neither put nor touched since the replicas were asked."""
        return now is not None and now.stamp == before.stamp

    async def _push(
        self, replica: int, entries: list[tuple[bytes, ChunkEntry]], queue: int
    ) -> list[bytes]:
        """Make the chunks durable on one replica, unless it knows that they have moved again.

        Return the chunks that were skipped because the local copy is corrupt or missing.
        """
        left: list[bytes] = []
        epoch = self._peers.map().epoch
        # A touch reports which chunks exist, makes them durable and passes the stamps on.
        ids = tuple(i for i, _ in entries)
        stamps = tuple(e.stamp for _, e in entries)
        touch = ChunkTouchRequest(chunk_ids=ids, stamp=0, stamps=stamps)
        touched, _ = await self._peers.call(replica, chunk_rpc.TOUCH, touch, epoch=epoch)

        async def push(chunk: tuple[bytes, ChunkEntry]) -> None:
            chunk_id, entry = chunk
            async with self.transfer(entry.stored, queue * entry.stored):
                if replica in self._unavailable:
                    raise Unreachable(
                        f"{self._peers.map().name_of(replica)} has just failed a request"
                    )
                try:
                    _, buffers = await self._store.read(chunk_id)
                    put = ChunkPutRequest(chunk_id, durable=True, stamp=entry.stamp, copy=True)
                    await self._peers.call(replica, chunk_rpc.PUT, put, buffers, epoch=epoch)
                except REPLICA_UNAVAILABLE:
                    self._unavailable.add(replica)
                    raise
                except (Corrupt, NotFound) as e:
                    self.last_error = str(e)
                    left.append(chunk_id)
                    await self._verify(chunk_id)  # it may have been damaged only in transit
                else:
                    self.pushed += 1
                    self.did(0, entry.stored)

        await for_each(
            [e for e, there in zip(entries, touched.renewed, strict=True) if not there], push
        )
        return left
