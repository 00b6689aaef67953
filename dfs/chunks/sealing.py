"""Blocks of chunks that only who has the volume's key can read.

A sealed block is `seed | ciphertext | tag`: AES-256-GCM under a key of its own, which the seed
gives.  The seed is a digest of what is sealed, keyed by the volume, so

- no key ever meets two contents, whatever compressed them, as GCM demands;
- equal blocks at equal places of chunks of a volume are equal once sealed, and stored once.

Whoever sees the disks learns that, the length of each block, and nothing of its content.
"""

import struct

from blake3 import blake3
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from dfs.chunks.format import OVERHEAD
from dfs.errors import Corrupt

Buffer = bytes | bytearray | memoryview

KEY_SIZE = 32
SEED = OVERHEAD - 16  # bytes; the tag has 16
_NONCE = bytes(12)  # each key is used once
_PLACE = struct.Struct(">IB")  # number of the block, whether it is compressed


class Sealer:
    """Seals and opens the blocks of one volume."""

    __slots__ = ("_keys", "_seeds")

    def __init__(self, key: bytes) -> None:
        """`key`: the volume's, 32 random bytes."""
        self._seeds = blake3(key, derive_key_context="dfs chunk block seeds 1").digest()
        self._keys = blake3(key, derive_key_context="dfs chunk block keys 1").digest()

    def seal(self, number: int, data: Buffer, *, compressed: bool) -> bytes:
        """Block `number` of a chunk, as it is to be stored."""
        place = _PLACE.pack(number, compressed)
        seed = blake3(place, key=self._seeds).update(data).digest(SEED)
        return seed + self._key(seed, place).encrypt(_NONCE, data, None)

    def open(self, number: int, sealed: Buffer, *, compressed: bool) -> bytes:
        """What was sealed; raises `Corrupt`, also for another volume's key."""
        view = memoryview(sealed)
        seed = bytes(view[:SEED])
        try:
            return self._key(seed, _PLACE.pack(number, compressed)).decrypt(
                _NONCE, view[SEED:], None
            )
        except InvalidTag:
            raise Corrupt(f"block {number} of a chunk was encrypted with another key") from None

    def _key(self, seed: bytes, place: bytes) -> AESGCM:
        return AESGCM(blake3(seed + place, key=self._keys).digest())
