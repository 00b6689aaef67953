"""A volume's delegation as its holder has it: what was done here and is in no entry yet.

The only live session of a volume may hold its delegation.  Then an operation is a function on the
session's own view and nothing else: it is applied here, acknowledged, and sent later, in order and
many at a time (write-back of at most `LINGER` seconds unless the home is slow).  Nobody else's
commit comes in between, because the home lets nobody else do or see anything before the holder
has given the delegation back, or was silent for longer than its lease.

The lease: the holder serves for `LEASE_SECONDS` seconds from when it *sent* its last confirmed request that
named it as the holder.  The home waits longer than that, on its own clock, before it revokes.  A
holder that was stopped, or cut off, finds its lease over and asks; if it was fenced meanwhile, what
it had not sent is lost, as a suffix of what it did.

Changes are kept in *batches* of final values.  A batch is closed when it is sent or has grown
large, always between two operations: whatever of them is in the journal is a prefix.  Every batch
fits into one commit (`dfs.volume.commitsize`): `WriteLease.commit` refuses an operation that does
not fit by itself, and begins a new batch for a large one.

Operations are numbered, and a batch's request bears the number of its last.  Who syncs waits until
they are *durable*: in the journal, or with a majority of witnesses (`dfs.client.session.intents`).
A home that replays those writes entries in this session's name, which may end within a batch.
A batch of which witnesses have something lingers longer, as long as they get the rest in time.
"""

from collections import deque
from typing import TYPE_CHECKING, Any

import trio

from dfs.client.session.change_recorder import ChangeRecorder
from dfs.errors import DfsError
from dfs.volume import commitsize
from dfs.volume.effects import DELETE, DELETE_RANGE, PUT, Effect
from dfs.volume.items import EXTENT, decode_extent
from dfs.volume.localtxn import LocalTxn
from dfs.volume.validation import MAX_EFFECTS
from dfs.volume.view import View

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from dfs.client.session.waiter import ResultCallback, ResultWaiter

LEASE_SECONDS = 12.0  # seconds; the home revokes after 15
LINGER = 0.05  # seconds that a batch waits for company when nobody waits for it
BATCH_BYTES = 512 << 10  # of values, beyond which a batch is closed
# Of a batch of which witnesses have something: seconds, and bytes or items after which it is sent.
# It is closed at half as many bytes again, which leaves room for what comes while it is spilled.
WITNESSED, RIPE_BYTES, RIPE_ITEMS = 0.5, 2 << 20, 512
MOST_ITEMS = MAX_EFFECTS // 8  # or at so many items: one operation may add thousands
MAX_PENDING = 8 << 20  # bytes in batches beyond which operations wait
# Bytes of an operation from which it is measured exactly, and from which it begins a new batch.
MEASURED, LARGE = 32 << 10, 128 << 10
PER_ITEM = 48  # bytes of a range, or of an item beyond its value, roughly


def inodes_of(keys: "Iterable[bytes]") -> set[int]:
    """Inodes that differ by changes of these items; extents alone hold the same bytes as before."""
    return {int.from_bytes(key[:8], "big") for key in keys if key[8] != EXTENT}


class LeaseBatch:
    """Operations that go into one entry: the final values of what they change."""

    __slots__ = (
        "effects", "keys", "last", "number", "oldest", "ranges", "request", "ripe", "since",
        "size", "waiters", "witnessed",
    )  # fmt: skip

    def __init__(self, number: int, since: float) -> None:
        """An empty one, begun at the monotonic time `since`."""
        self.number = number
        self.last = 0  # number of its last operation
        self.since = since
        self.keys: dict[bytes, object] = {}
        self.ranges: list[tuple[bytes, bytes]] = []
        self.effects: tuple[Effect, ...] = ()  # once it is closed
        self.size = 0
        self.witnessed = self.ripe = False
        self.oldest = 0  # the lowest stamp of the chunks that it relies on, 0 if there are none
        self.waiters: list[ResultWaiter | ResultCallback] = []
        self.request: tuple[Any, ...]  # `vol.commit` that carries it, once it was sent

    def close(self, view: View) -> None:
        """Take what its keys are now; the next operation goes into another batch."""
        found: list[Effect] = [(DELETE_RANGE, start, end) for start, end in self.ranges]
        value_of = view.changed
        for key in self.keys:
            value = value_of(key)
            found.append((DELETE, key) if value is None else (PUT, key, value))
        self.effects = tuple(found)

    def chunks(self, view: View) -> dict[bytes, int]:
        """Chunks that it names, and their lengths."""
        found: Iterable[tuple[Any, ...]] = self.effects
        if not self.effects:  # operations may still be added to it
            found = ((PUT, key, view.changed(key)) for key in self.keys)
        return {
            extent[2]: extent[4]
            for effect in found
            if effect[0] == PUT
            and effect[1][8] == EXTENT
            and effect[2] is not None
            and (extent := decode_extent(effect[2]))[1]
        }


