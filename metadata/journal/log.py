"""The append-only log that all journals of a node share, with group commit and recovery.

`append` buffers a record. The writer task (`run`) writes the buffer to the active segment, syncs
it, and then calls everything that waited for the batch. On a fast disk, `_write_nowait` does this
instead, right after the current messages are handled. An index per journal locates its entries. A
deleted volume keeps one record, `ENDED`, forever. `format.py` describes the format.

The active segment ends in preallocated zeros, so a sync need not also persist a new file size,
which would cost a second flush. The `preallocate` task writes them on a thread, in small steps.
During a step, a batch that would exceed the preallocated space waits. At other times such a batch
extends the file itself, and so detects a full disk.

A *segment* is one file of the log. Its records stop at `end`, and its zeros at `size`. All segments
but the last are *sealed*. A *mark* is a record which states how far its segment was durable, so
that recovery can tell damage from a torn tail. A journal's *base* replaces its trimmed entries.
Records that are still needed are *live*, and are *carried*, that is, appended again, before their
segment is removed.
"""

from collections.abc import Callable
from functools import partial
from itertools import pairwise

import trio

from dfs.disk.groupsync import GroupSync
from dfs.disk.resync import resync
from dfs.env import Disk
from dfs.errors import MUST_NOT_VOTE, Busy, Corrupt, DiskFull, StoreFailed
from dfs.metadata.journal.format import (
    HEADER,
    MAGIC,
    MARK_SIZE,
    RECORD,
    decode,
    decode_entry,
    encode,
    header,
    mark,
    parse,
    proven,
    record_at,
)
from dfs.metadata.journal.index import JournalIndex, JournalSegment
from dfs.metadata.journal.records import (
    ENDED,
    ENTRY,
    F_CHOSEN,
    F_KIND,
    F_PAYLOAD,
    F_PREV_HASH,
    F_SEQ,
    PROMISED,
    Record,
    RecoveredState,
    UnreadEntry,
    replay,
)

SEGMENT_BYTES = 64 << 20
PREALLOCATED_BYTES = 1 << 20  # bytes of zeros after the last record, at most 1/4 of a segment
STEPS = 4  # the zeros are written in small steps, because a concurrent sync waits for one
OFFSET_BITS = 32  # of a position, below the number of the segment
RETRY_FULL = 0.5  # seconds between attempts to write to a full disk
IDLE_MARK = 0.2  # seconds of idleness before the last sync is marked
CARRY_SHARE = 4  # a sealed segment with less than 1/4 live bytes is emptied
RECOVERY_BYTES = 64 << 20  # of entries that recovery holds in memory; it reads the others twice
CARRY_ENDS = 2000  # `ENDED` records that are copied without yielding to other tasks

Later = Callable[[Callable[[], None]], bool]  # see `dfs.env.Rpc.later`


