"""The identifiers of nodes, sessions, inodes and chunks.

- A node has a random 16-byte `node_id` and a 13-bit number, which the cluster map never reuses.
- A session ID is `node number (13 bits) | counter (26 bits)`. Each node stores its counter durably,
  so the ID is unique without coordination.
- An inode number is `session ID (39 bits) | counter (24 bits)`, so a session allocates 2**24 inodes
  without a round trip. It then continues with another ID (`dfs.client.session.inode_allocator`).
- A chunk ID is the digest of the data (`dfs.chunks.format`), and alone determines the placement. A
  volume's own replication factor is therefore part of the ID:
  `24 bytes of BLAKE3(digest | factor) | "\\0copies" | factor`.
- An erasure-coded chunk is a *stripe* of k+m *fragments* (`dfs.chunks.fragments`). Their IDs are
  `23 bytes of digest | "\\0code" | rows | k | m | index`. Extents name the stripe, with the index
  255, and chunkservers store the fragments. `rows` tells a reader which fragment has a block.
- A *paged* chunk (`dfs.chunks.pages`) has `"\\0paging"` in place of `"\\0copies"`, also with the
  factor 0 for the cluster's default. A paged stripe has `"\\0page"` in place of `"\\0code"`.

The *redundancy class* of an ID says how the chunk is stored. It is an integer, also in messages:
0 for the cluster's default, 1 to 15 for that many copies, or the three bytes `k | m | index`.
"""

import re
from typing import NamedTuple, NewType

from blake3 import blake3

NodeId = NewType("NodeId", bytes)  # 16 bytes
NodeNumber = int  # 0..8191
VolumeId = NewType("VolumeId", bytes)  # 16 bytes
Digest = NewType("Digest", bytes)  # 32 bytes, BLAKE3
SessionId = NewType("SessionId", int)
NO_SESSION = SessionId(0)
Ino = int
Redundancy = int  # a redundancy class

NODE_BITS, SESSION_BITS, COUNTER_BITS = 13, 26, 24
SYSTEM_VOLUME = VolumeId(bytes(16))  # volume 0: registry of volumes, policies, snapshots
MAP_JOURNAL = VolumeId(b"dfs cluster map\0")  # the journal in which cluster maps are agreed
ROOT_INO: Ino = 1
# Volumes use 63 bits. A mount assigns the higher numbers to the files of restore points.
HISTORY_INO: Ino = 1 << 63
MAX_COPIES = 15  # of a chunk
_COPIES = b"\0copies"
_HASHED = 24  # bytes of the ID before `_COPIES`
MAX_DATA, MAX_PARITY = 16, 4  # fragments of a stripe
WHOLE = 255  # in place of a fragment index: the whole chunk
MIN_STRIPE = 1 << 20  # plain bytes; shorter chunks have too few blocks to fill the fragments evenly
_CODED = b"\0code"
_CODED_HASHED = 23  # bytes of the ID before `_CODED`
_PAGED_COPIES = b"\0paging"
_PAGED_CODED = b"\0page"
_COPIES_MARKS = _COPIES, _PAGED_COPIES
_CODED_MARKS = _CODED, _PAGED_CODED
_MAX_BLOCKS = 64  # of a chunk
USER_SPACE, CLUSTER_SPACE = 0, 1  # KV namespaces: for programs, and for the cluster itself


def session_id(node: NodeNumber, counter: int) -> SessionId:
    """Session id of the `counter`-th session that node `node` opened."""
    if not (0 <= node < 1 << NODE_BITS and 0 < counter < 1 << SESSION_BITS):
        raise ValueError(f"session id out of range: node {node}, counter {counter}")
    return SessionId(node << SESSION_BITS | counter)


def first_ino(session: SessionId) -> Ino:
    """First inode number that the session may mint; the last is `first_ino + 2**24 - 1`."""
    return session << COUNTER_BITS


def prefix_of(ino: Ino) -> SessionId:
    """The session ID with which an inode number begins."""
    return SessionId(ino >> COUNTER_BITS)


def is_paged(chunk_id: bytes) -> bool:
    """Whether the ID is that of a paged chunk, stripe or fragment."""
    if chunk_id[_HASHED:-1] == _PAGED_COPIES:
        return chunk_id[-1] <= MAX_COPIES
    return chunk_id[_CODED_HASHED:-4] == _PAGED_CODED and redundancy_of(chunk_id) != 0


def as_paged(digest: bytes) -> bytes:
    """The ID of a paged chunk with this digest. `with_copies` and `with_scheme` keep it paged."""
    return digest[:_HASHED] + _PAGED_COPIES + b"\0"


def copies_of(chunk_id: bytes) -> int:
    """The replication factor in a chunk ID; 0 means the cluster's default."""
    if chunk_id[_HASHED:-1] not in _COPIES_MARKS or chunk_id[-1] > MAX_COPIES:
        return 0
    return chunk_id[-1]


def with_copies(digest: bytes, copies: int) -> bytes:
    """The ID of the chunk with this digest and replication factor."""
    if not copies:
        return digest
    number = bytes((copies,))
    mark = _PAGED_COPIES if is_paged(digest) else _COPIES
    return blake3(digest + number).digest()[:_HASHED] + mark + number


