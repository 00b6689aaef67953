"""The identifiers of nodes, sessions, inodes and chunks.

- A node has a random 16-byte `node_id` and a 13-bit number, which the cluster map never reuses.
- A session ID is `node number (13 bits) | counter (26 bits)`. Each node stores its counter durably,
  so the ID is unique without coordination.
- An inode number is `session ID (39 bits) | counter (24 bits)`, so a session allocates 2**24 inodes
  without a round trip.
- A chunk ID is the digest of the data (`dfs.chunks.format`), and alone determines the placement. A
  volume's own replication factor is therefore part of the ID:
  `24 bytes of BLAKE3(digest | factor) | "\\0copies" | factor`.
"""

from typing import NewType

from blake3 import blake3

NodeId = NewType("NodeId", bytes)  # 16 bytes
NodeNumber = int  # 0..8191
VolumeId = NewType("VolumeId", bytes)  # 16 bytes
Digest = NewType("Digest", bytes)  # 32 bytes, BLAKE3
SessionId = int
Ino = int

NODE_BITS, SESSION_BITS, COUNTER_BITS = 13, 26, 24
SYSTEM_VOLUME = VolumeId(bytes(16))  # volume 0: registry of volumes, policies, snapshots
MAP_JOURNAL = VolumeId(b"dfs cluster map\0")  # the journal in which cluster maps are agreed
ROOT_INO: Ino = 1
# Volumes use 63 bits. A mount assigns the higher numbers to the files of restore points.
HISTORY_INO: Ino = 1 << 63
MAX_COPIES = 15  # of a chunk
_COPIES = b"\0copies"
_HASHED = 24  # bytes of the ID before `_COPIES`
USER_SPACE, CLUSTER_SPACE = 0, 1  # KV namespaces: for programs, and for the cluster itself


def session_id(node: NodeNumber, counter: int) -> SessionId:
    """Session id of the `counter`-th session that node `node` opened."""
    if not (0 <= node < 1 << NODE_BITS and 0 < counter < 1 << SESSION_BITS):
        raise ValueError(f"session id out of range: node {node}, counter {counter}")
    return node << SESSION_BITS | counter


def first_ino(session: SessionId) -> Ino:
    """First inode number that the session may mint; the last is `first_ino + 2**24 - 1`."""
    return session << COUNTER_BITS


def copies_of(chunk_id: bytes) -> int:
    """The replication factor in a chunk ID; 0 means the cluster's default."""
    if chunk_id[_HASHED:-1] != _COPIES or chunk_id[-1] > MAX_COPIES:
        return 0
    return chunk_id[-1]


def with_copies(digest: bytes, copies: int) -> bytes:
    """The ID of the chunk with this digest and replication factor."""
    if not copies:
        return digest
    number = bytes((copies,))
    return blake3(digest + number).digest()[:_HASHED] + _COPIES + number
