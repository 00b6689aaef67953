"""The worker that counts the rows of keyspaces, and removes expired values and dropped keyspaces.

Each replica sweeps its own rows, even when cut off. Removing an expired value is a valid merge
(`datatypes.py`), and leaves an ordinary tombstone. The rows of a dropped keyspace need none,
because its ID is never used again.

The *ledger* (`ledger.py`) keeps the size of each keyspace in memory. A sweep takes a snapshot of
the store and a copy of the ledger's numbers at the same moment, between two batches of the writer.
It then adds only their difference to the ledger, so that writes during the sweep stay counted.

The expired values of strict keyspaces are removed separately, about every 5 minutes.
"""

import math
from collections import Counter
from collections.abc import Iterator

from dfs.base.hashing import PARTITIONS, digest
from dfs.cluster.keyspaces import KeyspaceCatalog
from dfs.daemon.workers import FAILED, Worker
from dfs.env import Env
from dfs.errors import DfsError
from dfs.metadata.digests import Op
from dfs.metadata.kv import versions
from dfs.metadata.kv.keyspaces import datatypes
from dfs.metadata.kv.keyspaces.keeper import KeyspaceKeeper
from dfs.metadata.kv.keyspaces.ledger import ID, SPACE, RowUsage
from dfs.metadata.kv.replica import PREFIX, RAW, SETTLE, Request
from dfs.metadata.kv.writer import KvWriter
from dfs.metadata.store.engine import Store
from dfs.metadata.store.snapshot import StoreSnapshot

POLL_INTERVAL = 1.0  # seconds between checks whether a sweep is due
MIN_PAUSE = 30.0  # seconds between two sweeps for expired values
HURRIED_PAUSE = 2.0  # the same while a keyspace with a quota is half full
PAUSE_FACTOR = 10  # the same, as a multiple of the last sweep's duration
RECOUNT_INTERVAL = 86400.0  # seconds; storage repair can remove rows behind the ledger's back
PAGE, PAGE_BYTES = 500, 4 << 20
_EMPTY_PER_STEP = 128  # partitions without rows that are read between two rests


def _occupied(snapshot: StoreSnapshot) -> Iterator[int]:
    """The partitions that may have rows of keyspaces. One seek skips any number of empty ones."""
    partition = 0
    while rows := snapshot.scan(PREFIX, PREFIX + partition.to_bytes(2), 1, skip_lost=True):
        yield (partition := int.from_bytes(rows[0][0][1:3]))  # from the first row's key
        partition += 1


