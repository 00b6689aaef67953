"""The format of a cache file, which holds any subset of one chunk's blocks.

Block `i` of 64 KiB has slot `i` of a sparse file. All slots have the size of a full record:

    length   u32, big-endian: bytes of the rest of the record
    digest   32   BLAKE3(chunk ID | u32 i | data), with a key derived from the volume's salt
    data     the plain block, or its beginning

The file of a paged chunk has a slot for each page instead, because short reads fetch only pages.

For an encrypted volume, digest and data are sealed together (`dfs.chunks.sealing`). The format's
version is part of the derived key, and so of each file's name: versions never read each other.
"""

import struct
from typing import TYPE_CHECKING

from blake3 import blake3

from dfs.chunks.format import DIGEST, OVERHEAD, Buffer, read_unit
from dfs.errors import Corrupt

if TYPE_CHECKING:
    from dfs.chunks.sealing import Sealer

_U32 = struct.Struct(">I")


class CacheFormat:
    """Names, encodes and verifies the cache files of one volume and its clones."""

    def __init__(self, salt: bytes, sealer: "Sealer | None") -> None:
        self._key = blake3(salt, derive_key_context="dfs disk cache 1").digest()
        self._sealer = sealer
        self._overhead = _U32.size + DIGEST + (OVERHEAD if sealer else 0)

    def name(self, chunk_id: bytes) -> str:
        """The name of a chunk's file: 32 hexadecimal digits."""
        return blake3(chunk_id, key=self._key).hexdigest(16)

    def span(self, offset: int, length: int, chunk_id: bytes = b"") -> tuple[int, int]:
        """The position and size of the slots that cover a range of a chunk."""
        unit = read_unit(chunk_id)
        slot_size = unit + self._overhead
        first = offset // unit
        return first * slot_size, (_units(offset + length, unit) - first) * slot_size

    def encode(self, chunk_id: bytes, offset: int, data: Buffer) -> tuple[int, bytes]:
        """Return the position and the records of the blocks that begin within `data`."""
        view = memoryview(data)
        unit = read_unit(chunk_id)
        first = _units(offset, unit)
        records: list[Buffer] = []
        for number in range(first, _units(offset + len(view), unit)):
            block = view[number * unit - offset :][:unit]
            parts: list[Buffer] = [self._digest(chunk_id, number, block), block]
            if self._sealer is not None:
                parts = [self._sealer.seal(number, b"".join(parts), compressed=False)]
            records += [_U32.pack(sum(map(len, parts))), *parts]
        return first * (unit + self._overhead), b"".join(records)

    def decode(self, chunk_id: bytes, offset: int, length: int, slots: Buffer) -> bytes | None:
        """Return a range from the bytes of its `span`, or None if some of it is absent.

        Raises `Corrupt` for a record that is damaged, half written or in the wrong place.
        """
        view = memoryview(slots)
        end = offset + length
        unit = read_unit(chunk_id)
        slot_size = unit + self._overhead
        pieces = []
        for number in range(offset // unit, _units(end, unit)):
            slot = view[:slot_size]
            view = view[slot_size:]
            if not (size := int.from_bytes(slot[: _U32.size])):
                return None
            record = slot[_U32.size :][:size]
            if self._sealer is not None:
                record = memoryview(self._sealer.open(number, record, compressed=False))
            block = record[DIGEST:]
            start = number * unit
            if record[:DIGEST] != self._digest(chunk_id, number, block):
                raise Corrupt(f"cached block {number} of a chunk does not match its digest")
            if len(block) < min(unit, end - start):
                return None
            pieces.append(block[max(offset - start, 0) : end - start])
        return b"".join(pieces)

    def _digest(self, chunk_id: bytes, number: int, block: Buffer) -> bytes:
        return blake3(chunk_id + _U32.pack(number), key=self._key).update(block).digest()


def _units(length: int, unit: int) -> int:
    return -(-length // unit)