class WriteLease:
    """The state of holding a volume's delegation, or of not holding it (`epoch` 0)."""

    __slots__ = (
        "_changed", "_chunked", "_number", "_open", "batches", "durable", "epoch", "frail",
        "frail_bytes", "frail_oldest", "journaled", "no", "pending", "recalled", "returning",
        "saved", "sent", "syncs", "unsaved", "wanted",
    )  # fmt: skip

    def __init__(self) -> None:
        """Not held."""
        self.epoch = 0
        self.wanted = False  # by somebody else: it is about to be recalled
        self.recalled = False
        self.returning = False  # from now on others may change the volume
        self.batches: deque[LeaseBatch] = deque()
        self.pending = 0  # bytes in them
        self.sent: LeaseBatch | None = (
            None  # the first of them, when it may be in the journal already
        )
        self.saved = 0  # batches that are known to be
        self.no = 0  # of the session's last operation here, or last request that a home judges
        self.journaled = 0  # the last operation of this delegation that is known to be there
        self.durable = 0  # and the last that is durable
        self.syncs: deque[tuple[int, Callable[[bool | DfsError], None]]] = deque()  # wait for that
        self.frail: deque[tuple[LocalTxn, int, float]] = deque()  # those after it: bytes, and when
        self.frail_bytes = 0
        self.frail_oldest = 0  # no stamp of a chunk that they rely on is lower; 0: there is none
        self._chunked = 0  # the last of them that relies on one
        self._open: LeaseBatch | None = None  # the last one, if operations may still be added to it
        self._number = 0  # of the newest batch
        self._changed = trio.lowlevel.ParkingLot()
        self.unsaved = ChangeRecorder()

    @property
    def held(self) -> bool:
        """Whether the session holds it, as far as it knows; the lease is looked at elsewhere."""
        return self.epoch > 0

    @property
    def sole(self) -> bool:
        """Whether nobody else can have changed anything, as long as the lease lasts."""
        return self.epoch > 0 and not self.returning

    def grant(self, epoch: int) -> None:
        """It is ours."""
        self.epoch = epoch
        self.journaled = self.durable = self._chunked = 0
        self.wanted = self.recalled = self.returning = False
        self._changed.unpark_all()

    def recall(self) -> bool:
        """Somebody else wants it: begin nothing new; whether that is news."""
        news = self.held and not self.recalled
        self.recalled = self.recalled or self.held
        return news

    def end(self) -> None:
        """It was given back."""
        self.epoch = 0
        self.wanted = self.recalled = self.returning = False
        self._changed.unpark_all()

    def lose(self, error: DfsError) -> set[int]:
        """It was taken, and what was not durable is lost; returns the inodes that concerns."""
        lost = inodes_of(key for txn, _, _ in self.frail for key in txn.changes)
        for batch in self.batches:
            for waiter in batch.waiters:
                waiter.resolve(error)
        while self.syncs:
            self.syncs.popleft()[1](error)
        self.frail.clear()
        self.frail_bytes = self.frail_oldest = self._chunked = 0
        self.batches.clear()
        self._open = self.sent = None
        self.pending = 0
        self.unsaved.batches_lost()
        self.end()
        return lost

    # ------------------------------------------------------------------ batches

    def commit(self, view: View, txn: LocalTxn, oldest: int, now: float) -> None:
        """Apply a transaction to the view and to the open batch; raises `TooLarge` before that."""
        changes, ranges = txn.changes, txn.ranges
        size = PER_ITEM * (len(changes) + len(ranges)) + txn.size
        if size >= MEASURED and commitsize.check(txn.final_effects()) >= LARGE:
            self._close(view)
        batch = self._open
        if batch is None:
            self._number += 1
            batch = self._open = LeaseBatch(self._number, now)
            self.batches.append(batch)
        for start, end in ranges:
            for key in view.changed_between(start, end):
                batch.keys.pop(key, None)
        view.commit_local(changes, ranges, batch.number)
        batch.keys.update(changes)
        batch.ranges += ranges
        batch.size += size
        self.pending += size
        batch.last = self.no = self.no + 1
        self.frail.append((txn, size, now))
        self.frail_bytes += size
        if oldest:
            self._chunked = self.no
            self.frail_oldest = min(oldest, self.frail_oldest or oldest)
            batch.oldest = min(oldest, batch.oldest or oldest)
        self.unsaved.operation_applied(batch.number, changes, ranges, oldest)
        if not batch.witnessed:
            if batch.size >= BATCH_BYTES:
                self._close(view)
            return
        count = len(batch.keys) + len(batch.ranges)
        if batch.size >= RIPE_BYTES or count >= RIPE_ITEMS:
            batch.ripe = True
            if batch.size >= RIPE_BYTES * 3 // 2 or count >= MOST_ITEMS:
                self._close(view)

    def due(self, now: float) -> float:
        """When to look again whether the oldest batch is to be sent; `now` or before: it is."""
        batch = self.batches[0]
        if len(self.batches) > 1 or batch is not self._open or batch.ripe or batch.waiters:
            return now
        since = self.frail[0][2] if self.frail else now
        return min(since + LINGER, batch.since + (WITNESSED if batch.witnessed else LINGER))

    def _close(self, view: View) -> None:
        if self._open is not None:
            self._open.close(view)
            self._open = None

    def first(self, view: View) -> LeaseBatch:
        """The oldest batch, closed; it remains pending until it is `confirmed`."""
        if self.batches[0] is self._open:
            self._close(view)
        return self.batches[0]

    def confirm(self, view: View, no: int, seq: int) -> None:
        """The entries up to `seq` hold the operations up to `no`: have the view know it.

        `seq` is the view's next entry, or one that it has left behind.
        """
        self.made_durable(no)  # first: a program waits for it
        self.journaled = max(self.journaled, no)
        if seq > view.seq:
            view.pass_over(seq)
        while self.batches and self.batches[0].last <= no:
            batch = self.batches.popleft()
            waiters, batch.waiters = batch.waiters, []
            for waiter in waiters:
                waiter.resolve(True)
            view.confirm_local(seq, batch.keys, batch.ranges, batch.number)
            if batch is self._open:
                self._open = None
            self.sent = None
            self.saved += 1
            self.pending -= batch.size
            self.unsaved.batch_committed(batch.number)
        if self._changed:
            self._changed.unpark_all()

    # ------------------------------------------------------------------ what is durable

    def intent(self) -> tuple[Effect, ...]:
        """The effects of all that is not durable, which is about to be sent to witnesses."""
        self.unsaved.batch_sending(self._number, self.no)
        self.batches[-1].witnessed = True
        found: list[Effect] = []
        for txn, _, _ in self.frail:
            found += txn.final_effects()
        return tuple(found)

    def made_durable(self, no: int) -> None:
        """The operations up to `no` are."""
        syncs, frail = self.syncs, self.frail
        while syncs and syncs[0][0] <= no:
            syncs.popleft()[1](True)
        if no <= self.durable:
            return
        self.durable = no
        while len(frail) > self.no - no:
            self.frail_bytes -= frail.popleft()[1]
        if no >= self._chunked:
            self.frail_oldest = 0

    @property
    def crowded(self) -> bool:
        """Whether so much is pending that operations must wait."""
        return self.pending > MAX_PENDING

    def stir(self) -> None:
        """Let who waits for a change look again."""
        self._changed.unpark_all()

    async def wait_change(self) -> None:
        """Until batches were confirmed, or the delegation came or went, or somebody says so."""
        await self._changed.park()