class KeyspaceSweep(Worker):
    """Reads all local rows of keyspaces, but only when there is something to do."""

    name = "keyspaces"

    def __init__(self, env: Env, store: Store, writer: KvWriter, keeper: KeyspaceKeeper) -> None:
        super().__init__(env, POLL_INTERVAL, first=0.0)
        self._store = store
        self._writer = writer
        self._keeper = keeper
        self._ledger = keeper.ledger
        self._ended, self._took = -math.inf, 0.0  # of the last sweep
        self._queue: list[Request] = []
        self._now = 0  # the time by which values expire; 0 while it is not known
        keeper.before_change(self._end_dormancy)

    def is_dormant(self) -> bool:
        """Whether the cluster has never had a keyspace."""
        catalog = self._ledger.catalog
        return not catalog and not catalog.dropped

    def _end_dormancy(self, new: KeyspaceCatalog) -> None:
        if self.is_dormant() and (new or new.dropped):
            self.wake()

    def postponed(self) -> float:
        """See `Worker.postponed`."""
        ledger = self._ledger
        now = self._env.clock.monotonic()
        catalog = ledger.catalog
        if self.is_dormant():
            return math.inf
        if self.state == FAILED and now < self._paused_until(MIN_PAUSE):
            return self._paused_until(MIN_PAUSE) - now
        if not ledger.counted or any(map(ledger.has_rows, catalog.discarded)):
            return 0.0
        due = self._ended + RECOUNT_INTERVAL
        if ledger.partitions != self._keeper.own_partitions():  # Other rows are foreign now.
            due = now
        if self._keeper.knows_time():
            due = min(due, now + (ledger.next_expiry - self._keeper.time.now()) / 1e6)
        pause = HURRIED_PAUSE if due <= now and self._is_room_scarce() else MIN_PAUSE
        return max(0.0, max(due, self._paused_until(pause)) - now)

    def _paused_until(self, pause: float) -> float:
        return self._ended + max(pause, PAUSE_FACTOR * self._took)

    def _is_room_scarce(self) -> bool:
        """Whether writes may soon need the room that expired values take until they are swept."""
        limited = (keyspace for keyspace in self._ledger.catalog.by_id.values() if keyspace.quota)
        return any(2 * (self._keeper.usage(k.id) or RowUsage()).size >= k.quota for k in limited)

    async def run_once(self) -> int:
        """Sweep all partitions, and return the number of rows that have changed."""
        ledger = self._ledger
        clock = self._env.clock
        began = clock.monotonic()
        expiry = ledger.next_expiry
        partitions = ledger.partitions
        taken: list[tuple[StoreSnapshot, dict[bytes, RowUsage]]] = []

        def between_batches() -> list[Op]:
            ledger.partitions = self._keeper.own_partitions()
            taken.append((self._store.snapshot(), dict(ledger.usage)))
            return []

        # `_inspect` and concurrent writes lower this again.
        ledger.next_expiry = datatypes.NEVER
        try:
            await self._submit([(RAW, between_batches)])
            with taken[0][0] as snapshot:
                return await self._sweep(snapshot, taken[0][1])
        except DfsError:
            ledger.next_expiry = min(ledger.next_expiry, expiry)
            ledger.partitions = partitions  # so that the count is repeated
            raise
        finally:
            self._ended = clock.monotonic()
            self._took = self._ended - began

    async def _sweep(self, snapshot: StoreSnapshot, believed: dict[bytes, RowUsage]) -> int:
        """Sweep a snapshot. `believed` is the ledger's usage at the time of the snapshot."""
        sizes = Counter[bytes]()
        counts = Counter[bytes]()
        changed = 0
        entries = 0
        since_rest = 0  # work in units of one small row; large rows and seeks count more
        self._queue = []
        await self._flush()
        for partition in _occupied(snapshot):
            self.fraction = partition / PARTITIONS
            prefix = PREFIX + partition.to_bytes(2) + bytes((SPACE,))
            after = b""
            since_rest += PAGE // _EMPTY_PER_STEP
            while rows := snapshot.scan(prefix, after, PAGE, skip_lost=True, max_bytes=PAGE_BYTES):
                after = rows[-1][0]
                for row, data in rows:
                    for account in self._ledger.accounts_of(row, data):
                        sizes[account] += len(row) + len(data)
                        counts[account] += 1
                    entries += 1
                    self._inspect(row, data)
                    since_rest += 1 + len(data) * PAGE // PAGE_BYTES
                if since_rest >= PAGE:
                    changed = changed + await self._flush()
                    since_rest = 0
            if since_rest >= PAGE:
                changed = changed + await self._flush()
                since_rest = 0
        changed += await self._flush()
        for key in believed.keys() | counts.keys():
            size, number = believed.get(key, RowUsage())
            self._ledger.add(key, sizes[key] - size, counts[key] - number)
        self._ledger.counted = True
        self._keeper.recounted()
        self.progress = f"{entries} entries, of which {changed} had expired or were dropped"
        return changed

    def _inspect(self, row: bytes, data: bytes) -> None:
        """Queue the change that a row needs. It is skipped if a write changes the row first."""
        ledger = self._ledger
        if ledger.discards(row):
            self._queue.append((SETTLE, row, digest(data), b""))  # b"" removes the row.
        elif (keyspace := ledger.catalog.by_id.get(row[ID])) is not None:
            stored = register = versions.decode(data)
            if self._now:
                register = datatypes.settle(keyspace.type, stored, self._now)
            if register != stored:
                self._queue.append((SETTLE, row, digest(data), versions.encode(register)))
            ledger.expect_expiry(register)

    async def _flush(self) -> int:
        """Apply the queued changes, rest, and update `_now`. Return how many rows have changed."""
        queue = self._queue
        self._queue = []
        changed = await self._submit(queue) if queue else 0
        await self.rest()
        self._now = self._keeper.time.now() if self._keeper.knows_time() else 0
        return changed

    async def _submit(self, requests: list[Request]) -> int:
        replies = await self._writer.write(requests)
        for reply in replies:
            if isinstance(reply, DfsError):
                raise reply
        return sum(reply is True for reply in replies)
