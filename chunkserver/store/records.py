"""The formats of segment files and hint files: encoding, decoding and scanning.

A segment is a header and then records, append-only.  Big endian:

    segment header   magic b"DFSG", version u8, 0 u8, 0 u16, number u64, nonce 16, CRC-32 u32
    record           magic b"DFSR", version u8, type u8, 0 u16, chunk id 32, size u32, extra u32,
                     stamp u64 (ns), CRC-32 u32; then `size` bytes: the encoded chunk of a PUT

    PUT        extra = plain length
    TOMBSTONE  the chunk is garbage, says the collector; extra = number of the segment of the PUT
    TOUCH      a put without bytes: renews the stamp
    DROP       this copy is gone (quarantined, or handed to a replica), which says nothing about the
               chunk; extra as in TOMBSTONE; stamp = that of a quarantined copy, for the next one

The CRC covers only the segment's random nonce and the record header. The nonce never leaves the
server, so a client cannot store data that a scan of a damaged segment would mistake for a record.
The payload needs no CRC, because a chunk is verified against its ID.

A large record may begin at the next multiple of 4096 (`ALIGN`) and pad the file to such a multiple,
so that it can be written with O_DIRECT. The padding is zeros. Dead records may be replaced by
holes: whole pages of zeros, which can begin and end anywhere in a record.

A hint file repeats the record headers of a segment up to the offset `covered`. All data below that
offset was synced before the hint was written:

    magic b"DFSH", version u8, 0 u8, 0 u16, number u64, nonce 16, covered u64, count u64
    entries: type u8, offset u32 (of the record), id 32, size u32, extra u32, stamp u64
    CRC-32 u32 over all of it
"""

import struct
from collections.abc import Callable, Iterable, Iterator
from itertools import repeat
from typing import NamedTuple

from dfs.base.hashing import crc32
from dfs.errors import Corrupt

VERSION = 1
PUT, TOMBSTONE, TOUCH, DROP = 1, 2, 3, 4

_SEGMENT = struct.Struct(">4sBBHQ16s")
_RECORD = struct.Struct(">4sBBH32sIIQ")
_HINT = struct.Struct(">4sBBHQ16sQQ")
_ENTRY = struct.Struct(">BI32sIIQ")
_CRC = struct.Struct(">I")
SEGMENT_HEADER = _SEGMENT.size + _CRC.size
RECORD_HEADER = _RECORD.size + _CRC.size
ENTRY_SIZE = _ENTRY.size
NONCE = 16
ALIGN = 4096
WINDOW = 1 << 20  # bytes read at a time while looking for the next record in damage
_PAGE = bytes(ALIGN)

Read = Callable[[int, int], bytes]  # (length, offset) -> bytes, shorter at the end of the file


class SegmentRecord(NamedTuple):
    """The header of a record; `offset` is where the record starts in its segment."""

    type: int
    offset: int
    chunk_id: bytes
    size: int
    extra: int
    stamp: int

    @property
    def payload(self) -> int:
        """Offset of the encoded chunk."""
        return self.offset + RECORD_HEADER

    @property
    def end(self) -> int:
        """Offset of whatever follows the record."""
        return self.offset + RECORD_HEADER + self.size


class Hole(NamedTuple):
    """A range of whole pages that can be freed. `end` is exclusive."""

    start: int
    end: int


class SegmentScan(NamedTuple):
    """The records and the damage that a scan of a segment found."""

    records: list[SegmentRecord]
    gaps: list[tuple[int, int]]  # [start, end) where no record header could be read
    end: int  # where the last record ends; what follows is a torn tail