class JournalLog:
    """The open log. `open` creates it, and `run` drives it."""

    def __init__(
        self,
        disk: Disk,
        prefix: str,
        *,
        segment_bytes: int = SEGMENT_BYTES,
        later: Later | None = None,
    ) -> None:
        self._disk = disk
        self._prefix = prefix
        self._limit = segment_bytes
        # One step writes the zeros in `_step`, until `_ahead` bytes of zeros follow the records.
        self._step = bytes(min(PREALLOCATED_BYTES, segment_bytes // 4) // STEPS)
        self._ahead = len(self._step) * STEPS
        self._segments: dict[int, JournalSegment] = {}  # oldest first; the last one is active
        self._index: dict[bytes, JournalIndex] = {}
        self.deleted: dict[bytes, int] = {}  # volume -> segment of its ENDED record; 0: buffered
        self._active: JournalSegment
        self._sync = GroupSync(disk, lambda: self._active.file)
        self._buffer: list[tuple[bytes, Record, list[bytes]]] = []  # (volume, record, encoded)
        self._gathered = 0  # bytes in the buffer
        self._extending = False  # a preallocation step is running
        self._extender: trio.lowlevel.Task | None = None  # the parked `preallocate` task
        self._made_room = trio.Event()  # set when the running step ends
        self._hurry = False  # a batch waits for the step, and goes before the next step
        # These are the callbacks of `when_durable` with their arguments, by batch.
        self._waiting: dict[int, list[tuple[Callable[..., object], tuple[object, ...]]]] = {}
        self._parked: trio.lowlevel.Task | None = None  # the writer task, while it is idle
        self._failure: StoreFailed | None = None  # for the task to raise
        self.later = later
        self._synced = 0  # the offset up to which the active segment is durable
        self._marked = 0  # the value of `_synced` that the last mark has recorded
        self._idle_since = 0.0
        self.batch = 1  # number of the batch in the buffer
        self.durable = 0  # the last batch that is durable
        self.position = 0  # where the durable records end; it never decreases, restarts included
        self.full: DiskFull | None = None  # set while the buffer cannot be written
        self.cut: list[str] = []  # messages about the torn tails that recovery found

    # -------------------------------------------------------------------------------- recovery

    @classmethod
    async def open(
        cls,
        disk: Disk,
        prefix: str = "journals",
        *,
        segment_bytes: int = SEGMENT_BYTES,
        later: Later | None = None,
    ) -> tuple[JournalLog, dict[bytes, RecoveredState]]:
        """Recover the log under a directory: the log and the state of every journal in it.

        Raises `StoreFailed`, naming file and offset, when records that were durable are missing.
        """
        log = cls(disk, prefix, segment_bytes=segment_bytes, later=later)
        return log, await disk.run(log._recover)

    def _fail(self, where: str, error: object) -> StoreFailed:
        path = self._disk.path(where)
        return StoreFailed(
            f"journal log {path} {error}; promises may be lost, so {MUST_NOT_VOTE}: "
            "keep the directory for inspection and replace the node under a new id"
        )

    def _recover(self) -> dict[bytes, RecoveredState]:
        disk = self._disk
        prefix = self._prefix
        disk.mkdir(prefix)
        names = sorted(n for n in disk.listdir(prefix) if n.endswith(".log"))
        numbers = [int(n[:-4]) for n in names]
        if any(b != a + 1 for a, b in pairwise(numbers)):
            raise self._fail(prefix, f"has gaps between its segments {numbers}")
        if numbers and not self._usable(names[-1]):
            disk.unlink(f"{prefix}/{names[-1]}")  # made just before a crash, never used
            del numbers[-1], names[-1]
        records: dict[bytes, list[Record | UnreadEntry]] = {}
        segments = self._segments
        size_of_entries = 0
        for number, name in zip(numbers, names, strict=True):
            path = f"{prefix}/{name}"
            last = number == numbers[-1]
            file = disk.open(path)
            size = file.size()
            if last and size == HEADER.size:  # unused, so its name may not be durable
                file.close()
                disk.write_atomic(path, header(number))
                file = disk.open(path)
            data = file.pread(size, 0)
            try:
                found, end = parse(data, number, last=last)
            except Corrupt as e:
                raise self._fail(path, e) from e
            segment = segments[number] = JournalSegment(number, path, file, end)
            for volume, record, start, stop in found:
                if record == ENDED:
                    self._note_end(volume, segment, stop - start)
                    continue
                size_of_entries += stop - start
                # Beyond the limit, the payload is dropped here, and `replay` reads it again.
                kept: Record | UnreadEntry = record
                if record[F_KIND] == ENTRY and size_of_entries > RECOVERY_BYTES:
                    kept = (*record[:F_PAYLOAD], None, record[F_CHOSEN])
                records.setdefault(volume, []).append(kept)
                self._indexed(volume).enter(record, segment, start, stop, segments, loose=True)
            if end < size:
                if data.count(0, end) < size - end:  # The tail has more than preallocated zeros.
                    self.cut.append(f"{disk.path(path)} was cut from {size} to {end} bytes")
                file.truncate(end)
            if last:  # those before it were synced before there was another
                start = min(proven(data, number, end), end)
                resync(file, start, memoryview(data)[start:end])
        for volume in self.deleted:
            self._abandon(volume)
            records.pop(volume, None)
        states = {}
        for volume, volume_records in records.items():
            try:
                states[volume] = replay(volume_records, partial(self.read, volume))
            except Corrupt as e:
                raise self._fail(prefix, f"volume {volume.hex()}: {e}") from e
        marker_file = f"{prefix}.made"
        if numbers:
            self._active = self._segments[numbers[-1]]
        elif disk.exists(marker_file):
            raise self._fail(prefix, "is empty, but it had data before")
        else:
            self._create(1)
        disk.sync_dir(prefix)
        if not disk.exists(marker_file):
            disk.write_atomic(marker_file, MAGIC)
        self._synced = self._active.end
        self.position = self._active.number << OFFSET_BITS | self._synced
        return states

    def _usable(self, name: str) -> bool:
        """Whether the creation of a segment got as far as a complete header."""
        file = self._disk.open(f"{self._prefix}/{name}")
        try:
            size = file.size()
            return size > HEADER.size or file.pread(size, 0) == header(int(name[:-4]))
        finally:
            file.close()

    def _create(self, number: int) -> None:
        name = f"{self._prefix}/{number:012d}.log"
        self._disk.write_atomic(name, header(number))  # complete before any record follows
        file = self._disk.open(name)
        segment = JournalSegment(number, name, file, HEADER.size)
        try:
            file.pwrite(self._step * STEPS, HEADER.size)
            file.fdatasync()
            segment.size += self._ahead
        except DiskFull:
            segment.cramped = True  # the next batch finds out whether the disk is full
        self._active = self._segments[number] = segment
        self._synced = self._marked = HEADER.size

    # ---------------------------------------------------------------------------------- reading

    def _indexed(self, volume: bytes) -> JournalIndex:
        index = self._index.get(volume)
        if index is None:
            index = self._index[volume] = JournalIndex()
        return index

    def stored_bytes(self, volume: bytes) -> int:
        """The size of the written entries above a journal's base."""
        index = self._index.get(volume)
        return 0 if index is None else index.live

    def read(self, volume: bytes, seq: int) -> tuple[bytes, bytes]:
        """(prev_hash, payload) of an entry; raises `StoreFailed` when it is damaged."""
        for owner, record, _ in reversed(self._buffer):
            if owner == volume and record[F_KIND] == ENTRY and record[F_SEQ] == seq:
                return record[F_PREV_HASH], record[F_PAYLOAD]
        index = self._index[volume]
        at = seq - index.first
        segment = self._segments[index.segments[at]]
        start = index.starts[at]
        end = index.ends[at]
        data = segment.file.pread(end - start, start)
        found = record_at(memoryview(data), 0)
        if found is None or found[:2] != (ENTRY, volume):
            raise self._fail(segment.name, f"at offset {start}: entry {seq} is damaged")
        record = decode_entry(data[RECORD.size :])
        return record[F_PREV_HASH], record[F_PAYLOAD]

    # ---------------------------------------------------------------------------------- writing

    def append(self, volume: bytes, record: Record) -> int:
        """Buffer a record, schedule the write, and return the number of its batch."""
        encoded = encode(volume, record)
        self._buffer.append((volume, record, encoded))
        self._gathered += sum(map(len, encoded))
        if self._parked is not None and (self.later is None or not self.later(self._write_nowait)):
            self._wake()
        return self.batch

    def _wake(self) -> None:
        parked = self._parked
        if parked is not None:
            self._parked = None
            trio.lowlevel.reschedule(parked)

    def when_durable[*Ts](self, batch: int, fn: Callable[[*Ts], object], *args: *Ts) -> None:
        """Call `fn(*args)` when the batch becomes durable. It must not be durable yet."""
        self._waiting.setdefault(batch, []).append((fn, args))

    async def sync(self) -> None:
        """Return when everything appended so far is durable."""
        batch = self.batch if self._buffer else self.batch - 1
        if batch > self.durable:
            done = trio.Event()
            self.when_durable(batch, done.set)
            await done.wait()

    async def wait_beyond(self, position: int) -> None:
        """Return once records beyond `position` are durable."""
        while self.position <= position:
            done = trio.Event()
            self.when_durable(self.durable + 1, done.set)
            await done.wait()

    def landmarks(self) -> tuple[str, str]:
        """Names of two files of the log: one that is never replaced, and the one being written."""
        return f"{self._prefix}.made", self._active.name

    def _fits(self) -> bool:
        """Whether the buffer may be written now, without a running step overwriting it."""
        segment = self._active
        return not self._extending or segment.end + MARK_SIZE + self._gathered <= segment.size

    async def preallocate(self) -> None:
        """Keep zeros ahead of the records until cancelled; raises `StoreFailed` like `run`."""
        while True:
            segment = self._active
            if not self._lacks_room(segment):
                self._extender = trio.lowlevel.current_task()
                await trio.lowlevel.wait_task_rescheduled(self._unpark_extender)
                continue
            self._extending = True
            size = segment.size
            try:
                await self._disk.run(self._extend, segment, size)
                segment.size = size + len(self._step)
            except DiskFull, Busy:  # or there are no descriptors
                segment.cramped = True
            finally:
                self._extending = False
                made = self._made_room
                self._made_room = trio.Event()
                made.set()

    def _lacks_room(self, segment: JournalSegment) -> bool:
        """Whether a preallocation step is due. None is made in a segment about to be sealed."""
        return (
            segment.size + len(self._step) <= segment.end + self._ahead
            and segment.end < self._limit
            and not (segment.cramped or self._hurry)
        )

    def _extend(self, segment: JournalSegment, size: int) -> None:
        """On a thread, write a step of zeros at `size` and make the new size durable.

        It uses its own descriptor, because the kernel reports a write-back error once per
        descriptor and the writer must not miss it. Some media lose failed writes despite retries,
        so a failure here stops the whole log.
        """
        try:
            file = self._disk.open(segment.name)
            try:
                file.pwrite(self._step, size)
                file.fdatasync()
            finally:
                file.close()
        except StoreFailed as e:
            self._failure = e
            raise

    def _unpark_extender(self, _: object) -> trio.lowlevel.Abort:
        self._extender = None
        return trio.lowlevel.Abort.SUCCEEDED

    async def run(self) -> None:
        """Write and sync until cancelled; raises `StoreFailed` when the disk failed."""
        while True:
            # After a wake-up the related messages are already sent. Otherwise yield before the
            # sync.
            woken = False
            while not self._buffer and self._failure is None:
                woken = True
                self._parked = trio.lowlevel.current_task()
                self._idle_since = trio.current_time()
                await trio.lowlevel.wait_task_rescheduled(self._unpark)
            if self._failure is not None:
                raise self._failure
            try:
                full = self._active.end >= self._limit
                if self._extending and (full or not self._fits()):
                    self._hurry = True
                    await self._made_room.wait()
                    self._hurry = False
                    continue
                if full:
                    await self._rotate()
                self._write()
            except DiskFull as e:
                self.full = e
                await trio.sleep(RETRY_FULL)
                continue
            self.full = None
            batch = self.batch
            end = self._active.end
            self.batch = batch + 1
            await self._sync.sync(turn=not woken)
            if self._failure is not None:
                raise self._failure
            self._notify_durable(batch, end)

    def _notify_durable(self, batch: int, end: int) -> None:
        """Record that a batch, which ends at offset `end`, is durable, and call its waiters."""
        self._synced = end
        self.position = self._active.number << OFFSET_BITS | end
        self.durable = batch
        for fn, args in self._waiting.pop(batch, ()):
            fn(*args)

    def _write_nowait(self) -> None:
        """Write and sync the buffer inline if the writer task is idle and the disk is fast.

        All other cases are left to the task.
        """
        if self._parked is None or not self._buffer:
            return
        try:
            done = (
                self._active.end < self._limit
                and self._fits()
                and self._disk.sync_nowait(self._write_through)
            )
        except DiskFull:
            done = False  # the task meets it again
        except StoreFailed as e:
            done = False
            self._failure = e
        if not done:
            self._wake()
            return
        batch = self.batch
        self.batch = batch + 1
        self._idle_since = trio.current_time()
        self._notify_durable(batch, self._active.end)

    def _write_through(self) -> None:
        self._write()
        self._active.file.fdatasync()
        if self._failure is not None:
            raise self._failure

    def _unpark(self, _: object) -> trio.lowlevel.Abort:
        self._parked = None
        return trio.lowlevel.Abort.SUCCEEDED

    def _write(self) -> None:
        segment = self._active
        start = segment.end
        buffers = [mark(segment.number, start, self._synced)]
        at = start + MARK_SIZE
        for _, _, encoded in self._buffer:
            buffers += encoded
        end = at + self._gathered
        if end > segment.size:
            buffers.append(self._step)
            segment.file.pwrite(b"".join(buffers), start)
            segment.size = end + len(self._step)
            segment.cramped = False
        else:
            segment.file.pwrite(b"".join(buffers), start)
        gathered = self._buffer
        self._buffer = []
        self._gathered = 0
        segment.end = end
        self._marked = self._synced
        for volume, record, encoded in gathered:
            begin = at
            for part in encoded:
                at += len(part)
            if volume not in self.deleted:
                self._indexed(volume).enter(record, segment, begin, at, self._segments)
            elif record == ENDED:
                self._note_end(volume, segment, at - begin)
        if self._extender is not None and self._lacks_room(segment):
            trio.lowlevel.reschedule(self._extender)
            self._extender = None

    async def _rotate(self) -> None:
        old = self._active

        def rotate() -> None:
            old.file.truncate(old.end)
            old.size = old.end
            old.file.fdatasync()
            self._create(old.number + 1)

        await self._disk.run(rotate)
        if self._extender is not None:
            trio.lowlevel.reschedule(self._extender)
            self._extender = None

    @property
    def is_marked(self) -> bool:
        """Whether every record is durable and marked, so that `idle` has nothing to do."""
        return self._parked is not None and not self._buffer and self._marked >= self._synced

    def idle(self, now: float) -> bool:
        """Mark the last sync once the log is idle; whether there is nothing more to mark."""
        if self._parked is None:
            return False  # the running batch will need a mark
        if self._marked >= self._synced:
            return True
        if now < self._idle_since + IDLE_MARK:
            return False
        segment = self._active
        synced = self._synced
        if self._extending and segment.end + MARK_SIZE > segment.size:
            return False
        try:
            segment.file.pwrite(mark(segment.number, segment.end, synced), segment.end)
        except DiskFull:
            return True  # the next batch meets the full disk and says so
        segment.end += MARK_SIZE
        segment.size = max(segment.size, segment.end)
        self._marked = synced
        return True

    def idle_at(self, now: float) -> float:
        """The time at which to call `idle` again after it returned False."""
        since = now if self._parked is None else self._idle_since
        return max(since + IDLE_MARK, now + IDLE_MARK / 10)

    # ----------------------------------------------------------------------------- deleted volumes

    def end(self, volume: bytes) -> None:
        """Discard a journal's records, and record that its volume is deleted."""
        if volume not in self.deleted:
            self._abandon(volume)
            self.deleted[volume] = 0
            self.append(volume, ENDED)

    def _note_end(self, volume: bytes, segment: JournalSegment, size: int) -> None:
        before = self._segments.get(self.deleted.get(volume, 0))
        if before is not None:
            before.live -= size
        self.deleted[volume] = segment.number
        segment.live += size

    def _abandon(self, volume: bytes) -> None:
        """Stop copying a journal's records, so that they disappear with their segments.

        Older releases do not understand `ENDED`, and must find all records or none. Records in
        several segments are therefore first copied together in one batch.
        """
        index = self._index.pop(volume, None)
        if index is None:
            return
        fresh = {(v, r[F_SEQ]) for v, r, _ in self._buffer if v == volume and r[F_KIND] == ENTRY}
        places = sorted(index.places())
        if len(places) + any(v == volume for v, _, _ in self._buffer) > 1:
            for number in places:
                self._carry(volume, index, number, fresh)
        index.release(self._segments)

    # ------------------------------------------------------------------------------- collection

    async def collect(self) -> int:
        """Remove mostly obsolete old segments after copying live records; return the count."""
        removed = 0
        if len(self._segments) > 1:
            await self.sync()  # a base counts when it is written
        while len(self._segments) > 1:
            oldest = next(iter(self._segments.values()))
            if oldest.live * CARRY_SHARE > oldest.end and not self._wasteful():
                break
            # An entry that gathers in the buffer supersedes the one in the segment: copying that
            # one behind it would undo an acceptance.
            fresh = {(v, r[F_SEQ]) for v, r, _ in self._buffer if r[F_KIND] == ENTRY}
            for volume, index in list(self._index.items()):
                self._carry(volume, index, oldest.number, fresh)
            await self._carry_ends(oldest.number)
            await self.sync()  # the copies, and the bases that made the originals superfluous
            del self._segments[oldest.number]
            await self._disk.run(self._remove, oldest)
            removed += 1
        return removed

    def _wasteful(self) -> bool:
        """Whether most of the log is obsolete, although the oldest segment is not.

        This can last, because `ENDED` records are needed forever.
        """
        segments = self._segments.values()
        live = sum(s.live for s in segments)
        return sum(s.end for s in segments) > live * CARRY_SHARE + 2 * self._limit

    def _carry(
        self, volume: bytes, index: JournalIndex, number: int, fresh: set[tuple[bytes, int]]
    ) -> None:
        """Append a journal's live records from segment `number` again.

        `fresh` has the (volume, seq) of the entries in the buffer, which are newer and must win.
        """
        if index.base is not None and index.base_at == number:
            self.append(volume, index.base)
        if index.promise_at == number:
            self.append(volume, (PROMISED, index.promised))
        for at, segment in enumerate(index.segments):
            if segment == number and (volume, index.first + at) not in fresh:
                start = index.starts[at]
                end = index.ends[at]
                data = self._segments[number].file.pread(end - start, start)
                if record_at(memoryview(data), 0) is None:
                    name = self._segments[number].name
                    raise self._fail(name, f"at offset {start}: a live record is damaged")
                self.append(volume, decode(ENTRY, data[RECORD.size :]))

    async def _carry_ends(self, number: int) -> None:
        for count, volume in enumerate([v for v, at in self.deleted.items() if at == number], 1):
            self.append(volume, ENDED)
            if not count % CARRY_ENDS:
                await self.sync()

    def _remove(self, segment: JournalSegment) -> None:
        segment.file.close()
        self._disk.unlink(segment.name)
        self._disk.sync_dir(self._prefix)

    def statistics(self) -> dict[str, int]:
        """Segments, bytes in them, bytes of live entries, batches written, volumes that ended."""
        size = sum(s.end for s in self._segments.values())
        live = sum(s.live for s in self._segments.values())
        count = len(self._segments)
        return {
            "segments": count,
            "bytes": size,
            "live": live,
            "batches": self.batch - 1,
            "ended": len(self.deleted),
        }
