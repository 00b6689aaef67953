"""The file in which the processes that share a cache keep its size limit and its usage.

The format is big-endian:

    magic    8    b"DFSDCL" and the version, 1, as a u16
    boot     36   the kernel's boot ID
    limit    u64  bytes
    cursor   u16  the shard at which the next eviction starts
    shards   256 times i64: allocated bytes
    digest   32   BLAKE3 of all the above

The file is never synced, so its counts are valid only until the machine restarts.
"""

import struct
from dataclasses import dataclass, field

from blake3 import blake3

SHARDS = 256
MAGIC = b"DFSDCL\0\1"
_BODY = struct.Struct(f">8s36sQH{SHARDS}q")
LEDGER_SIZE = _BODY.size + 32


@dataclass(slots=True)
class CacheLedger:
    """The content of the ledger. Without `shards`, the usage must be counted."""

    limit: int
    cursor: int = 0
    shards: list[int] = field(default_factory=list)

    @property
    def used(self) -> int:
        """Allocated bytes of the whole cache."""
        return sum(self.shards)

    def encode(self, boot: bytes) -> bytes:
        """Return the file's content."""
        body = _BODY.pack(MAGIC, boot, self.limit, self.cursor, *self.shards)
        return body + blake3(body).digest()

    @classmethod
    def decode(cls, data: bytes, boot: bytes) -> CacheLedger | None:
        """Parse the file's content; returns None if it is empty or damaged."""
        body = data[: _BODY.size]
        digest = data[_BODY.size :]
        if not body.startswith(MAGIC) or blake3(body).digest() != digest:
            return None
        _, written_in, limit, cursor, *shards = _BODY.unpack(body)
        return cls(limit, cursor, shards if written_in.rstrip(b"\0") == boot else [])
