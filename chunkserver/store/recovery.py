"""Recovery of the segment store at startup.

Recovery replays the segments in order, from the hint as far as it reaches and then by scanning
record headers. It then verifies every live chunk that no hint covers, because a crash may keep a
header and lose its data. That is nothing after a clean stop, and 64 MiB or at most one segment
after a crash. Such data is also rewritten before it is read (`dfs.disk.resync`): an earlier sync
may have failed, yet a repeated put of the chunk would be acknowledged.

A bad chunk most likely was never synced. It may also have decayed after its sync, because the hint
lags, so its bytes go to the quarantine. A bad tail is then truncated, and a bad chunk before good
ones is a *suspect*, which the server drops. "Crash recovery" in `../README.md` lists all cases.

A *hint* is a file that repeats a segment's record headers up to the offset `covered`, below which
all data was synced. A segment's `log` holds such headers in memory. Its *nonce* is a random value
that is needed to check the CRCs of its records (`records.py`).
"""

from collections.abc import Callable, Container, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from dfs.chunks import format as chunks
from dfs.chunkserver.store import records
from dfs.chunkserver.store.index import ChunkEntry
from dfs.chunkserver.store.ledger import SegmentLedger, SegmentUsage
from dfs.chunkserver.store.open_segments import SEGMENTS, OpenSegment, RecentSegments, segment_name
from dfs.chunkserver.store.punch_marks import PunchMarks
from dfs.chunkserver.store.quarantine import Quarantine, read_around_errors
from dfs.chunkserver.store.records import PUT, TOUCH, SegmentRecord
from dfs.disk.resync import resync_range
from dfs.env import Disk, DiskFile
from dfs.errors import Corrupt, DfsError, DiskFull, NotFound, StoreFailed

QUARANTINE = "quarantine"
STEP = 32  # segments after which a start reports its progress and can be interrupted


def hint_name(number: int) -> str:
    """Name of a hint file."""
    return f"{SEGMENTS}/{number:08d}.hint"


@dataclass(slots=True)
class StoreRecovery:
    """The result of recovery. The texts are messages for the operator."""

    segments: dict[int, OpenSegment] = field(default_factory=dict)
    suspects: list[tuple[bytes, str]] = field(default_factory=list)  # indexed, but corrupt
    kept: list[bytes] = field(default_factory=list)  # the same, with no room in the quarantine
    missing: list[tuple[bytes, str]] = field(default_factory=list)  # lost with their segment
    garbage: list[ChunkEntry] = field(default_factory=list)  # dead chunks whose space may be in use
    # The earlier copies of each chunk, which are used if its newest PUT is torn.
    older: dict[bytes, list[ChunkEntry]] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)  # normal after a crash
    errors: list[str] = field(default_factory=list)  # damage
    hashed: int = 0  # bytes verified
    recent: RecentSegments = field(default_factory=RecentSegments)


def recover_in_steps(disk: Disk, ledger: SegmentLedger, found: StoreRecovery) -> Iterator[str]:
    """Rebuild the ledger in blocking steps, and yield the progress between them.

    Raises `StoreFailed` when the disk fails.
    """
    disk.mkdir(SEGMENTS)
    disk.mkdir(QUARANTINE)
    names = disk.listdir(SEGMENTS)
    numbers = sorted(int(n[:-4]) for n in names if n.endswith(".seg") and n[:-4].isdigit())
    gone = {int(n[:-5]) for n in names if n.endswith(".hint")}.difference(numbers)
    unproven: dict[int, list[SegmentRecord]] = {}  # segment -> records that no hint covers
    lost: dict[bytes, int] = {}  # chunk id -> number of the segment that is gone with a copy
    for done, number in enumerate(sorted(gone.union(numbers))):
        if done and not done % STEP:
            yield f"{done:,} of {len(gone) + len(numbers):,} segments"
        if number in gone:
            lost |= dict.fromkeys(_vanished(disk, number, found), number)
        elif unhinted := _load(disk, ledger, number, found, lost):
            unproven[number] = unhinted
    _report_lost(disk, gone, lost, ledger, found)
    last = numbers[-1] if numbers else 0
    keep = partial(_keep, Quarantine(disk), PunchMarks(disk).ids, ledger, found)
    for number, written in unproven.items():
        with found.segments[number]:
            _verify_unhinted(ledger, number, written, found, keep, is_last=number == last)


