"""The chunk store of one disk: append-only segment files, an in-memory index and group commit.

`put` returns when the record is written, and `sync` when all earlier records are durable. After a
failed write or sync the store refuses all writes, because the contents of the kernel's cache are
unknown. Reads continue, because readers verify chunks.

Only the event loop changes the state, between awaits. `_append_lock` serializes appends. An append
consults the index only while it holds that lock (`writes.py`), because the index may change while
it waits. Blocking work runs through `Disk.run`. Small appends run inline, because writing one block
to the page cache is cheaper than a thread switch. `reader.py` has the reads.

Chunks larger than one block bypass the page cache. A stream of them would evict data that readers
need, and allocating page cache is the most expensive part of a write on a virtual machine. Puts are
written with O_DIRECT, and chunks that are fetched from other servers with RWF_DONTCACHE.

Records are appended to the newest segment, the *active* one. All others are *sealed*. `records.py`
describes the kinds of records, and the *hint* files that spare a start from scanning a segment. A
*stamp* is the GC epoch of a chunk's last put or touch. To *punch* a chunk is to free its pages with
a hole in the file. That normally follows the record of the removal. On a full disk it comes first,
and a *mark* (`punch_marks.py`) stands in for the record until there is room.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import trio

from dfs.base.buffers import allocate_aligned
from dfs.base.disk_limits import DiskLimits, DiskWatch
from dfs.chunks import format as chunks
from dfs.chunkserver.store import records
from dfs.chunkserver.store.index import ChunkEntry, ChunkIndex
from dfs.chunkserver.store.ledger import SegmentLedger, SegmentUsage
from dfs.chunkserver.store.open_segments import OpenSegment, RecentSegments
from dfs.chunkserver.store.punch_marks import PunchMarks
from dfs.chunkserver.store.quarantine import Quarantine, read_around_errors
from dfs.chunkserver.store.reader import StoredChunkReader
from dfs.chunkserver.store.reading import read_verified
from dfs.chunkserver.store.records import DROP, PUT, TOMBSTONE, TOUCH, SegmentRecord
from dfs.chunkserver.store.recovery import (
    StoreRecovery,
    read_log,
    recover_in_steps,
)
from dfs.chunkserver.store.segmentfiles import SegmentFiles, create_segment_file, whole_pages
from dfs.chunkserver.store.writes import PendingRecord, resolve_write
from dfs.disk.groupsync import GroupSync
from dfs.env import Buffer, DiskFile, Env
from dfs.errors import Busy, Corrupt, DiskFull, NotFound, StoreFailed


@dataclass(frozen=True, slots=True)
class ChunkStoreOptions:
    """Sizes and limits of a chunk store."""

    segment_size: int = 1 << 30  # bytes at which a segment is sealed
    near: float = 85.0  # percent of the disk at which the server warns
    backfill: float = 90.0  # percent at which it refuses chunks from other servers
    full: float = 95.0  # percent at which it refuses all puts
    reserve: int = 256 << 20  # free bytes that puts must leave for deletion and compaction
    records: int = 1 << 18  # records per segment; their headers stay in memory until it is sealed
    least_dead: int = 4 << 20  # dead bytes below which compaction does nothing
    hint_every: int = 64 << 20  # synced bytes after which the active segment gets a new hint
    inline: int = 80 << 10  # appends up to this size are written without a thread
    remember: int = 50_000  # recent tombstones kept in memory, at about 165 bytes each

    @property
    def limits(self) -> DiskLimits:
        """The thresholds for disk usage."""
        return DiskLimits(self.near, self.backfill, self.full, self.reserve)


RemovalCheck = Callable[[bytes, ChunkEntry | None], bool]  # runs under the append lock


class SegmentSpace(NamedTuple):
    """The disk space that one segment uses."""

    number: int
    taken: int  # bytes
    live: int  # bytes of records that are needed

    @property
    def dead(self) -> int:
        """Bytes that are allocated but no longer needed."""
        return max(0, self.taken - self.live)


class SegmentStore:
    """The store of encoded chunks on one disk. Create it with `open`."""

    def __init__(
        self,
        env: Env,
        options: ChunkStoreOptions,
        ledger: SegmentLedger,
        found: StoreRecovery,
        on_put: Callable[[bytes], None] | None,
        on_unlink: Callable[[int], None] | None,
    ) -> None:
        """Use `open`."""
        self._disk = env.disk
        self._random = env.random
        self.options = options
        self._ledger = ledger
        self._segments = found.segments
        self._files = SegmentFiles(env.disk, found.segments, found.notes, found.recent)
        self._active: OpenSegment = max(found.segments.values(), key=lambda s: s.number)
        self._append_lock = trio.Lock()
        self._reaping = trio.Lock()  # one unlink at a time
        self._quarantine_lock = trio.Lock()
        self._group = GroupSync(env.disk, self._active_file)
        self.index: ChunkIndex = ledger.index
        self.reader = StoredChunkReader(env.disk, ledger.index, found.segments)
        self.disk_watch = DiskWatch(
            options.limits, env.disk.usage, env.disk.path(), monotonic=env.clock.monotonic
        )
        self.quarantine = Quarantine(env.disk)
        for chunk_id in found.kept:
            self.quarantine.enlist(chunk_id, torn=True)
        self._punched = PunchMarks(env.disk)  # guarded by the append lock
        self.recovery = found
        self.failed = ""  # why writes are refused
        self._broken = trio.Event()
        found.recent.on_fault = self._fail
        self._on_put = on_put
        self._on_unlink = on_unlink
        self._puts = self._touches = self._bytes = self._moved = 0

    @classmethod
    async def open(
        cls,
        env: Env,
        options: ChunkStoreOptions | None = None,
        *,
        on_put: Callable[[bytes], None] | None = None,
        on_unlink: Callable[[int], None] | None = None,
        on_progress: Callable[[str], None] = lambda _: None,
    ) -> SegmentStore:
        """Recover the store under the disk's `segments/`; an empty directory is an empty store.

        `on_put` receives the ID of each new chunk, and `on_unlink` the number of each removed
        segment. `recovery` holds the findings. Raises `StoreFailed` or `DiskFull`.
        """
        options = options or ChunkStoreOptions()
        ledger = SegmentLedger(options.remember)
        found = StoreRecovery(recent=RecentSegments(env.disk))
        steps = recover_in_steps(env.disk, ledger, found)
        while progress := await env.disk.run(lambda: next(steps, "")):
            on_progress(progress)
            await trio.lowlevel.checkpoint()
        if not found.segments:
            nonce = env.random.randbytes(records.NONCE)
            first = await env.disk.run(create_segment_file, env.disk, 1, nonce)
            found.segments[1] = found.recent.add(1, first, nonce, records.SEGMENT_HEADER)
            ledger.segments[1] = SegmentUsage()
        store = cls(env, options, ledger, found, on_put, on_unlink)
        for segment in list(found.segments.values()):
            if segment is store._active:
                continue
            if segment.covered < segment.size:
                with segment:
                    await env.disk.run(lambda s: s.open_file().fdatasync(), segment)
                await store._files.write_hint(segment, segment.size, len(segment.log))
            segment.log = bytearray()
        await store._files.free_pages(found.garbage)
        await store._recover_punched()
        await store.reap()
        return store

    async def _recover_punched(self) -> None:
        """Keep the marked chunks that are intact, and drop the others."""
        marks = self._punched
        found = self.recovery
        for chunk_id in sorted(marks.ids):
            with suppress(Corrupt, NotFound):
                await self.check(chunk_id)
                await self._disk.run(marks.remove, [chunk_id])
        found.suspects = [(i, reason) for i, reason in found.suspects if i not in marks.ids]
        with suppress(DiskFull):  # The next append tries again.
            await self._drop_punched()

    # ------------------------------------------------------------------------------------ writing

    def has(self, chunk_id: bytes) -> bool:
        """Whether the chunk is stored here."""
        return self.index.get(chunk_id) is not None

    def vanished(self) -> str:
        """See `SegmentFiles.vanished`."""
        return self._files.vanished()

    def condemned(self, chunk_id: bytes, stamp: int) -> bool:
        """See `SegmentLedger.condemned`."""
        return self._ledger.condemned(chunk_id, stamp)

    async def put(
        self,
        chunk_id: bytes,
        buffers: Sequence[Buffer],
        size: int,
        plain: int,
        stamp: int,
        *,
        moved: bool = False,
        copy: bool = False,
        pages: memoryview | None = None,
        reserve: int = 0,
    ) -> bool:
        """Append a verified, encoded chunk. Return False if it existed and was only touched.

        `pages` is a buffer from `allocate_record` that holds the chunk, and replaces `buffers`.
        `moved` means that other servers could store the chunk, so a nearly full disk refuses it.
        `copy` means that it comes from another server; it is skipped if it was collected after
        `stamp`. `reserve` is a share for `DiskWatch.check_write_to_reserve`. Raises `DiskFull` or
        `StoreFailed`.
        """
        if self.index.get(chunk_id) is None:
            if reserve > 0 and not moved:
                self.disk_watch.check_write_to_reserve(size, reserve)
            elif moved:
                self.disk_watch.check_move(size)
            else:
                self.disk_watch.check_write(size)
        write = PendingRecord(PUT, chunk_id, plain, stamp, buffers, size, pages, copy)
        new = await self._append([write])
        self._puts += new
        self._bytes += size * new
        if new and self._on_put is not None:
            self._on_put(chunk_id)
        return bool(new)

    async def renew(self, chunk_id: bytes, stamp: int) -> bool:
        """Renew the stamp of a chunk without a sync. Return False if the chunk is absent."""
        if self.index.get(chunk_id) is None:
            return False
        await self._check_files([chunk_id])
        await self._append([PendingRecord(TOUCH, chunk_id, 0, stamp)])
        return self.index.get(chunk_id) is not None

    async def touch(self, chunk_ids: Iterable[bytes], stamps: int | Sequence[int]) -> list[bool]:
        """Renew stamps durably, and return which chunks exist. Pass one stamp, or one per chunk."""
        ids = list(chunk_ids)
        each = [stamps] * len(ids) if isinstance(stamps, int) else stamps
        await self._check_files(ids)
        await self._append([PendingRecord(TOUCH, i, 0, s) for i, s in zip(ids, each, strict=True)])
        copies = [self.index.get(i) for i in ids]
        await self.sync()
        now = [self.index.get(i) for i in ids]
        if any(e and n and not e.same_record(n) for e, n in zip(copies, now, strict=True)):
            await self.sync()  # a chunk was moved meanwhile, so the first sync may have missed it
        self._touches += len(ids)
        return [e is not None and n is not None for e, n in zip(copies, now, strict=True)]

    async def _check_files(self, chunk_ids: Sequence[bytes]) -> None:
        """Fail the store if the file of one of these chunks is gone. A touch reads nothing."""

        def segments() -> set[int]:
            return {entry.segment for entry in map(self.index.get, chunk_ids) if entry}

        for number, text in (await self._files.lost(segments())).items():
            if number in segments():  # Otherwise compaction has removed it meanwhile.
                self._fail(text)

    async def delete(
        self, chunk_ids: Iterable[bytes], stamp: int, *, unwanted: bool = False
    ) -> list[bytes]:
        """Write durable tombstones, even for absent chunks, and free the space.

        With `unwanted`, a chunk that was put or touched after `stamp` stays. The check runs under
        the append lock, so no put can be acknowledged in between. Returns the chunks that stayed.
        """
        ids = list(chunk_ids)

        def goes(chunk_id: bytes, entry: ChunkEntry | None) -> bool:
            latest = entry.stamp if entry else self._ledger.quarantined_stamps.get(chunk_id, 0)
            return not unwanted or latest <= stamp

        gone = set(await self._remove(TOMBSTONE, ids, stamp, goes))
        return [i for i in ids if i not in gone]

    async def drop(
        self, chunk_ids: Iterable[bytes], goes: RemovalCheck = lambda *_: True
    ) -> list[bytes]:
        """Durably remove local copies without marking the chunks as garbage.

        `goes` decides about each copy under the append lock. Returns the chunks that were removed.
        """

        def held(chunk_id: bytes, entry: ChunkEntry | None) -> bool:
            return entry is not None and goes(chunk_id, entry)

        return await self._remove(DROP, chunk_ids, 0, held)

    async def quarantine_chunk(
        self, chunk_id: bytes, reason: str, *, unless_intact: bool = False
    ) -> bool:
        """Move a corrupt chunk from the index to the quarantine. Return False if nothing moved.

        A put may have replaced the copy since the caller found it corrupt. The new copy can be the
        only one of an acknowledged write, so `unless_intact` verifies it again under the lock.

        Raises `DiskFull` if the quarantine has no room. The copy then stays, because it may have
        the last intact version of a page.
        """
        async with self._quarantine_lock:
            entry = self.index.get(chunk_id)
            if entry is None:
                return False
            with self._segments[entry.segment] as segment:
                data, intact = await self._disk.run(_examine, segment, chunk_id, entry)
            if intact and unless_intact:
                return False
            place = entry.segment, entry.offset
            add = partial(self.quarantine.add, torn=chunk_id in self.quarantine.torn)
            await self._disk.run(add, chunk_id, *place, reason, data)
            await self._remove(DROP, [chunk_id], None, lambda _, now: entry.same_record(now))
            return True

    async def adopt_corrupt(self, chunk_id: bytes, data: bytes, stamp: int, *, torn: bool) -> None:
        """Add another server's corrupt copy durably to the quarantine. Raises as `put`."""
        async with self._quarantine_lock:
            self._check_failed()
            self.disk_watch.check_write(len(data))
            stamp = max(stamp, self._ledger.quarantined_stamps.get(chunk_id, 0))
            await self._remove(DROP, [chunk_id], stamp, lambda _, entry: entry is None)
            add = partial(self.quarantine.add, torn=torn)
            await self._disk.run(add, chunk_id, 0, 0, "corrupt on another server", data)

    async def give_up_corrupt(self, chunk_id: bytes, goes: Callable[[], bool]) -> bool:
        """Remove a corrupt copy that other servers have adopted, if `goes` still approves."""
        async with self._quarantine_lock:
            if not goes():
                return False
            if entry := self.index.get(chunk_id):  # The quarantine had no room for it.
                with self._segments[entry.segment] as segment:
                    _, intact = await self._disk.run(_examine, segment, chunk_id, entry)
                if not intact:
                    await self.drop([chunk_id], lambda _, now: entry.same_record(now))
            await self._disk.run(self.quarantine.remove, chunk_id)
            return True

    async def release_quarantine(self, chunk_id: bytes) -> None:
        """Remove a chunk from the quarantine if it has been repaired or collected."""
        async with self._quarantine_lock:  # a copy that is being quarantined is not a repaired one
            done = self.has(chunk_id) or self.condemned(chunk_id, 0)
            if done and chunk_id in self.quarantine.ids:
                await self._disk.run(self.quarantine.remove, chunk_id)

    async def sync(self) -> None:
        """Return when everything put, touched or deleted so far is durable."""
        self._check_failed()
        segment = self._active
        # Appends continue during the sync, and the hint may cover only what preceded it.
        synced_size = segment.size
        synced_log_size = len(segment.log)
        try:
            with segment:  # It may be sealed while a thread syncs it.
                await self._group.sync()
        except StoreFailed as e:
            self._fail(str(e))
            raise
        if synced_size - segment.covered >= self.options.hint_every and segment is self._active:
            await self._files.write_hint(segment, synced_size, synced_log_size)

    async def close(self) -> None:
        """Sync, write the hint of the active segment, close the files: the next start is quick."""
        if not self.failed:
            async with self._append_lock:
                await self.sync()
                active = self._active
                if active.covered < active.size:
                    await self._files.write_hint(active, active.size, len(active.log))
        for segment in self._segments.values():
            segment.close()

    def _active_file(self) -> DiskFile:
        return self._active.open_file()

    def _fail(self, reason: str) -> None:
        self.failed = self.failed or reason
        self._broken.set()

    async def wait_failed(self) -> str:
        """Wait until the store refuses writes, and return the reason."""
        await self._broken.wait()
        return self.failed

    def _check_failed(self) -> None:
        if self.failed:
            raise StoreFailed(f"the chunk store no longer accepts writes: {self.failed}")

    async def _append(self, writes: list[PendingRecord]) -> int:
        """Append records under the lock, and return the number of new chunks."""
        self._check_failed()
        try:
            self._append_lock.acquire_nowait()
        except trio.WouldBlock:
            await self._append_lock.acquire()
        try:
            if self._punched.ids:  # Otherwise a put or touch could rely on a destroyed copy.
                await self._drop_punched()
            return await self._write(writes)
        finally:
            self._append_lock.release()

    async def _write(self, writes: list[PendingRecord]) -> int:
        """Write records in one append and apply them to the ledger. The caller holds the lock."""
        wanted = (resolve_write(write, self._ledger) for write in writes)
        writes = [write for write in wanted if write is not None]
        if not writes:
            return 0
        self._check_failed()
        total = sum(w.size for w in writes) + len(writes) * records.RECORD_HEADER
        inline = total <= self.options.inline
        active = self._active
        pages = writes[0].pages
        if pages is not None:
            total = len(pages) + records.aligned(active.size) - active.size
        log_is_full = len(active.log) >= self.options.records * records.ENTRY_SIZE
        if log_is_full or (active.size + total > self.options.segment_size and active.log):
            await self._roll()
            active = self._active
        buffers: list[Buffer] = []
        for kind, chunk_id, extra, stamp, payload, size, *_ in writes:
            head = records.record_header(active.seed, kind, chunk_id, size, extra, stamp)
            buffers.append(head)
            buffers += payload
        try:
            expected = active.size
            if pages is not None:
                expected = records.aligned(expected)
                pages[: records.RECORD_HEADER] = buffers[0]
                at = await self._disk.run(active.open_file().append_pages, pages)
            elif inline:
                at = active.open_file().append(buffers)
            else:
                # Bypass the page cache: a large chunk is rarely read from any one replica.
                at = await self._disk.run(lambda: active.open_file().append(buffers, cached=False))
        except StoreFailed as e:
            self._fail(str(e))
            raise
        if at != expected:
            self._fail(f"segment {active.number} was changed by another process")
            raise StoreFailed(self.failed)
        active.size = at
        new = self._apply(active, writes)
        if pages is not None:
            active.size = at + len(pages)
        return new

    def _apply(self, active: OpenSegment, writes: list[PendingRecord]) -> int:
        """Account for written records. Count the new chunks, without those of compaction."""
        new = 0
        for kind, chunk_id, extra, stamp, _, size, *_, moved_from in writes:
            record = SegmentRecord(kind, active.size, chunk_id, size, extra, stamp)
            self._ledger.apply(active.number, record)
            active.log += records.entry(*record)
            active.size = record.end
            if moved_from:
                self._moved += records.RECORD_HEADER + size
            else:
                new += kind == PUT
        return new

    # ----------------------------------------------------------------------- segments and space

    async def _roll(self) -> None:
        """Seal the active segment and start the next one. The caller holds the append lock."""
        old = self._active
        try:
            # Use the group sync. The kernel reports a write error only once, perhaps to a sync that
            # is in progress, so a separate sync would prove nothing.
            await self._group.sync()
            await self._files.write_hint(old, old.size, len(old.log))
            nonce = self._random.randbytes(records.NONCE)
            number = old.number + 1
            file = await self._disk.run(create_segment_file, self._disk, number, nonce)
        except StoreFailed as e:
            self._fail(str(e))
            raise
        old.log = bytearray()
        new = self.recovery.recent.add(number, file, nonce, records.SEGMENT_HEADER)
        self._segments[number] = new
        self._ledger.segments[number] = SegmentUsage()
        self._active = new

    async def _remove(
        self, kind: int, chunk_ids: Iterable[bytes], stamp: int | None, goes: RemovalCheck
    ) -> list[bytes]:
        """Write a TOMBSTONE or DROP for each chunk that `goes` approves, and return those.

        If `stamp` is None, each record gets the stamp of the copy that it removes.
        """
        self._check_failed()
        async with self._append_lock:
            get = self.index.get
            ids = [i for i in dict.fromkeys(chunk_ids) if goes(i, get(i))]
            if not ids:
                return []
            freed = {i: e for i in ids if (e := get(i)) is not None}
            writes = [write for i in ids for write in self._removal(kind, i, stamp)]
            try:
                await self._write(writes)
            except DiskFull:
                with trio.CancelScope(shield=True):
                    await self._punch_early(freed)
                    await self._write(writes)
            with suppress(DiskFull):  # The next append tries again.
                await self._drop_punched(recorded=ids)
        await self.sync()
        await self._files.free_pages(freed.values())
        await self.reap()
        return ids

    def _removal(self, kind: int, chunk_id: bytes, stamp: int | None) -> list[PendingRecord]:
        """Return the records that remove a chunk; see `_remove`."""
        *older, last = self._ledger.segments_to_name(chunk_id)
        if stamp is None:
            entry = self.index.get(chunk_id)
            stamp = entry.stamp if entry else 0
        drops = [PendingRecord(DROP, chunk_id, n, 0) for n in older]
        return [*drops, PendingRecord(kind, chunk_id, last, stamp)]

    async def _punch_early(self, doomed: dict[bytes, ChunkEntry]) -> None:
        """Mark and punch chunks, to make room for their tombstones. The caller holds the lock."""
        left = [chunk_id for chunk_id, entry in doomed.items() if whole_pages(entry)]
        left.sort(key=lambda i: -doomed[i].stored)  # The first must make room for more marks.
        active = self._active.number
        try:
            while left and (count := await self._disk.run(self._punched.add, left, active)):
                with suppress(Busy):  # A segment that cannot be opened has failed the store.
                    await self._files.free_pages(doomed[i] for i in left[:count])
                del left[:count]
        except StoreFailed as e:
            self._fail(str(e))
            raise

    async def _drop_punched(self, recorded: Iterable[bytes] = ()) -> None:
        """Replace all marks by durable records, or raise `DiskFull`. The caller holds the lock."""
        marks = self._punched
        if not marks.ids:
            return
        writes = []
        for chunk_id in sorted(marks.ids.difference(recorded)):
            # With None, the record keeps the stamp of a quarantined copy for its replacement.
            writes += self._removal(DROP, chunk_id, None if chunk_id in self.quarantine.ids else 0)
        await self._write(writes)
        await self.sync()
        await self._disk.run(marks.remove, sorted(marks.ids))

    async def punch(self, number: int, holes: Sequence[records.Hole]) -> None:
        """See `SegmentFiles.punch`."""
        await self._files.punch(number, holes)

    async def reap(self) -> None:
        """Unlink unneeded segments in order, so that a tombstone always outlives its PUT."""
        async with self._reaping:
            numbers = self._ledger.removable(self._active.number)
            if numbers:
                await self.sync()  # the records that supersede theirs must be durable
            for number in numbers:
                await self._files.unlink(number)
                self._ledger.forget(number)
                if self._on_unlink is not None:
                    self._on_unlink(number)
                self._files.forget(number)

    # ------------------------------------------------------------ rewriting, see `compaction`

    async def space(self) -> list[SegmentSpace]:
        """Return the allocated and the live bytes of each segment."""
        taken = await self._files.allocated()
        return [
            SegmentSpace(number, size, self._ledger.segments[number].needed)
            for number, size in taken.items()
            if number in self._segments
        ]

    async def seal(self, number: int) -> None:
        """Start a new segment if segment `number` is the active one."""
        async with self._append_lock:
            self._check_failed()
            if self._active.number == number:
                await self._roll()

    async def log_of(self, number: int) -> bytes:
        """Return the encoded `records.entry` values of a segment, or none if it was removed."""
        segment = self._segments.get(number)
        if segment is None or segment is self._active:
            return bytes(segment.log) if segment else b""
        with segment:
            return await self._disk.run(read_log, self._disk, segment)

    def needed(self, number: int, record: SegmentRecord) -> bool:
        """Whether the next start needs this record of a segment."""
        entry = self.index.get(record.chunk_id)
        if record.type == PUT:
            return entry is not None and entry[:2] == (number, record.payload)
        if record.type == TOUCH:
            return entry is not None and entry.touched == number and entry.stamp == record.stamp
        return True  # it may be the answer to a PUT in the same segment

    async def read_live(
        self, number: int, puts: Sequence[SegmentRecord]
    ) -> tuple[list[tuple[SegmentRecord, bytes]], list[tuple[bytes, str]]]:
        """Read and verify chunks. Return the good ones, and the bad ones that are still live."""
        segment = self._segments.get(number)
        if segment is None:
            return [], []
        with segment:
            good, bad = await self._disk.run(lambda: read_verified(segment.open_file(), puts))
        held = {r.chunk_id for r in puts if self.needed(number, r)}  # the others were deleted
        return good, [(i, reason) for i, reason in bad if i in held]

    async def rewrite(
        self, number: int, written: Iterable[SegmentRecord], data: Iterable[bytes] = ()
    ) -> int:
        """Append the records of a segment that are still needed, and return the bytes written.

        `data` holds the payloads of the PUTs. Stamps are kept. Call `retire` after the last batch.
        """
        payloads = iter(data)
        writes = []
        for r in written:
            buffers = [next(payloads)] if r.type == PUT else []
            writes.append(
                PendingRecord(
                    r.type, r.chunk_id, r.extra, r.stamp, buffers, r.size, moved_from=number
                )
            )
        before = self._moved
        await self._append(writes)
        return self._moved - before

    async def retire(self, number: int) -> bool:
        """Unlink a segment that has been rewritten. Return False if it still holds a chunk."""
        if number in self._segments:
            # `rewrite` has replaced the tombstones that PUTs in other segments still need.
            self._ledger.segments[number].killed.clear()
            await self.reap()
        return number not in self._segments

    # ------------------------------------------------------------------------------------ reading

    async def read(
        self, chunk_id: bytes, first: int = 0, count: int = -1
    ) -> tuple[int, list[Buffer]]:
        """See `StoredChunkReader.read`."""
        return await self.reader.read(chunk_id, first, count)

    async def check(self, chunk_id: bytes) -> int:
        """Read and verify the whole copy; returns its stored length.  Raises as `read`."""
        _, buffers = await self.read(chunk_id)
        await self._disk.run(chunks.verify, buffers[0], chunk_id)
        return len(buffers[0])

    async def read_unverified(self, chunk_id: bytes) -> tuple[bytes, int]:
        """Return the bytes and the stamp of a copy, even of a quarantined one. Raises as `read`."""
        if entry := self.index.get(chunk_id):
            with suppress(NotFound):  # The copy has moved to the quarantine meanwhile.
                _, buffers = await self.read(chunk_id)
                return b"".join(buffers), entry.stamp
        stamp = self._ledger.quarantined_stamps.get(chunk_id, 0)
        if self.is_quarantined(chunk_id):
            data = await self._disk.run(self.quarantine.read, chunk_id)
            if data:
                return data, stamp
        raise NotFound(f"chunk {chunk_id.hex()[:16]} is not on this chunkserver")

    def is_quarantined(self, chunk_id: bytes) -> bool:
        """Whether the quarantine lists a copy of a chunk that has not been collected."""
        return chunk_id in self.quarantine.ids and not self.condemned(chunk_id, 0)

    def statistics(self) -> dict[str, int]:
        """Counts for status pages."""
        return {
            "chunks": len(self.index),
            "stored_bytes": self.index.stored_bytes,
            "segments": len(self._segments),
            "quarantined": len(self.quarantine.ids),
            "verdicts": len(self._ledger.dead),
            "log_bytes": len(self._active.log),
            "moved_bytes": self._moved,
            "puts": self._puts,
            "put_bytes": self._bytes,
            "touches": self._touches,
            "syncs": self._group.statistics()["syncs"],
        }


def _examine(segment: OpenSegment, chunk_id: bytes, entry: ChunkEntry) -> tuple[bytes, bool]:
    """Return what can be read of a copy, and whether it is intact."""
    file = segment.open_file()
    try:
        data = file.pread(entry.stored, entry.offset)
    except StoreFailed:
        return read_around_errors(file, entry.stored, entry.offset), False
    try:
        chunks.verify(data, chunk_id)
    except Corrupt:
        return data, False
    return data, True


def allocate_record(size: int) -> tuple[memoryview, memoryview]:
    """Allocate aligned pages for the record of a chunk. Return them, and the chunk's part.

    Fill that part, then pass the pages to `SegmentStore.put`.
    """
    end = records.RECORD_HEADER + size
    pages = allocate_aligned(records.aligned(end))
    pages[end:] = bytes(len(pages) - end)
    return pages, pages[records.RECORD_HEADER : end]
