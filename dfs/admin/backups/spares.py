"""The *spare* of a part: a second copy of what many files depend on, in an object of its own.

    magic "DFSSPAR", version u8, BLAKE3 of the payload, payload

The payload is a zstd frame, inside an age file if the backup is encrypted. For the records of a
cluster, it holds the whole part. For a stream, it holds the `dfs.base.codec` tuple (body of the
HEAD frame, rows, body of the END frame). A row is (key, value or None). Inline file data is not
copied: its row is (key, None, position of the value in the part, its size, 16 bytes of its BLAKE3,
bytes of the file that it covers).

Release 0.4 and earlier wrote no spares.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import trio
import zstandard
from blake3 import blake3

from dfs.admin.backups import age
from dfs.base.codec import pack, unpack
from dfs.client.backup.format import END, HEAD, Change, PartEnd, StreamHead, parse_head
from dfs.client.backup.scanning import frames_in
from dfs.errors import Corrupt, DfsError
from dfs.volume import items
from dfs.volume.fsck.salvage import LOST_CHUNK

MAGIC = b"DFSSPAR\x01"
MAX_SIZE = 256 << 20  # bytes of a decompressed payload
MAX_COPIED = 96  # bytes of an inline extent that costs no more than a reference to it
_HASH = 16
_InlineRow = tuple[bytes, None, int, int, bytes, int]


class SpareItems(NamedTuple):
    """The items of a part. Inline data that the part has lost refers to `LOST_CHUNK`."""

    head: StreamHead
    changes: tuple[Change, ...]
    end: PartEnd


async def seal(content: bytes, recipients: Sequence[str]) -> bytes:
    """Return the stored form of a spare."""
    payload = await trio.to_thread.run_sync(zstandard.compress, content)
    if recipients:
        payload = await age.encrypt(payload, recipients)
    return MAGIC + blake3(payload).digest() + payload


def payload_of(stored: bytes, what: str) -> bytes:
    """Verify a stored spare, which needs no key. Raises `Corrupt`."""
    checksum = stored[len(MAGIC) : len(MAGIC) + 32]
    payload = stored[len(MAGIC) + 32 :]
    if not stored.startswith(MAGIC) or blake3(payload).digest() != checksum:
        raise Corrupt(f"{what} is damaged: its checksum does not match")
    return payload


async def unseal(stored: bytes, identities: age.AgeIdentities | None, what: str) -> bytes:
    """Return the content of a spare. `identities` is None if it is plain. Raises `Corrupt`."""
    payload = payload_of(stored, what)
    if identities is not None:
        payload = await identities.decrypt(payload, what)
    try:
        if not 0 <= zstandard.frame_content_size(payload) <= MAX_SIZE:
            raise Corrupt(f"{what} is damaged: it has an impossible size")
        return zstandard.decompress(payload)
    except zstandard.ZstdError as e:
        raise Corrupt(f"{what} is damaged: {e}") from e


def of_stream(part: bytes) -> bytes:
    """Return the content of the spare for an intact part of a stream."""
    bodies = {}
    rows = list[Change | _InlineRow]()
    for frame in frames_in(part):
        if frame is None:
            raise Corrupt("a part of the backup was damaged in memory")
        if frame.kind in (HEAD, END):
            bodies[frame.kind] = bytes(frame.body)
        else:
            rows += _rows(part, frame.start, unpack(frame.body))
    return pack((bodies[HEAD], tuple(rows), bodies[END]))


def _rows(part: bytes, at: int, changes: Sequence[Change]) -> Iterator[Change | _InlineRow]:
    for key, value in changes:
        if key[8] == items.EXTENT and value is not None and len(value) > MAX_COPIED:
            at = part.index(value, at)
            length = items.decode_extent(value)[0]
            yield key, None, at, len(value), blake3(value).digest(_HASH), length
        else:
            yield key, value


def read_items(content: bytes, part: bytes) -> SpareItems:
    """Combine a spare with what is left of its part. Raises `Corrupt`."""
    try:
        head, rows, end = unpack(content)
        changes = tuple(row if len(row) == 2 else _inline(part, *row) for row in rows)
        return SpareItems(parse_head(unpack(head)), changes, PartEnd.decode(end))
    except (DfsError, TypeError, ValueError, AttributeError) as e:
        raise Corrupt(f"a spare is malformed: {e}") from e


def _inline(
    part: bytes, key: bytes, _: None, at: int, size: int, checksum: bytes, length: int
) -> Change:
    def candidates() -> Iterator[int]:
        yield at
        if (moved := part.find(key, 0, at + size)) >= 0:  # Bytes before it may be missing.
            yield moved + len(key) + len(pack(bytes(size))) - size

    for start in candidates():
        if blake3(value := part[start : start + size]).digest(_HASH) == checksum:
            return key, value
    return key, items.encode_chunk(length, LOST_CHUNK, 0, length)