def aligned(offset: int) -> int:
    """The first offset at or after this one where a large record may begin."""
    return -(-offset // ALIGN) * ALIGN


def holes(written: Iterable[SegmentRecord], needed: Callable[[SegmentRecord], bool]) -> list[Hole]:
    """Return the whole pages that only unneeded records occupy, among consecutive records."""
    out: list[Hole] = []
    start = -1  # where the records begin that are not needed
    end = 0
    for record in written:
        if not needed(record):
            start = record.offset if start < 0 else start
            end = record.end
        elif start >= 0:
            _add_hole(out, start, record.offset)
            start = -1
    if start >= 0:
        _add_hole(out, start, end)
    return out


def _add_hole(out: list[Hole], start: int, end: int) -> None:
    first = aligned(start)
    last = end // ALIGN * ALIGN
    if first < last:
        out.append(Hole(first, last))


def segment_header(number: int, nonce: bytes) -> bytes:
    """Header of a new segment."""
    fixed = _SEGMENT.pack(b"DFSG", VERSION, 0, 0, number, nonce)
    return fixed + _CRC.pack(crc32(fixed))


def parse_segment_header(data: bytes, number: int) -> bytes:
    """The nonce of segment `number`; raises `Corrupt`."""
    if len(data) < SEGMENT_HEADER:
        raise Corrupt(f"the header of segment {number} is truncated")
    magic, version, _, _, found, nonce = _SEGMENT.unpack_from(data)
    if (
        magic != b"DFSG"
        or version != VERSION
        or found != number
        or _CRC.unpack_from(data, _SEGMENT.size)[0] != crc32(data[: _SEGMENT.size])
    ):
        raise Corrupt(f"segment {number} has no valid header of version {VERSION}")
    return bytes(nonce)


def record_header(
    seed: int, kind: int, chunk_id: bytes, size: int, extra: int, stamp: int
) -> bytes:
    """Header of a record; `seed` is `crc32(nonce)` of its segment."""
    fixed = _RECORD.pack(b"DFSR", VERSION, kind, 0, chunk_id, size, extra, stamp)
    return fixed + _CRC.pack(crc32(fixed, seed))


def parse_record(data: bytes | memoryview, seed: int, offset: int) -> SegmentRecord | None:
    """Parse the record header at the start of `data`. Return None if it is not valid."""
    if len(data) < RECORD_HEADER:
        return None
    magic, version, kind, _, chunk_id, size, extra, stamp = _RECORD.unpack_from(data)
    if magic != b"DFSR" or version != VERSION or not PUT <= kind <= DROP:
        return None
    if _CRC.unpack_from(data, _RECORD.size)[0] != crc32(data[: _RECORD.size], seed):
        return None
    return SegmentRecord(kind, offset, chunk_id, size, extra, stamp)


def scan(read: Read, start: int, size: int, seed: int) -> SegmentScan:
    """Read the record headers in `[start, size)`, skipping payloads.

    Zeros up to a multiple of `ALIGN` are no damage.  Where a header is damaged, the scan looks for
    the next valid one and notes the gap, unless there is a hole in it.
    """
    records: list[SegmentRecord] = []
    gaps: list[tuple[int, int]] = []
    at = end = start
    while at < size:
        record = parse_record(read(RECORD_HEADER, at), seed, at)
        if record is not None and record.end <= size:
            records.append(record)
            at = end = record.end
            continue
        up = min(aligned(at), size)
        if up > at and not any(read(up - at, at)):
            at = up  # zeros before a large record, or after the last one
            if at == size:
                end = at
            continue
        found = _next(read, at + 1, size, seed)
        if found < 0:
            break
        if not _has_hole(read, end, found):
            gaps.append((end, found))
        at = found
    return SegmentScan(records, gaps, end)


def _has_hole(read: Read, start: int, end: int) -> bool:
    """Whether `[start, end)` is all zeros or overlaps a whole page of zeros.

    The preceding record may have been dead too, and may end inside the hole.
    """
    if end - start < 2 * ALIGN and not any(read(end - start, start)):
        return True
    for window in range(start // ALIGN * ALIGN, end - ALIGN + 1, WINDOW):
        data = read(min(WINDOW, end - window), window)
        if any(data.startswith(_PAGE, at) for at in range(0, len(data), ALIGN)):
            return True
    return False


def _next(read: Read, start: int, size: int, seed: int) -> int:
    """Offset of the first whole record at or after `start`, -1 if there is none."""
    at = start
    while at < size:
        window = read(WINDOW + RECORD_HEADER, at)
        hit = window.find(b"DFSR")
        while 0 <= hit < WINDOW:
            head = memoryview(window)[hit : hit + RECORD_HEADER]
            record = parse_record(head, seed, at + hit)
            if record is not None and record.end <= size:
                return at + hit
            hit = window.find(b"DFSR", hit + 1)
        at += WINDOW
    return -1


def entry(kind: int, offset: int, chunk_id: bytes, size: int, extra: int, stamp: int) -> bytes:
    """One hint entry."""
    return _ENTRY.pack(kind, offset, chunk_id, size, extra, stamp)


def encode_hint(number: int, nonce: bytes, covered: int, log: bytes | bytearray) -> bytes:
    """A hint file; `log` is the concatenated `entry`s of all the records below `covered`."""
    count = len(log) // ENTRY_SIZE
    body = _HINT.pack(b"DFSH", VERSION, 0, 0, number, nonce, covered, count) + log
    return body + _CRC.pack(crc32(body))


def entries(log: bytes | bytearray | memoryview) -> Iterator[SegmentRecord]:
    """The records of concatenated `entry`s."""
    return map(tuple.__new__, repeat(SegmentRecord), _ENTRY.iter_unpack(log))  # a faster `_make`


def decode_hint(data: bytes, number: int) -> tuple[bytes, int, memoryview]:
    """`(nonce, covered, entries)` of a hint file; raises `Corrupt`."""
    body = memoryview(data)[: -_CRC.size]
    if (
        len(data) < _HINT.size + _CRC.size
        or _CRC.unpack_from(data, len(body))[0] != crc32(body)
        or data[:4] != b"DFSH"
        or data[4] != VERSION
    ):
        raise Corrupt(
            f"the hint file of segment {number} is not a valid hint file of version {VERSION}"
        )
    _, _, _, _, found, nonce, covered, count = _HINT.unpack_from(body)
    log = body[_HINT.size :]
    if found != number or len(log) != count * ENTRY_SIZE:
        raise Corrupt(f"the hint file of segment {number} does not belong to it")
    return bytes(nonce), covered, log
