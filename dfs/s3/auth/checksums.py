"""The checksum algorithms of S3, and how the checksums of parts combine. Values are in base64."""

import hashlib
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple, Protocol

from awscrt import checksums as crt

from dfs.s3.errors import S3Error

HEADER_PREFIX = "x-amz-checksum-"


class RunningDigest(Protocol):
    """The part of hashlib's interface that the CRCs share."""

    def update(self, data: bytes, /) -> None:
        """Add data."""

    def digest(self) -> bytes:
        """Return the digest of the data so far."""


class _CrcKind(NamedTuple):
    size: int  # bytes
    extend: Callable[[bytes, int], int]
    combine: Callable[[int, int, int], int]


class _RunningCrc:
    def __init__(self, kind: _CrcKind) -> None:
        self._kind = kind
        self._value = 0

    def update(self, data: bytes, /) -> None:
        self._value = self._kind.extend(data, self._value)

    def digest(self) -> bytes:
        return self._value.to_bytes(self._kind.size)


_CRCS = {
    "crc32": _CrcKind(4, crt.crc32, crt.combine_crc32),
    "crc32c": _CrcKind(4, crt.crc32c, crt.combine_crc32c),
    "crc64nvme": _CrcKind(8, crt.crc64nvme, crt.combine_crc64nvme),
}
ALGORITHMS = (*_CRCS, "sha1", "sha256")


def new_digest(name: str) -> RunningDigest:
    """Start a digest with "md5" or one of `ALGORITHMS`."""
    return _RunningCrc(_CRCS[name]) if name in _CRCS else hashlib.new(name, usedforsecurity=False)


def composite(name: str, parts: Sequence[str]) -> str:
    """Return the checksum of the parts' checksums, followed by the number of parts."""
    digest = new_digest(name)
    digest.update(b"".join(map(b64decode, parts)))
    return f"{b64encode(digest.digest()).decode()}-{len(parts)}"


def full_object(name: str, parts: Iterable[tuple[str, int]]) -> str:
    """Return an object's CRC from the CRC and the size of each part; raises `S3Error`."""
    if name not in _CRCS:
        raise S3Error("InvalidRequest", f"The checksum type FULL_OBJECT needs a CRC, not {name}.")
    kind = _CRCS[name]
    value = 0
    for checksum, size in parts:
        value = kind.combine(value, int.from_bytes(b64decode(checksum)), size)
    return b64encode(value.to_bytes(kind.size)).decode()
