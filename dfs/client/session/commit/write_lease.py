"""The changes that a session has made under write leases and that are not yet in the journal.

The holder of a write lease applies each operation to its own view, acknowledges it, and commits it
later. All its write leases share one sequence of operations, and one commit epoch.

`OwnLeases` has the leases themselves. If the leader revokes them, it fences the session, and a
suffix of the operations is stranded (`dfs.client.reintegration`).

Operations are numbered and collected in *batches*. A batch ends between two operations, so the
journal always holds a prefix of them. An operation is *volatile* until the journal or a majority of
witnesses has it. A leader that replays intents writes entries that may end within a batch.

Under subtree leases, validated commits and returns of leases come between the batches (`cut`). No
batch or intent spans such a point, because other sessions may change the same items after it.

A batch with *staged* file data (`dfs.client.data.writing.spill`) stays open until that data has
been replaced. If such a batch is full, operations wait instead of beginning the next one.
"""

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from enum import Enum, auto
from itertools import takewhile
from typing import TYPE_CHECKING

import trio

from dfs.client.session.commit.change_recorder import ChangeRecorder
from dfs.client.session.commit.pace import CommitPace
from dfs.client.session.commit.retained_chunks import READY_RETAINED, Retained
from dfs.client.session.commit.stranded import StrandedOperation
from dfs.errors import DfsError
from dfs.volume import commitsize
from dfs.volume.effects import (
    CHARGE,
    CHARGE_NUMBER,
    DELETE,
    DELETE_RANGE,
    KEY,
    OP,
    PUT,
    TYPE_BYTE,
    VALUE,
    Charge,
    Effect,
    patched,
)
from dfs.volume.grants.sharing import Sums, directory_changes
from dfs.volume.items import EXTENT, F_DATAVER, INODE, USAGE_KEY, decode_extent, inode_fields
from dfs.volume.localtxn import LocalTxn
from dfs.volume.validation import MAX_EFFECTS
from dfs.volume.view import Tally, View

if TYPE_CHECKING:
    from dfs.base.codec import Buffer
    from dfs.system.scheduling.future import ResultCallback, ResultWaiter, SyncCallback
    from dfs.wire.methods.session_rpc import CommitRequest

LEASE_SECONDS = 12.0  # The leader revokes the lease after 15 s.
LINGER = 0.05  # seconds that an operation stays volatile if no caller waits for it
# Beside other holders it stays longer, by up to this factor, so that the commits per second
# do not grow with each of them. A sync, a flush and a recall never wait for that.
MAX_SLACK = 8
BATCH_BYTES = 512 << 10  # size at which a batch is closed
# A batch that witnesses hold may wait and grow for longer. It is sent at these limits, and closed
# at 1.5 times the bytes, which leaves room for operations that arrive during `before_commit`.
WITNESSED_LINGER, READY_BYTES, READY_ITEMS = 0.5, 2 << 20, 512
MAX_ITEMS = MAX_EFFECTS // 8  # also closes it; one more operation may add thousands of items
MAX_PENDING = 8 << 20  # bytes in all batches above which operations wait
# Every batch must fit into one commit. These are the sizes from which an operation is measured
# exactly, and from which it starts a new batch.
MEASURED, LARGE = 32 << 10, 128 << 10
# Above this size, copying a file into a batch costs more than waiting for its upload.
MAX_STAGED_FILE = 512 << 10
LARGE_STAGED = MAX_STAGED_FILE + LARGE  # takes the place of `LARGE` in a batch with staged data
ACTIVITY_WINDOW = 0.25  # seconds for which committed batches count as this session's current work
PER_ITEM = 48  # estimated bytes of a range, or of an item without its value


def inodes_of(keys: Iterable[bytes]) -> set[int]:
    """The inodes that these keys change. A change of extents alone leaves the content the same."""
    return {int.from_bytes(key[:8], "big") for key in keys if key[TYPE_BYTE] != EXTENT}