def _load(
    disk: Disk, ledger: SegmentLedger, number: int, found: StoreRecovery, lost: dict[bytes, int]
) -> list[SegmentRecord]:
    """Open and replay one segment, and return the records that no hint covers.

    Chunks that the segment deletes or drops are removed from `lost`.
    """
    name = segment_name(number)
    file = disk.open(name)
    size = file.size()
    nonce, covered, hinted = _hint(disk, number, size, found)
    try:
        nonce = records.parse_segment_header(file.pread(records.SEGMENT_HEADER, 0), number)
    except Corrupt as e:
        if size < records.SEGMENT_HEADER:
            file.close()
            disk.unlink(name)
            disk.sync_dir(SEGMENTS)
            found.notes.append(f"removed {disk.path(name)}: a crash interrupted its creation")
            return []
        if not nonce:
            file.close()
            disk.rename(name, f"{QUARANTINE}/{number:08d}.seg")
            disk.sync_dir(SEGMENTS)
            disk.sync_dir(QUARANTINE)
            found.errors.append(f"{e}; moved to {disk.path(QUARANTINE)}, {size} bytes")
            return []
        found.errors.append(f"{e}; reading the segment through its hint file")
    if size == records.SEGMENT_HEADER:  # empty: its directory entry may not be durable yet
        content = file.pread(size, 0)
        file.close()
        disk.write_atomic(name, content)
        file = disk.open(name)
    if covered < size:
        resync_range(file, covered, size)
    sealed = found.segments.get(found.recent.newest)
    if sealed is not None and sealed.covered >= sealed.size:
        sealed.log = bytearray()  # All logs together would be as large as the index.
    segment = found.recent.add(number, file, nonce, size)
    segment.covered = covered
    found.segments[number] = segment
    ledger.segments[number] = SegmentUsage()
    scanned = records.scan(file.pread, covered, size, segment.seed)
    for start, end in scanned.gaps:
        found.errors.append(f"{disk.path(name)}: {end - start} damaged bytes skipped at {start}")
    if scanned.end < size:
        _truncate(segment, scanned.end, found)
    for record in records.entries(hinted):
        ledger.apply(number, record)
    for record in scanned.records:
        if (dead := ledger.apply(number, record)) is None:
            continue
        if record.type == PUT:  # a copy of an older record, for example by compaction
            found.older.setdefault(record.chunk_id, []).append(dead)
        else:
            found.garbage.append(dead)
    segment.log += hinted
    segment.log += b"".join(records.entry(*record) for record in scanned.records)
    if lost:
        for record in records.entries(segment.log):
            if record.type not in (PUT, TOUCH):
                lost.pop(record.chunk_id, None)
    return scanned.records


def _hint(
    disk: Disk, number: int, size: int, found: StoreRecovery
) -> tuple[bytes, int, memoryview]:
    """Return `(nonce, covered, entries)`. The nonce is empty if there is no readable hint."""
    name = hint_name(number)
    nothing = (b"", records.SEGMENT_HEADER, memoryview(b""))
    try:
        file = disk.open(name)
    except NotFound:
        return nothing
    try:
        nonce, covered, hinted = records.decode_hint(file.pread(file.size(), 0), number)
    except (Corrupt, StoreFailed) as e:
        found.errors.append(f"{e}; scanning the segment instead")
        return nothing
    finally:
        file.close()
    if covered > size:
        found.errors.append(
            f"{disk.path(segment_name(number))} has {size} bytes, but {covered} were synced; "
            "scanning what is left"
        )
        return nonce, records.SEGMENT_HEADER, memoryview(b"")
    return nonce, covered, hinted


def read_log(disk: Disk, segment: OpenSegment) -> bytes:
    """The entries of all records of a sealed segment, from its hint if that is good; blocking."""
    with suppress(NotFound, Corrupt):
        file = disk.open(hint_name(segment.number))
        try:
            _, covered, log = records.decode_hint(file.pread(file.size(), 0), segment.number)
        finally:
            file.close()
        if covered >= segment.size:
            return bytes(log)
    scanned = records.scan(
        segment.open_file().pread, records.SEGMENT_HEADER, segment.size, segment.seed
    )
    return b"".join(records.entry(*r) for r in scanned.records)


def _vanished(disk: Disk, number: int, found: StoreRecovery) -> list[bytes]:
    """Return the chunks that a hint lists for a segment file that has disappeared."""
    # The segment's size is unknown, so pass one that no hint can exceed.
    _, _, hinted = _hint(disk, number, 1 << 62, found)
    held: dict[bytes, None] = {}
    for record in records.entries(hinted):
        if record.type == PUT:
            held[record.chunk_id] = None
        elif record.type != TOUCH:
            held.pop(record.chunk_id, None)
    return list(held)


def _report_lost(
    disk: Disk, gone: set[int], lost: dict[bytes, int], ledger: SegmentLedger, found: StoreRecovery
) -> None:
    """Report the chunks that were lost with whole segments.

    The hint stays until all its chunks are repaired, and so do the tombstones of collected ones.
    """
    held: dict[int, list[bytes]] = {number: [] for number in sorted(gone)}
    for chunk_id, number in lost.items():
        held[number].append(chunk_id)
    for number, ids in held.items():
        missing = {i for i in ids if ledger.index.get(i) is None}
        if not missing:
            disk.unlink(hint_name(number))
            continue
        ledger.vanished |= {0, number}  # the deletion of an absent chunk names segment 0
        for chunk_id in [i for i in ids if i not in missing]:
            ledger.note_dead_put(chunk_id, number)
        found.errors.append(
            f"{disk.path(segment_name(number))} is gone, {len(missing)} chunks lost"
        )
        found.missing += [(i, f"segment {number} is gone") for i in sorted(missing)]


