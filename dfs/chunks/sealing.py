"""Deterministic encryption of chunk blocks with a volume's key.

A sealed block is `seed | ciphertext | tag`. The seed is a keyed digest of the block's position and
content, and determines the block's own AES-256-GCM key. As a result:

- no key encrypts two different contents, which GCM requires;
- equal blocks at the same position in a volume's chunks encrypt equally, and are deduplicated.

Access to the disks reveals that equality and each block's length, but not the content. In a paged
chunk, all of this applies to each page instead.
"""

import struct

from blake3 import blake3
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from dfs.errors import Corrupt

Buffer = bytes | bytearray | memoryview

KEY_SIZE = 32
SEED = 16  # bytes; the seed and the 16-byte tag are the `OVERHEAD` of the chunk format
_NONCE = bytes(12)  # each key is used once
_PLACE = struct.Struct(">IB")  # number of the block, whether it is compressed


class Sealer:
    """Encrypts and decrypts the blocks of one volume."""

    __slots__ = ("_keys", "_seeds")

    def __init__(self, key: bytes) -> None:
        """`key`: the volume's, 32 random bytes."""
        self._seeds = blake3(key, derive_key_context="dfs chunk block seeds 1").digest()
        self._keys = blake3(key, derive_key_context="dfs chunk block keys 1").digest()

    def seal(self, number: int, data: Buffer, *, compressed: bool) -> bytes:
        """Encrypt block `number` of a chunk."""
        place = _PLACE.pack(number, compressed)
        seed = blake3(place, key=self._seeds).update(data).digest(SEED)
        return seed + self._key(seed, place).encrypt(_NONCE, data, None)

    def open(self, number: int, sealed: Buffer, *, compressed: bool) -> bytes:
        """Decrypt a block; raises `Corrupt` if it is damaged or has another volume's key."""
        view = memoryview(sealed)
        seed = bytes(view[:SEED])
        try:
            return self._key(seed, _PLACE.pack(number, compressed)).decrypt(
                _NONCE, view[SEED:], None
            )
        except InvalidTag:
            raise Corrupt(f"block {number} of a chunk was encrypted with another key") from None

    def digest_ciphertext(self, number: int, seed: bytes, offset: int, data: bytes) -> bytes:
        """Hash what `data` would encrypt to at an offset of the uncompressed block with this seed.

        That uses the block's key for other content, so the result must never leave the process.
        """
        key = self._key(seed, _PLACE.pack(number, False))
        sealed = key.encrypt(_NONCE, bytes(offset) + data, None)
        return blake3(sealed[offset : offset + len(data)]).digest()

    def _key(self, seed: bytes, place: bytes) -> AESGCM:
        return AESGCM(blake3(seed + place, key=self._keys).digest())
