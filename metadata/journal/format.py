"""The on-disk format of the journal log, and how recovery distinguishes a torn tail from damage.

Format 1, little-endian.  File `<12 digits>.log`:

    header   magic "dfsjrnl\\n" | u16 format | u64 segment number | u32 crc of the above
    record   u32 crc of the rest | u32 length of the body | u8 kind | 16s volume | body
    body     PROMISED  u64 round | u16 node
             ENTRY     u64 seq | u64 round | u16 node | u8 chosen | 32s prev_hash | payload
             BASE      msgpack (seq, hash, version, members, genesis, promised)
             MARK      "dfsmark\\n" | u64 segment number | u64 own offset | u64 synced

The last segment may end in preallocated zeros.

A MARK precedes each batch, and follows the last one when the log becomes idle. It states that the
segment was durable up to `synced`. An unreadable record was once durable if a later mark covers it,
or if its segment is not the last. Promises may then be lost, so the node must stop voting
(`StoreFailed`). Otherwise nothing after the bad record was acknowledged, and the segment is
truncated there. Data that no mark covers is rewritten, because the next mark will declare it
synced. The file `<directory>.made` records that a log was created, so an empty directory beside it
means data loss.
"""

from struct import Struct
from typing import cast

from dfs.base.codec import pack, unpack
from dfs.base.hashing import crc32
from dfs.errors import Corrupt, DfsError
from dfs.metadata.journal.records import BASE, ENTRY, F_KIND, PROMISED, EntryRecord, Record

MAGIC, MARK_MAGIC, FORMAT = b"dfsjrnl\n", b"dfsmark\n", 1
MARK = 4

HEADER = Struct("<8sHQI")
RECORD = Struct("<IIB16s")
_PROMISED = Struct("<QH")
_ENTRY = Struct("<QQHB32s")
_MARK = Struct("<8sQQQ")
_NO_VOLUME = bytes(16)
_MARK_AT = RECORD.size  # where MARK_MAGIC stands in a mark
MARK_SIZE = RECORD.size + _MARK.size


def encode(volume: bytes, record: Record) -> list[bytes]:
    """One record as buffers."""
    payload = b""
    if record[F_KIND] == ENTRY:
        _, seq, ballot, prev_hash, payload, chosen = record
        body = _ENTRY.pack(seq, *ballot, chosen, prev_hash)
    elif record[F_KIND] == PROMISED:
        body = _PROMISED.pack(*record[1])
    else:
        body = pack(record[1:])
    return _frame(record[F_KIND], volume, body, payload)


def _frame(kind: int, volume: bytes, body: bytes, payload: bytes = b"") -> list[bytes]:
    head = RECORD.pack(0, len(body) + len(payload), kind, volume)[4:] + body
    crc = crc32(payload, crc32(head)) if payload else crc32(head)
    head = crc.to_bytes(4, "little") + head
    return [head, payload] if payload else [head]


def decode(kind: int, body: bytes) -> Record:
    """The record of a body whose CRC was right."""
    if kind == ENTRY:
        return decode_entry(body)
    if kind == PROMISED:
        return (PROMISED, _PROMISED.unpack(body))
    return cast("Record", (BASE, *unpack(body)))


def decode_entry(body: bytes) -> EntryRecord:
    """Like `decode`, for an ENTRY."""
    seq, round_, node, chosen, prev_hash = _ENTRY.unpack_from(body)
    return (ENTRY, seq, (round_, node), prev_hash, body[_ENTRY.size :], bool(chosen))


def mark(number: int, offset: int, synced: int) -> bytes:
    """A MARK at `offset` of segment `number`."""
    return _frame(MARK, _NO_VOLUME, _MARK.pack(MARK_MAGIC, number, offset, synced))[0]


def header(number: int) -> bytes:
    """The header of segment `number`."""
    head = HEADER.pack(MAGIC, FORMAT, number, 0)[:-4]
    return head + crc32(head).to_bytes(4, "little")


def record_at(data: memoryview, offset: int) -> tuple[int, bytes, int] | None:
    """(kind, volume, end) of the record at `offset`, None if it is not intact."""
    start = offset + RECORD.size
    if start > len(data):
        return None
    crc, length, kind, volume = RECORD.unpack_from(data, offset)
    end = start + length
    if end > len(data) or crc32(data[offset + 4 : end]) != crc:
        return None
    return kind, volume, end


def _furthest_synced(data: bytes, number: int, start: int) -> int:
    """The furthest offset that marks at or after `start` call synced."""
    view = memoryview(data)
    synced = 0
    at = data.find(MARK_MAGIC, start)
    while at >= 0:
        offset = at - _MARK_AT
        if offset >= start and record_at(view, offset) is not None:
            _, own_number, own, done = _MARK.unpack_from(data, at)
            if (own_number, own) == (number, offset):
                synced = max(synced, done)
        at = data.find(MARK_MAGIC, at + 1)
    return synced


def proven(data: bytes, number: int, end: int) -> int:
    """The offset up to which the last mark before `end` declares the segment durable."""
    view = memoryview(data)
    at = data.rfind(MARK_MAGIC, 0, end)
    while at >= 0:
        offset = at - _MARK_AT
        if offset >= HEADER.size and record_at(view, offset) is not None:
            _, own_number, own, done = _MARK.unpack_from(data, at)
            if (own_number, own) == (number, offset):
                return max(int(done), HEADER.size)
        at = data.rfind(MARK_MAGIC, 0, at)
    return HEADER.size


Found = tuple[bytes, Record, int, int]  # volume, record, offset, end


def parse(data: bytes, number: int, *, last: bool) -> tuple[list[Found], int]:
    """The records of a segment, and where its intact part ends; raises `Corrupt` on damage."""
    if data[: HEADER.size] != header(number):
        raise Corrupt("at offset 0: not the header of this segment in a format this version reads")
    view = memoryview(data)
    found: list[Found] = []
    offset = HEADER.size
    while offset < len(data):
        record = record_at(view, offset)
        if record is None:
            if not last or _furthest_synced(data, number, offset + 1) > offset:
                raise Corrupt(f"at offset {offset}: a record that was durable is damaged")
            break
        kind, volume, end = record
        if kind != MARK:
            try:
                body = decode(kind, data[offset + RECORD.size : end])
            except (DfsError, ValueError) as e:
                raise Corrupt(f"at offset {offset}: unreadable record of kind {kind}") from e
            found.append((volume, body, offset, end))
        offset = end
    return found, offset