def _truncate(segment: OpenSegment, end: int, found: StoreRecovery) -> None:
    found.notes.append(f"segment {segment.number}: cut {segment.size - end} torn bytes at {end}")
    segment.open_file().truncate(end)
    segment.size = end


def _verify_unhinted(
    ledger: SegmentLedger,
    number: int,
    written: list[SegmentRecord],
    found: StoreRecovery,
    keep: Callable[[bytes, ChunkEntry, str], bool],
    *,
    is_last: bool,
) -> None:
    """Verify the live chunks among `written`, truncate a bad tail and report other bad chunks.

    A torn copy of a chunk that has an older, good record is erased, and the older record is used.
    """
    segment = found.segments[number]
    file = segment.open_file()
    bad: dict[int, str] = {}  # offset of a record -> why it is bad
    replaced: set[int] = set()  # offsets of the bad records that have a good older copy
    for record in written:
        entry = ledger.index.get(record.chunk_id)
        if record.type != PUT or entry is None:
            continue
        if (entry.segment, entry.offset) != (number, record.payload):
            continue
        try:
            _verify(file, record.chunk_id, entry, found)
        except DfsError as e:
            if (older := _newest_good_copy(record.chunk_id, found)) is not None:
                ledger.revert_to(record.chunk_id, older)
                replaced.add(record.offset)
            if older is not None or keep(record.chunk_id, entry, str(e)):
                bad[record.offset] = str(e)
    while is_last and written and written[-1].offset in bad:
        record = written.pop()
        del bad[record.offset]
        if record.offset in replaced:
            replaced.remove(record.offset)
        else:
            ledger.discard(record.chunk_id)
        del segment.log[-records.ENTRY_SIZE :]
        _truncate(segment, record.offset, found)
    if replaced:
        _erase(segment, written, replaced, found)
    found.suspects += [
        (r.chunk_id, bad[r.offset]) for r in written if r.offset in bad and r.offset not in replaced
    ]


def _keep(
    quarantine: Quarantine,
    deleted: Container[bytes],
    ledger: SegmentLedger,
    found: StoreRecovery,
    chunk_id: bytes,
    entry: ChunkEntry,
    reason: str,
) -> bool:
    """Copy a bad chunk to the quarantine. Return False if it must stay in its segment instead."""
    if chunk_id in deleted:
        return True
    file = found.segments[entry.segment].open_file()
    data = read_around_errors(file, entry.stored, entry.offset)
    try:
        quarantine.add(chunk_id, entry.segment, entry.offset, reason, data, torn=True)
    except DiskFull:
        found.kept.append(chunk_id)
        return False
    ledger.quarantined_stamps[chunk_id] = entry.stamp
    return True


def _verify(file: DiskFile, chunk_id: bytes, entry: ChunkEntry, found: StoreRecovery) -> None:
    """Raise `DfsError` unless the entry points to an intact chunk with this ID."""
    data = file.pread(entry.stored, entry.offset)
    header = chunks.verify(data, chunk_id)
    if header.length != entry.plain:
        raise Corrupt(f"record and chunk {chunk_id.hex()[:16]} differ in length")
    found.hashed += len(data)


def _newest_good_copy(chunk_id: bytes, found: StoreRecovery) -> ChunkEntry | None:
    for entry in reversed(found.older.get(chunk_id, [])):
        segment = found.segments.get(entry.segment)
        if segment is not None:
            with segment:
                file = segment.open_file()
                with suppress(DfsError):  # try the next older record
                    _verify(file, chunk_id, entry, found)
                    return entry
    return None


def _erase(
    segment: OpenSegment, written: list[SegmentRecord], offsets: set[int], found: StoreRecovery
) -> None:
    """Remove records from a segment and its log, as if they had never been written."""
    for record in written:
        if record.offset in offsets:
            segment.open_file().pwrite(bytes(records.RECORD_HEADER), record.offset)
            segment.open_file().punch(record.payload, record.size)
    segment.open_file().fdatasync()
    del segment.log[len(segment.log) - len(written) * records.ENTRY_SIZE :]
    left = [r for r in written if r.offset not in offsets]
    segment.log += b"".join(records.entry(*r) for r in left)
    found.notes.append(
        f"segment {segment.number}: dropped {len(offsets)} torn records; the older records of"
        " these chunks are good"
    )
