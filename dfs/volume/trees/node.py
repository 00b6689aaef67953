"""The nodes of the prolly tree: their encoding, their IDs and their boundaries.

A node is the tuple `(MAGIC, version, level, keys, values)`, and its ID is the BLAKE3 of its bytes.
Level 0 holds the items. A higher level holds the last key and the ID of each child.

A node ends after every item for which `hash(salt, level, key) / 2**32 < size / target`. The item
alone decides, so equal content has equal nodes, and an edit moves no other boundary. The size term
keeps nodes near `target` bytes. The level makes each level's boundaries independent, so that the
tree narrows. The salt prevents outsiders from choosing keys that are never boundaries. Prolly trees
come from Noms and Dolt; the size-aware rule is our own.
"""

from collections.abc import Callable, Sequence
from functools import lru_cache

from blake3 import blake3

from dfs.base.codec import pack, unpack
from dfs.base.hashing import digest, digest_parts
from dfs.errors import Corrupt, DfsError

MAGIC = b"dfst"
VERSION = 1
TARGET = 8 << 10  # bytes; mean size of an encoded node
ITEM_OVERHEAD = 5  # bytes of msgpack framing of a typical item
ID_SIZE = 32


class Missing(Exception):
    """An operation needs tree nodes that are not cached; fetch `hashes` and run it again."""

    def __init__(self, *hashes: bytes) -> None:
        """Name all the nodes known to be needed, so that one round trip fetches them."""
        super().__init__(*hashes)
        self.hashes: tuple[bytes, ...] = hashes

    def __str__(self) -> str:
        return f"{len(self.hashes)} tree nodes are not cached: {self.hashes[0].hex()[:16]}..."


class TreeNode:
    """A decoded, immutable tree node."""

    __slots__ = ("cost", "keys", "level", "values")

    def __init__(self, level: int, keys: Sequence[bytes], values: Sequence[bytes]) -> None:
        """Create a node from at least one item, with ascending keys."""
        self.level = level
        self.keys = keys
        self.values = values
        self.cost = 0  # bytes of memory, for the cache


GetNode = Callable[[bytes], TreeNode]


def encode(level: int, keys: Sequence[bytes], values: Sequence[bytes]) -> bytes:
    """Bytes of a node."""
    return pack((MAGIC, VERSION, level, keys, values))


def decode(data: bytes) -> TreeNode:
    """Parse a node. Raises `Corrupt` if the bytes are malformed or of a newer version."""
    try:
        fields = unpack(data)
    except DfsError as e:
        raise Corrupt(f"undecodable tree node: {e}") from e
    if type(fields) is not tuple or len(fields) != 5 or fields[:2] != (MAGIC, VERSION):
        raise Corrupt(f"not a tree node of version {VERSION}: {data[:16]!r}")
    level, keys, values = fields[2:]
    if type(level) is not int or type(keys) is not tuple or type(values) is not tuple or not keys:
        raise Corrupt("malformed tree node")
    if len(keys) != len(values) or level < 0:
        raise Corrupt(f"malformed tree node: level {level}, {len(keys)} keys, {len(values)} values")
    node = TreeNode(level, keys, values)
    # A bytes object costs 33 bytes besides its content, a slot in a tuple 8.
    node.cost = len(data) + 82 * len(keys) + 200
    return node


def node_id(data: bytes) -> bytes:
    """Id of an encoded node."""
    return digest(data)


@lru_cache(maxsize=256)
def _level_key(salt: bytes, level: int) -> bytes:
    return digest_parts(b"dfs tree boundary", salt, bytes((level,)))


def cutter(salt: bytes, level: int, target: int = TARGET) -> Callable[[bytes, int], bool]:
    """Return a level's boundary test: `cut(key, len(value))` is true if the item ends a node."""
    hash_key = _level_key(salt, level)
    # Above level 0, long keys must not turn most items into boundaries. Each level is at least
    # about four times narrower than the one below, so the height is finite for any keys.
    most = target if level == 0 else target >> 2

    def cut(key: bytes, size: int) -> bool:
        size += len(key) + ITEM_OVERHEAD
        if size > most:
            size = most
        draw = int.from_bytes(blake3(key, key=hash_key).digest(4), "big")
        return draw * target < size << 32

    return cut
