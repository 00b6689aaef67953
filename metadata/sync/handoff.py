"""The `handoff` worker, which writes the blobs that this node holds with a hint to their replicas.

A handoff is an ordinary write without stand-ins. It therefore follows the map, and it protects the
blob from the garbage collector even on replicas that have an older copy. Only the hint is removed
here; `discard` removes the copy of a stand-in once all replicas have the blob.
"""

from collections import defaultdict
from collections.abc import Callable
from math import inf

from dfs.base.formatting import count
from dfs.base.throttle import BandwidthLimit, Tranquility
from dfs.cluster.map import METADATA, Row
from dfs.cluster.stand_ins import replicas_suffice
from dfs.daemon.workers import Worker
from dfs.env import Env
from dfs.errors import DfsError
from dfs.metadata.blob_hints import BlobHint
from dfs.metadata.sync.synchronise import Synchroniser
from dfs.rpc.blobs import BlobClient

INTERVAL = 5.0  # seconds between attempts while there are hints
BATCH_BYTES = 512 << 10  # of blobs in one write; commits queue behind its sync
RATE = 32 << 20  # bytes per second


class BlobHandoff(Worker):
    """Hands hinted blobs over as soon as a write quorum of their replicas is up."""

    name = "handoff"

    def __init__(self, env: Env, sync: Synchroniser, finished: Callable[[], None]) -> None:
        """`finished` is called when the last hint has been removed."""
        super().__init__(env, INTERVAL)
        self._sync = sync
        self._client = BlobClient(env.rpc, sync.get_map, env.clock)
        self._finished = finished
        self._waiting = 0  # hints that the last round left
        self.tranquility = Tranquility(0)  # Membership changes wait for this work.
        self.bandwidth = BandwidthLimit(RATE)
        self.progress = "0 tree nodes to hand over"

    def postponed(self) -> float:
        """No round is due while there are no hints."""
        return 0.0 if self._sync.blobs.hints or self._waiting else inf

    async def run_once(self) -> int:
        """Hand over what the replicas can accept now, and return the number of blobs."""
        sync = self._sync
        cluster = self._sync.get_map()
        up = {x.number for x in cluster.nodes if x.metadata_addr and sync.alive(x.number)}
        groups: dict[tuple[Row, ...], list[int]] = defaultdict(list)
        awaited: set[int] = set()
        for partition in sync.blobs.hints.partitions():
            sets = tuple(tuple(sorted(row)) for row in cluster.write_sets(METADATA, partition))
            if replicas_suffice(cluster, partition, up):
                groups[sets].append(partition)
            else:
                awaited.update(node for row in sets for node in row if node not in up)
        done = 0
        for partitions in groups.values():  # A replica that refuses delays only its own blobs.
            try:
                done += await self._hand_over(sync.blobs.hints.of(partitions))
            except DfsError as e:
                self.last_error = str(e)
                await self.rest()
        self._waiting = len(sync.blobs.hints)
        self.progress = f"{count(self._waiting, 'tree node')} to hand over"
        if awaited:
            self.progress += f", waiting for {', '.join(map(cluster.name_of, sorted(awaited)))}"
        if done and not self._waiting:
            self.last_error = ""
            self._finished()
        return done

    async def _hand_over(self, hints: list[BlobHint]) -> int:
        local = self._sync.blobs
        total = len(hints)
        while hints:
            batch = []
            blobs = []
            size = 0
            while hints and size < BATCH_BYTES:
                batch.append(hints.pop())
                # A corrupt copy cannot be handed over. The other holders have their own hints.
                if (blob := local.get(batch[-1].name)) is not None:
                    blobs.append(blob)
                    size += len(blob)
            await self._client.put_many(blobs, sloppy=False)
            await local.release(batch)
            self.did(len(batch), size)
            await self.rest(size=size)
        return total