class Scheme(NamedTuple):
    """An erasure code with `k` data and `m` parity fragments, of which any `k` give the data."""

    k: int
    m: int

    @classmethod
    def parse(cls, text: str) -> Scheme:
        """Parse a scheme such as "4+2". Raises `ValueError`."""
        match = re.fullmatch(r"([0-9]{1,3})\+([0-9]{1,3})", text.strip())
        if match is None or not (scheme := cls(int(match[1]), int(match[2]))).valid:
            raise ValueError(
                f"{text!r} is not an erasure coding scheme; write K+M, such as 4+2, "
                f"with 2 to {MAX_DATA} data fragments and 1 to {MAX_PARITY} parity fragments"
            )
        return scheme

    def __str__(self) -> str:
        return f"{self.k}+{self.m}"

    @property
    def valid(self) -> bool:
        """Whether `k` and `m` are within the limits."""
        return 2 <= self.k <= MAX_DATA and 1 <= self.m <= MAX_PARITY

    @property
    def width(self) -> int:
        """The number of fragments in a stripe."""
        return self.k + self.m

    @property
    def copies(self) -> int:
        """The replication factor of the chunks that a volume with this scheme does not encode.

        It is at least 3, so that a write quorum need not wait for every replica.
        """
        return max(3, self.m + 1)

    def redundancy(self, index: int = WHOLE) -> Redundancy:
        """The redundancy class of whole stripes, or of their fragments with this index."""
        return self.k << 16 | self.m << 8 | index


def redundancy_of(chunk_id: bytes) -> Redundancy:
    """The redundancy class in a chunk ID."""
    if chunk_id[_CODED_HASHED:-4] not in _CODED_MARKS:
        return copies_of(chunk_id)
    redundancy = int.from_bytes(chunk_id[-3:])
    scheme = scheme_in(redundancy)
    return redundancy if scheme and 0 <= (rows_of(chunk_id) - 1) * scheme.k < _MAX_BLOCKS else 0


def scheme_in(redundancy: Redundancy) -> Scheme | None:
    """The scheme of a redundancy class, or None if it is no class of stripes or fragments."""
    if redundancy <= MAX_COPIES:
        return None
    scheme = Scheme(redundancy >> 16, redundancy >> 8 & 0xFF)
    index = index_in(redundancy)
    return scheme if scheme.valid and (index < scheme.width or index == WHOLE) else None


def index_in(redundancy: Redundancy) -> int:
    """The fragment index of a redundancy class; `WHOLE` for stripes and replicated chunks."""
    return redundancy & 0xFF if redundancy > MAX_COPIES else WHOLE


def redundancy_for(setting: Redundancy, length: int) -> Redundancy:
    """The class of a chunk of `length` plain bytes in a volume that is set to `setting`."""
    scheme = scheme_in(setting)
    return scheme.copies if scheme and length < MIN_STRIPE else setting


def replicas_in(setting: Redundancy) -> int:
    """The replication factor of the replicated chunks of a volume; 0 for the cluster's default."""
    return redundancy_for(setting, 0)


def expansion_of(setting: Redundancy) -> float:
    """The bytes that all servers together store for each byte; 0 for the cluster's default."""
    scheme = scheme_in(setting)
    return scheme.width / scheme.k if scheme else setting


def scheme_of(chunk_id: bytes) -> Scheme | None:
    """The scheme of a stripe or a fragment, or None for a replicated chunk."""
    if chunk_id[_CODED_HASHED:-4] not in _CODED_MARKS:
        return None
    return scheme_in(redundancy_of(chunk_id))


def index_of(chunk_id: bytes) -> int:
    """The index of a fragment; `WHOLE` for a stripe or a replicated chunk."""
    return index_in(redundancy_of(chunk_id))


def rows_of(chunk_id: bytes) -> int:
    """The number of blocks in each full fragment, given the ID of a stripe or a fragment."""
    return chunk_id[-4]


def with_scheme(digest: bytes, scheme: Scheme, rows: int) -> bytes:
    """The ID of the stripe whose header has this digest."""
    mark = _PAGED_CODED if is_paged(digest) else _CODED
    return digest[:_CODED_HASHED] + mark + bytes((rows, *scheme, WHOLE))


def fragment_id(chunk_id: bytes, index: int) -> bytes:
    """The ID of fragment `index`, given the ID of its stripe or of a sibling."""
    return chunk_id[:-1] + bytes((index,))


def whole_id(chunk_id: bytes) -> bytes:
    """The ID that extents use: that of the stripe for a fragment, otherwise `chunk_id`."""
    return fragment_id(chunk_id, WHOLE) if scheme_of(chunk_id) else chunk_id


def stored_ids(chunk_id: bytes) -> list[bytes]:
    """The IDs that chunkservers use: all fragments of its stripe, or else only `chunk_id`."""
    scheme = scheme_of(chunk_id)
    return [fragment_id(chunk_id, i) for i in range(scheme.width)] if scheme else [chunk_id]
