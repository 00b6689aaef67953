"""Decrypts a damaged age file (age-encryption.org/v1), which the age library refuses as a whole.

The payload is decrypted without its authentication tags, so that a changed byte stays one changed
byte. The caller must verify what it uses. In a stream, each chunk and frame has a hash that depends
on the volume's secret salt.
"""

import base64
import binascii
import re
from collections.abc import Iterable
from itertools import product

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

BLOCK, TAG, NONCE = 64 << 10, 16, 16  # bytes
MAX_HEADER = 64 << 10
# Both patterns tolerate a damaged byte of the fixed text.
_STANZA = re.compile(rb"(?=([A-Za-z0-9+/]{43}).([A-Za-z0-9+/]{43}))", re.DOTALL)
_HEADER_END = re.compile(
    rb"\n--- .{43}.|(?:.--- |\n.-- |\n-.- |\n--. |\n---.)[A-Za-z0-9+/]{43}\n", re.DOTALL
)
_BECH32 = "QPZRY9X8GF2TVDW0S3JN54KHCE6MUA7L"


def decrypt_damaged(data: bytes, secret_keys: Iterable[str]) -> list[bytes]:
    """Return the possible plaintexts with their damage; none if no key opens the header.

    They differ in their last block, because the file may have lost its end.
    """
    if (end := _HEADER_END.search(data, 0, MAX_HEADER)) is None:
        return []
    stanzas = _STANZA.findall(data, 0, end.end())
    opened = (_file_key(key, *stanza) for key, stanza in product(secret_keys, stanzas))
    if (file_key := next(filter(None, opened), None)) is None:
        return []
    start = end.end() + NONCE
    key = HKDF(SHA256(), 32, data[end.end() : start], b"payload").derive(file_key)
    blocks = [data[at : at + BLOCK + TAG] for at in range(start, len(data), BLOCK + TAG)]
    if not blocks:
        return []
    *whole, (number, final) = enumerate(blocks)
    before = b"".join(_without_tag(key, *each, last=False) for each in whole)
    as_last = _without_tag(key, number, final, last=True)
    ends = as_last[: len(final) - TAG], as_last, _without_tag(key, number, final, last=False)
    return [before + plain for plain in ends]


def _without_tag(key: bytes, number: int, block: bytes, *, last: bool) -> bytes:
    counter = (1).to_bytes(4, "little")  # The first 64 bytes of the key stream make the tag.
    nonce = counter + number.to_bytes(11) + bytes([last])
    return Cipher(algorithms.ChaCha20(key, nonce), None).decryptor().update(block[:BLOCK])


def _file_key(secret_key: str, ephemeral: bytes, wrapped: bytes) -> bytes | None:
    private = X25519PrivateKey.from_private_bytes(_key_bytes(secret_key))
    try:
        share, body = (base64.b64decode(text + b"=") for text in (ephemeral, wrapped))
        shared = private.exchange(X25519PublicKey.from_public_bytes(share))
        salt = share + private.public_key().public_bytes_raw()
        key = HKDF(SHA256(), 32, salt, b"age-encryption.org/v1/X25519").derive(shared)
        return ChaCha20Poly1305(key).decrypt(bytes(12), body, None)
    except InvalidTag, ValueError, binascii.Error:  # It is for another key, or damaged.
        return None


def _key_bytes(secret_key: str) -> bytes:
    """Decode a valid `AGE-SECRET-KEY-1...`: 52 digits of 5 bits, and 6 of a checksum."""
    number = 0
    for digit in secret_key.upper().rpartition("1")[2][:-6]:
        number = number << 5 | _BECH32.index(digit)
    return (number >> 4).to_bytes(32)
