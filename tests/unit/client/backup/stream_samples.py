"""The records of a small backup stream."""

from pathlib import Path

from dfs.chunks import format as chunks
from dfs.client.backup.format import StreamHead
from dfs.volume import items

GOLDEN = Path(__file__).parents[3] / "data" / "backup-v1.bin"
SALT = b"sixteen byte id!"
CHUNK_ID, ENCODED = chunks.encode(b"snow " * 100, SALT)
HEAD = StreamHead(
    salt=SALT,
    root=b"r" * 32,
    base=b"b" * 32,
    volume="photos",
    snapshot="tuesday",
    base_snapshot="monday",
    time=1_766_500_000_000_000_000,
    size=500,
    params={"compress": True, "chunk_size": 4 << 20},
)
FIRST = ((items.extent_key(9, 0), items.encode_chunk(500, CHUNK_ID, 0, 500)),)
SECOND = ((items.extent_key(9, 500), None), (items.inode_key(10), None))