def _rewritten(txn: LocalTxn) -> Iterator[bytes]:
    """The INODE keys whose `dataver` the transaction may have changed."""
    for key, value in txn.changes.items():
        if key[TYPE_BYTE] == INODE:
            before = txn.seen.get(key)
            if not (before and value) or _dataver(before) != _dataver(value):
                yield key


def _inode_states(operations: Sequence[StrandedOperation]) -> dict[int, list[bytes]]:
    """For each file whose content the operations change, its INODE items before and after them."""
    rewritten = {key for op in operations for key in _rewritten(op.txn)}
    states: dict[int, list[bytes]] = {}
    for op in operations:
        for key in rewritten.intersection(op.txn.changes):
            values = op.txn.seen.get(key), op.txn.changes[key]
            states.setdefault(int.from_bytes(key[:8]), []).extend(filter(None, values))
    return states


def _dataver(value: bytes) -> int:
    return inode_fields(value)[F_DATAVER]


class WriteLeaseKind(Enum):
    """The kind of write lease that a session holds, even if that lease has stopped or expired."""

    NONE = auto()  # The session may still have read leases.
    VOLUME = auto()  # The lease on `/`, under which no other session commits.
    SUBTREES = auto()  # Write leases or shared leases below `/`. Other sessions commit meanwhile.


class LeaseBatch:
    """Consecutive operations that go into one journal entry, as the final values of their keys."""

    __slots__ = (
        "charges", "effects", "keys", "last_op", "number", "oldest", "ranges", "ready",
        "repeated_until", "request", "retained", "retained_bytes", "seq", "since", "size", "sums",
        "tallies", "upload_seconds", "waiters", "witnessed",
    )  # fmt: skip

    def __init__(self, number: int, since: float, seq: int = 0) -> None:
        """Start an empty batch at the monotonic time `since`, after journal entry `seq`."""
        self.number = number
        self.last_op = 0  # also the number of its commit request
        self.since = since
        self.seq = seq
        self.keys: dict[bytes, object] = {}
        self.ranges: list[tuple[bytes, bytes]] = []  # deleted key ranges
        self.charges: list[Charge] = []  # under subtree leases, instead of the item USAGE
        self.sums: dict[bytes, list[Charge]] = {}  # instead of the INODE of a shared directory
        self.tallies: list[Tally] = []
        self.repeated_until = number  # the last batch that shares an intent with this one
        self.effects: tuple[Effect, ...] = ()  # set by `close`
        self.size = 0
        self.retained: dict[bytes, Sequence[Buffer]] = {}  # see `retained_chunks`
        self.retained_bytes = 0
        self.upload_seconds = 0.0  # that its staged data has taken
        self.witnessed = False  # some of its operations were sent in an intent
        self.ready = False  # it is large enough to be sent without further delay
        self.oldest = 0  # the lowest GC epoch of the chunks that it references, or 0
        self.waiters: list[ResultWaiter[bool] | ResultCallback[bool]] = []  # until it is journaled
        self.request: CommitRequest  # once it is sent

    @property
    def is_full(self) -> bool:
        """Whether it has reached the limits of a batch that waits for a spill or for uploads."""
        count = len(self.keys) + len(self.ranges)
        return self.size >= READY_BYTES * 3 // 2 or count >= MAX_ITEMS

    def close(self, view: View) -> None:
        """Capture the current values of its keys; later operations go into another batch."""
        effects: list[Effect] = [(DELETE_RANGE, start, end) for start, end in self.ranges]
        value_of = view.changed
        for key in self.keys:
            value = value_of(key)
            effects.append((DELETE, key) if value is None else (PUT, key, value))
        effects += [(CHARGE, key, tuple(sums)) for key, sums in self.sums.items()]
        if self.charges:
            effects.append((CHARGE, USAGE_KEY, tuple(self.charges)))
        self.effects = tuple(effects)

    def chunks(self, view: View) -> dict[bytes, int]:
        """The IDs and lengths of the chunks that the batch references."""
        values: Iterable[tuple[bytes, bytes | None]]
        if self.effects:
            values = ((effect[KEY], effect[VALUE]) for effect in self.effects if effect[OP] == PUT)
        else:  # The batch is still open.
            values = ((key, view.changed(key)) for key in self.keys)
        lengths = {}
        for key, value in values:
            if key[TYPE_BYTE] != EXTENT or value is None:
                continue
            extent = decode_extent(value)
            if extent[1] == 1:  # It is in a chunk.
                _, _, chunk_id, _, chunk_length = extent
                lengths[chunk_id] = chunk_length
        return lengths


