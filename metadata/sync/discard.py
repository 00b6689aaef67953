"""The `discard` worker, which removes the partitions that have moved away from this node.

A KV entry is discarded only when a majority of each replica set has it (`handover.py`), because a
write at a weak level may exist nowhere else. That includes the writes that this node took while it
reached no replica (`kv/coordinator.py`). A blob is discarded only after a transition is complete,
and when every current replica has it durably. It is sent to those that lack it.

- The removal of a KV entry carries its map epoch, and is refused if the partition's replicas have
  changed since. The removal of blobs checks the map under the write lock.
- If the node regains a partition, leftover rows become hints (`kv/regained.py`) or are validated
  (`rejoin.py`). The node then writes as a new actor (`kv/actors.py`), so forgotten dots are
  harmless. Digests change in the same batch.
- The copies of a stand-in go in the same way, after `handoff.py` has removed their hints.
- A waiting partition stops waiting once it is empty.
- A node that is marked out keeps its blobs, because it will probably return soon.
- `maps/journalmoves.py` handles journals.

A partition is *foreign* if this node is not one of its replicas. *Registers* are KV entries. A
*stand-in* stores blobs for a replica that is down.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial

from dfs.base.hashing import PARTITIONS
from dfs.base.throttle import BandwidthLimit
from dfs.cluster.keyspaces import KeyspaceCatalog
from dfs.cluster.map import METADATA, ClusterMap
from dfs.daemon.workers import Worker
from dfs.env import Env, Priority
from dfs.errors import Corrupt, DfsError
from dfs.metadata.digests import BLOBS, REGISTERS, TABLES, rows_of
from dfs.metadata.kv.keyspaces import ledger
from dfs.metadata.sync import doubtful
from dfs.metadata.sync.antientropy import members
from dfs.metadata.sync.handover import Handover
from dfs.metadata.sync.steps import Steps, WriteLocal
from dfs.metadata.sync.synchronise import ATTEMPTS, Synchroniser
from dfs.rpc import calls
from dfs.wire.message_format import WireTuple
from dfs.wire.method import Method
from dfs.wire.methods import blob_rpc

INTERVAL = 600.0
RETRY_INTERVAL = 10.0  # seconds, while KV entries wait for their handover
FIRST = 60.0  # seconds after the start
ROWS = 256  # looked at in one step
REPLY_TIMEOUT = 10.0  # seconds; the replica reads each blob to verify it
PUSH_BYTES = 4 << 20  # of blobs in one request
RATE = 32 << 20  # bytes a second, of rows looked at


class Discard(Worker):
    """Removes the rows of partitions of which this node is not a replica."""

    name = "discard"

    def __init__(
        self,
        env: Env,
        sync: Synchroniser,
        catalog: Callable[[], KeyspaceCatalog] = KeyspaceCatalog,
        *,
        interval: float = INTERVAL,
        first: float = FIRST,
    ) -> None:
        super().__init__(env, interval, first=first)
        self.sync = sync
        self._catalog = catalog
        self._usual = interval  # `_interval` is shorter while KV entries wait for their handover.
        self._hurried: set[int] = set()
        self.bandwidth = BandwidthLimit(RATE)
        self.registers = 0  # removed since the start
        self.blobs = 0
        self.pushed = 0  # blobs that a replica lacked

    def map_changed(self, _old: ClusterMap, new: ClusterMap) -> None:
        """Wake the worker, because a transition may have ended."""
        if self.rule_complete(new) or self._has_entries():
            self.wake()

    def expect_entries(self) -> None:
        """Note that this node has taken a write which it must hand over."""
        if self._interval > RETRY_INTERVAL:
            self._interval = RETRY_INTERVAL
            self.wake()

    def hurry(self, partitions: Sequence[int]) -> None:
        """Hand over the KV entries of these partitions next, because requests wait for them."""
        cluster = self.sync.get_map()
        if foreign := [p for p in partitions if self.foreign_now(cluster, p)]:
            self._hurried.update(foreign)
            self.wake()

    def returned(self, _node: int) -> None:
        """Wake the worker if it has KV entries, because the node may be their replica."""
        if self._has_entries():
            self.wake()

    def keeps_copies(self) -> bool:
        """Whether this node has KV entries outside its partitions, in any form."""
        sync = self.sync
        is_doubtful = bool(sync.store.scan(doubtful.PREFIX, b"", 1, skip_lost=True))
        return bool(sync.hints.waiting()) or is_doubtful or self._has_entries()

    def _has_entries(self) -> bool:
        """Whether this node has KV entries in a partition of which it is not a replica."""
        cluster = self.sync.get_map()
        digests = self.sync.digests
        stored = (p for p in range(PARTITIONS) if digests.total(REGISTERS, p))
        return any(self.foreign_now(cluster, p) for p in stored)

    def rule_complete(self, cluster: ClusterMap) -> bool:
        """No blob is discarded during a transition, while old replicas still serve and push."""
        return cluster.phase(METADATA) == 0

    def rule_everywhere(self, held: Sequence[bool]) -> bool:
        """A blob is discarded only when all current replicas have it."""
        return all(held)

    def foreign_now(self, cluster: ClusterMap, partition: int) -> bool:
        """Whether this node is in neither the old nor the new replica set of a partition."""
        return self.sync.me not in members(cluster, partition)

    def foreign(self, cluster: ClusterMap) -> Iterator[tuple[int, int]]:
        """Return the (table, partition) pairs that this node stores but is not a replica of."""
        digests = self.sync.digests
        out = self.sync.me in cluster.out(METADATA)
        for table in TABLES:
            if out and table == BLOBS:
                continue
            for partition in range(PARTITIONS):
                if digests.total(table, partition) and self.foreign_now(cluster, partition):
                    yield table, partition

    async def run_once(self) -> int:
        """Discard the rows that are safe to remove, and return their number."""
        sync = self.sync
        cluster = sync.get_map()
        if not all(sync.digests.built(table) for table in TABLES):
            self.progress = "waiting for the digests of this node"
            return 0
        is_complete = self.rule_complete(cluster)
        todo = [where for where in self.foreign(cluster) if is_complete or where[0] == REGISTERS]
        handover = sync.handover(partial(ledger.is_counter, self._catalog))
        problems: list[str] = []
        removed = 0
        for i, (table, partition) in enumerate(todo):
            self.fraction = i / len(todo)
            if sync.get_map().epoch != cluster.epoch:
                break  # the next run uses the new map, and starts at once if the map is stable
            try:
                while self._hurried:
                    if self.foreign_now(cluster, hurried := self._hurried.pop()):
                        removed += await self._registers(cluster, hurried, handover)
                if table == REGISTERS:
                    removed += await self._registers(cluster, partition, handover)
                else:
                    removed += await self._blobs(cluster, partition)
            except Corrupt as e:  # The worker `storage-repair` must repair the rows first.
                problems.append(f"partition {partition}: {e}")
            except DfsError as e:
                problems.append(f"partition {partition} keeps its rows for now: {e}")
        self.fraction = None
        remaining = [table for table, _ in self.foreign(sync.get_map())]
        self._interval = min(RETRY_INTERVAL, self._usual) if REGISTERS in remaining else self._usual
        self.progress = (
            f"{self.registers} KV entries and {self.blobs} blobs discarded, {self.pushed} blobs"
            f" handed over, {len(remaining)} partitions remaining"
        )
        if not is_complete:
            self.progress += "; replicas are moving, and keep their rows until they have moved"
        if REGISTERS in remaining and handover.obstacle:
            self.progress += f"; {handover.obstacle}"
        if problems:
            self.last_error = "; ".join(problems[:3])
        return removed

    # ---------------------------------------------------------------------------------- registers

    async def _registers(self, cluster: ClusterMap, partition: int, handover: Handover) -> int:
        sync = self.sync
        if not any(map(handover.reaches, members(cluster, partition))):
            return 0
        removed = await sync.run(handover.empty(cluster, partition), self._rest, attempts=ATTEMPTS)
        self.registers += removed
        is_empty = not sync.digests.total(REGISTERS, partition)
        if is_empty and sync.pull_first.waiting(partition) and sync.get_map() is cluster:
            await sync.run(self._stop_waiting(partition))
        return removed

    def _stop_waiting(self, partition: int) -> Steps[None]:
        yield WriteLocal(self.sync.pull_first.finish([partition]))

    async def _rest(self, size: int, backlog: int) -> None:
        self.did(0, size)
        await self.rest(size=size, backlog=backlog)

    # -------------------------------------------------------------------------------------- blobs

    async def _blobs(self, cluster: ClusterMap, partition: int) -> int:
        """Discard a partition's blobs; raises `DfsError` if a replica does not answer."""
        sync = self.sync
        removed = 0
        after = b""
        more = True
        while more:
            rows, more = rows_of(sync.store, BLOBS, partition, after, ROWS)
            if not rows:
                break
            after = rows[-1][0]
            # A row's key is one byte for the table, and then the blob's hash. A blob with a hint is
            # left to `handoff.py`.
            names = [row[1:] for row, _ in rows if row[1:] not in sync.blobs.hints]
            held = await self._ensure(cluster, partition, names) if names else []
            safe = [name for name, has in zip(names, held, strict=True) if has]
            done = await sync.blobs.discard(safe, lambda: sync.get_map().epoch == cluster.epoch)
            removed += done
            self.blobs += done
            await self._rest(sum(len(data) for _, data in rows), 0)
            if sync.get_map().epoch != cluster.epoch:
                break
        return removed

    async def _ensure(
        self, cluster: ClusterMap, partition: int, names: Sequence[bytes]
    ) -> list[bool]:
        """Send the blobs to the replicas that lack them; return which ones all replicas have."""
        answers: list[Sequence[bool]] = []
        for replica in cluster.replicas(METADATA, partition):
            held = list(await self._ask(cluster, replica, names))
            lacking = [i for i, has in enumerate(held) if not has]
            if lacking:
                await self._give(cluster, replica, [names[i] for i in lacking])
                again = await self._ask(cluster, replica, [names[i] for i in lacking])
                for i, has in zip(lacking, again, strict=True):
                    held[i] = has
            answers.append(held)
        return [self.rule_everywhere(each) for each in zip(*answers, strict=True)]

    async def _ask(
        self, cluster: ClusterMap, replica: int, names: Sequence[bytes]
    ) -> Sequence[bool]:
        """Return for each blob whether the replica has it."""
        request = blob_rpc.BlobsRequest(hashes=tuple(names))
        reply = await self._call(cluster, replica, blob_rpc.HAS, request, ())
        return reply.present

    async def _give(self, cluster: ClusterMap, replica: int, names: Sequence[bytes]) -> None:
        group: list[tuple[bytes, bytes]] = []
        size = 0
        for name in names:
            data = self.sync.blobs.get(name)
            if data is None:
                continue  # our copy is corrupt; it stays until all replicas have a good one
            if group and size + len(data) > PUSH_BYTES:
                await self._put(cluster, replica, group)
                group = []
                size = 0
            group.append((name, data))
            size += len(data)
        if group:
            await self._put(cluster, replica, group)

    async def _put(
        self, cluster: ClusterMap, replica: int, group: Sequence[tuple[bytes, bytes]]
    ) -> None:
        request = blob_rpc.BlobPutRequest(blobs=tuple((name, len(data)) for name, data in group))
        await self._call(cluster, replica, blob_rpc.PUT, request, [data for _, data in group])
        self.pushed += len(group)

    async def _call[RequestT: WireTuple, ReplyT: WireTuple](
        self,
        cluster: ClusterMap,
        replica: int,
        method: Method[RequestT, ReplyT],
        request: RequestT,
        data: Sequence[bytes],
    ) -> ReplyT:
        reply, _ = await calls.call(
            self._env.rpc,
            cluster.address(METADATA, replica),
            method,
            request,
            data,
            timeout=REPLY_TIMEOUT,
            priority=Priority.BACKGROUND,
            epoch=cluster.epoch,
        )
        return reply