class WriteLease:
    """The commit epoch of a session's write leases, and the batches under them. It does no I/O."""

    __slots__ = (
        "_changed", "_charges", "_committed", "_last_batch", "_last_op_with_chunk", "_open",
        "added_usage", "batches", "committed_batches", "epoch", "gate", "in_flight", "last_durable",
        "last_journaled", "last_op", "last_sent", "lease_kind", "lost_contents", "pace",
        "pending_bytes", "recorder", "retained_bytes", "slack", "staged", "sync_waiters",
        "volatile", "volatile_bytes", "volatile_oldest",
    )  # fmt: skip

    def __init__(self) -> None:
        self.epoch = 0
        self.lease_kind = WriteLeaseKind.NONE
        self.slack = 1  # the factor for `LINGER`; `SubtreeLeases` sets it
        self.gate = 0  # the number that `cut` has reserved, until its request is decided
        self.added_usage = (0, 0)  # the bytes and inodes of `_charges`, which the view lacks
        self._charges: deque[Charge] = deque()  # of the operations that are not in the journal
        self._committed: deque[LeaseBatch] = deque(maxlen=2)
        self.batches: deque[LeaseBatch] = deque()
        self.pending_bytes = 0  # in `batches`
        self.retained_bytes = 0  # of their chunks
        self.in_flight: LeaseBatch | None = None  # the first batch, once it has been sent
        self.committed_batches = 0
        self.pace = CommitPace()
        # Operation numbers. Commit requests without the lease also count in `last_op`.
        self.last_op = self.last_sent = self.last_durable = self.last_journaled = 0
        self.sync_waiters: deque[tuple[int, SyncCallback]] = deque()  # by the awaited operation
        self.volatile: deque[StrandedOperation] = deque()
        self.lost_contents: dict[int, list[bytes]] = {}  # see `Session.lost_contents`
        self.volatile_bytes = 0
        self.volatile_oldest = 0  # a lower bound for the GC epochs of their chunks, or 0
        self._last_op_with_chunk = 0
        self._open: LeaseBatch | None = None  # the last batch, while it accepts operations
        self.staged: LeaseBatch | None = None  # the same, while it has staged data
        self._last_batch = 0
        self._changed = trio.lowlevel.ParkingLot()
        self.recorder = ChangeRecorder()

    @property
    def backlogged(self) -> bool:
        """Whether so much is pending that new operations must wait."""
        if self.staged is not None and self.staged.is_full:
            return True
        return self.pending_bytes > MAX_PENDING or self.pending_bytes > self.pace.limit

    def may_stage(self, size: int) -> bool:
        """Whether the link and the open batch could carry so much more data if its upload fails."""
        fits = self._open is None or self._open.size < READY_BYTES
        return fits and self.pending_bytes + size <= min(MAX_PENDING, self.pace.limit)

    @property
    def partial(self) -> bool:
        """COMPAT(0.5): whether `lease_kind` is SUBTREES."""
        return self.lease_kind is WriteLeaseKind.SUBTREES

    def grant(self, epoch: int, *, partial: bool = False) -> None:
        """Record that the session has become a holder, of subtree leases if `partial`."""
        self.epoch = epoch
        self.lease_kind = WriteLeaseKind.SUBTREES if partial else WriteLeaseKind.VOLUME
        self.last_sent = self.last_journaled = self.last_durable = self._last_op_with_chunk = 0
        self._changed.unpark_all()

    def end(self) -> None:
        """Record that the last write lease was returned."""
        self.epoch = 0
        self.lease_kind = WriteLeaseKind.NONE
        self._committed.clear()
        self._changed.unpark_all()

    def volatile_inodes(self) -> set[int]:
        """The inodes that the volatile operations change."""
        return inodes_of(key for op in self.volatile for key in op.txn.changes)

    def retained(self) -> Retained:
        """The chunks that the batches keep in memory."""
        return dict(chunk for batch in self.batches for chunk in batch.retained.items())

    def strand(self) -> list[StrandedOperation]:
        """Return the volatile operations of a session that is about to `lose` them."""
        found = [*self.volatile]
        txns = {op.number: op.txn for op in found}
        for key, (number, *sums) in self.sums_after(self.last_durable):
            if (before := txns[number].seen.get(key)) is not None:
                txns[number].changes[key] = patched(before, directory_changes(*sums))
        return found

    def sums_after(self, op: int) -> list[tuple[bytes, Charge]]:
        """What the pending operations after number `op` add to shared directories, by INODE key."""
        lists = (each for batch in self.batches for each in batch.sums.items())
        return [
            (key, charge)
            for key, charges in lists
            for charge in charges
            if charge[CHARGE_NUMBER] > op
        ]

    def lose(self, error: DfsError | None) -> set[int]:
        """Drop the lease and all batches; returns the inodes that had volatile changes.

        Without an `error` the changes are stranded, and waiters go on to wait for reintegration.
        """
        lost = self.volatile_inodes()
        self.lost_contents = _inode_states(self.volatile)
        for batch in self.batches:
            self._release_chunks(batch)
            for waiter in batch.waiters:
                waiter.resolve(error or False)
            for tally in batch.tallies:
                tally.journaled(0)
        while self.sync_waiters:
            _, callback = self.sync_waiters.popleft()
            callback(error or False)
        self.volatile.clear()
        self.batches.clear()
        self._charges.clear()
        self.added_usage = (0, 0)
        self.pending_bytes = self.volatile_bytes = self.volatile_oldest = 0
        self._last_op_with_chunk = 0
        self._open = self.staged = self.in_flight = None
        if error is not None:
            self.recorder.batches_lost()
        self.end()
        return lost

    def notify_change(self) -> None:
        """Wake the callers of `wait_change`."""
        self._changed.unpark_all()

    async def wait_change(self) -> None:
        """Wait for a confirmed batch, the start or end of the lease, or `notify_change`."""
        await self._changed.park()

    # ------------------------------------------------------------------ batches

    def apply(
        self,
        view: View,
        txn: LocalTxn,
        oldest: int,
        now: float,
        usage: tuple[int, int] = (0, 0),
        sums: Sums | None = None,
    ) -> None:
        """Apply a transaction to the view and the open batch; `TooLarge` is raised first.

        `usage` is the result of `TrackedTxn.detach`, and `sums` are the changes of shared
        directories. `Missing` is also raised before any change.
        """
        changes = txn.changes
        ranges = txn.ranges
        if view.gaps:
            view.prepare_local([*changes, *(start for start, _ in ranges)], txn.seen)
        size = PER_ITEM * (len(changes) + len(ranges)) + txn.size
        if size >= MEASURED:
            large = LARGE_STAGED if txn.is_staged or self.staged is not None else LARGE
            if commitsize.check(txn.final_effects()) >= large:
                self._close(view)
        batch = self._open
        if batch is None:
            self._last_batch += 1
            if not self.batches:
                self.pace.note_first_change(now)
            batch = self._open = LeaseBatch(self._last_batch, now, view.seq)
            self.batches.append(batch)
        for start, end in ranges:
            for key in view.changed_between(start, end):
                batch.keys.pop(key, None)
        view.commit_local(changes, ranges, batch.number)
        batch.keys.update(changes)
        batch.ranges += ranges
        batch.size += size
        self.pending_bytes += size
        batch.last_op = self.last_op = self.last_op + 1
        self.volatile.append(StrandedOperation(self.last_op, txn, size, now))
        self.volatile_bytes += size
        if oldest:
            self._last_op_with_chunk = self.last_op
            self.volatile_oldest = min(oldest, self.volatile_oldest or oldest)
            batch.oldest = min(oldest, batch.oldest or oldest)
        if txn.new_chunks:
            self._retain_chunks(batch, txn)
        if usage != (0, 0):
            added_bytes, added_inodes = usage
            charge = (self.last_op, added_bytes, added_inodes)
            self._charges.append(charge)
            batch.charges.append(charge)
            pending_bytes, pending_inodes = self.added_usage
            self.added_usage = pending_bytes + added_bytes, pending_inodes + added_inodes
        if sums:
            for key, added in sums.items():
                batch.sums.setdefault(key, []).append((self.last_op, *added))
        if txn.tally is not None:
            txn.tally.applied()
            batch.tallies.append(txn.tally)
        if txn.on_applied is not None:
            txn.on_applied()
        self.recorder.operation_applied(batch.number, changes, ranges, oldest)
        if txn.is_staged or self.staged is not None:
            self.staged = batch
            if batch.size >= min(READY_BYTES, self.pace.limit / 2) or self.backlogged:
                batch.ready = True
            return
        if 2 * batch.size >= self.pace.limit:
            batch.ready = True
            self._close(view)
            return
        if not batch.witnessed:
            if batch.size >= BATCH_BYTES:
                self._close(view)
            return
        count = len(batch.keys) + len(batch.ranges)
        if batch.size >= READY_BYTES or count >= READY_ITEMS:
            batch.ready = True
            if batch.is_full:
                self._close(view)

    def _retain_chunks(self, batch: LeaseBatch, txn: LocalTxn) -> None:
        for chunk_id, encoded in txn.new_chunks:
            if chunk_id not in batch.retained:
                size = sum(map(len, encoded))
                batch.retained[chunk_id] = encoded
                batch.retained_bytes += size
                self.retained_bytes += size
        txn.new_chunks = ()  # It would keep the duplicates, which are not counted.
        if batch.retained_bytes >= READY_RETAINED:
            batch.ready = True

    def _release_chunks(self, batch: LeaseBatch) -> None:
        self.retained_bytes -= batch.retained_bytes
        batch.retained_bytes = 0
        batch.retained.clear()

    def due(self, now: float) -> float:
        """The monotonic time until which the oldest batch may wait, as things stand."""
        batch = self.batches[0]
        if len(self.batches) > 1 or batch is not self._open or batch.ready or batch.waiters:
            return now
        since = self.volatile[0].time if self.volatile else now
        linger = LINGER * self.slack
        batch_linger = WITNESSED_LINGER if batch.witnessed else linger
        return min(since + linger, batch.since + batch_linger)

    def _close(self, view: View) -> None:
        if self._open is not None:
            self._open.close(view)
            self._open = self.staged = None

    def end_staging(self, view: View, batch: LeaseBatch) -> None:
        """Let a batch be sent, whether or not its staged data was replaced."""
        if batch is self.staged:
            self.staged = None
            if batch.is_full:
                self._close(view)
                self._changed.unpark_all()

    def cut(self, view: View) -> int:
        """Reserve the next number for a request that follows all operations so far.

        No intent is sent until the caller resets `gate`: a replay could overtake the request.
        """
        self._close(view)
        self.gate = self.last_op = self.last_op + 1
        return self.gate

    def hurry(self) -> int:
        """Make all batches due; returns the number of their last operation, or 0."""
        if not self.batches:
            return 0
        self.batches[-1].ready = True
        return self.batches[-1].last_op

    def is_pending(self, number: int) -> bool:
        """Whether a commit of this session with that number consists of pending operations."""
        pending = self.last_journaled < number <= self.last_op
        return pending and bool(self.batches) and number != self.gate

    def recently_changed(self, now: float) -> set[int]:
        """The inodes of the pending batches, and of the last ones that were committed."""
        recent = [batch for batch in self._committed if batch.since > now - ACTIVITY_WINDOW]
        return {int.from_bytes(key[:8]) for b in (*recent, *self.batches) for key in b.keys}

    def close_oldest(self, view: View) -> LeaseBatch:
        """Close and return the oldest batch, which stays pending until `confirm`."""
        if self.batches[0] is self._open:
            self._close(view)
        return self.batches[0]

    def confirm(self, view: View, op: int, seq: int) -> None:
        """Record that the journal up to entry `seq` holds the operations up to `op`.

        `seq` is the view's next entry, or one that the view has already passed.
        """
        self.note_durable(op)  # This comes first because a program waits for it.
        self.last_journaled = max(self.last_journaled, op)
        if seq > view.seq:
            view.pass_over(seq)
        while self._charges and self._charges[0][CHARGE_NUMBER] <= op:
            _, size, inodes = self._charges.popleft()
            pending_bytes, pending_inodes = self.added_usage
            self.added_usage = pending_bytes - size, pending_inodes - inodes
        while self.batches and self.batches[0].last_op <= op:
            batch = self.batches.popleft()
            waiters = batch.waiters
            batch.waiters = []
            for waiter in waiters:
                waiter.resolve(True)
            for tally in batch.tallies:
                tally.journaled(seq)
            view.confirm_local(seq, batch.keys, batch.ranges, batch.number)
            if batch is self._open:
                self._open = self.staged = None
            self.in_flight = None
            self.committed_batches += 1
            self._committed.append(batch)
            self.pending_bytes -= batch.size
            if batch.retained:
                self._release_chunks(batch)
            self.recorder.batch_committed(batch.number)
        if self._changed:
            self._changed.unpark_all()

    def resolve_waiters(self, result: bool | DfsError) -> None:
        """End the wait of all callers that wait for a batch; the batches stay pending."""
        for batch in self.batches:
            waiters = batch.waiters
            batch.waiters = []
            for waiter in waiters:
                waiter.resolve(result)

    # ------------------------------------------------------------------ intents

    def start_intent(self) -> tuple[Effect, ...]:
        """Return the effects of all volatile operations, which the caller sends to witnesses."""
        self.recorder.batch_sending(self._last_batch, self.batches[-1].last_op)
        self.batches[-1].witnessed = True
        self.last_sent = self.batches[-1].last_op
        effects: list[Effect] = []
        for operation in self.volatile:
            effects += operation.txn.final_effects()
        if self.lease_kind is WriteLeaseKind.SUBTREES:
            for batch in self.batches:
                if batch.last_op > self.last_durable:
                    batch.repeated_until = self._last_batch
            effects += [(CHARGE, key, (sums,)) for key, sums in self.sums_after(self.last_durable)]
        if self._charges and self._charges[-1][CHARGE_NUMBER] > self.last_durable:
            due = takewhile(
                lambda charge: charge[CHARGE_NUMBER] > self.last_durable, reversed(self._charges)
            )
            effects.append((CHARGE, USAGE_KEY, tuple(due)))
        return tuple(effects)

    def note_durable(self, op: int) -> None:
        """Record that the operations up to `op` are durable, and complete their syncs."""
        waiters = self.sync_waiters
        volatile = self.volatile
        while waiters:
            awaited_op, callback = waiters[0]
            if awaited_op > op:
                break
            waiters.popleft()
            callback(True)
        if op <= self.last_durable:
            return
        self.last_durable = op
        while volatile and volatile[0].number <= op:
            self.volatile_bytes -= volatile.popleft().size
        if op >= self._last_op_with_chunk:
            self.volatile_oldest = 0
