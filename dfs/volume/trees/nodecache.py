"""A cache of tree nodes with a byte budget, which compresses the nodes that are not in use."""

from collections.abc import Iterable, Mapping

from zstandard import ZstdCompressor, ZstdDecompressor

from dfs.base.allowance import MemoryAllowance
from dfs.errors import Corrupt
from dfs.volume.trees.node import Missing, TreeNode, decode, encode, node_id

ALL = 1 << 40  # a budget that never evicts, for callers that need a whole tree
LEVEL = 1  # of zstd: a node of inodes becomes a tenth, one of names a third


class NodeCache:
    """An LRU cache of tree nodes by ID; `get` is the `get_node` of the tree functions.

    Evicted nodes are kept compressed, in up to three eighths of the budget. Decompressing a node
    (25 us) is ten times faster than fetching it, and a compressed node of inodes is under a
    twentieth of its decoded size. This allows random access to the inodes of a large directory.

    A dict provides the LRU order. Eviction frees a sixteenth of the budget at once, because finding
    a dict's first item steps over all deleted slots. The budget must hold the nodes of one
    operation (a few MiB), or fetching the last node would evict the first.
    """

    __slots__ = (
        "_compress", "_decompress", "_hits", "_misses", "_nodes", "_packed", "_unpacked",
        "added", "allowance", "budget", "evicted", "packed", "used",
    )  # fmt: skip

    def __init__(self, budget: int = 64 << 20, *, pack: bool = True) -> None:
        """Use up to `budget` bytes of memory. Without `pack`, evicted nodes are not compressed."""
        self.budget = budget
        self.allowance = MemoryAllowance()  # limits prefetching, but never an operation
        self.used = 0
        self.packed = 0  # of them for compressed nodes
        self.added = 0  # bytes of all nodes that ever came
        self.evicted = 0
        self._hits = 0
        self._misses = 0
        self._unpacked = 0
        self._nodes: dict[bytes, TreeNode | bytes] = {}  # bytes until it is looked at
        # A decompressed node also stays in this dict, so that it is never compressed twice.
        self._packed: dict[bytes, bytes] = {}
        self._compress = ZstdCompressor(level=LEVEL).compress if pack else None
        self._decompress = ZstdDecompressor().decompress

    def get(self, name: bytes) -> TreeNode:
        """The node with this id; raises `Missing`."""
        node = self._nodes.pop(name, None)
        if node is None:
            return self._unpack(name)
        if isinstance(node, bytes):
            self._nodes[name] = node = self._decoded(node)
            if self.used > self.budget + (self.budget >> 3):  # decoded it takes twice as much
                self._evict(self.budget)
            self._hits += 1
            return node
        self._nodes[name] = node
        self._hits += 1
        return node

    def add(self, blobs: Mapping[bytes, bytes]) -> None:
        """Add encoded nodes by id; raises `Corrupt` when bytes do not hash to their id."""
        nodes = self._nodes
        for name, data in blobs.items():
            actual = node_id(data)
            if actual != name:
                raise Corrupt(f"bytes of tree node {name.hex()} hash to {actual.hex()}")
            if name not in nodes:
                node = decode(data)
                nodes[name] = node
                self.used += node.cost
                self.added += node.cost
        if self.used > self.budget:
            self._evict(self.budget)

    def keep(self, blobs: Mapping[bytes, bytes]) -> None:
        """Add encoded nodes that the caller has verified and that may never be used.

        They are decoded on first use, so `get` can raise `Corrupt`.
        """
        nodes = self._nodes
        packed = self._packed
        for name, data in blobs.items():
            if name not in nodes and name not in packed:
                nodes[name] = data
                cost = _cost(data)
                self.used += cost
                self.added += cost
        if self.used > self.budget:
            self._evict(self.budget)

    def _decoded(self, data: bytes) -> TreeNode:
        self.used -= _cost(data)
        node = decode(data)
        self.used += node.cost
        return node

    def _unpack(self, name: bytes) -> TreeNode:
        """Decompress a node and cache its decoded form too. Raises `Missing`."""
        data = self._packed.pop(name, None)
        if data is None:
            self._misses += 1
            raise Missing(name)
        self._packed[name] = data
        self._nodes[name] = node = decode(self._decompress(data))
        self.used += node.cost
        self._hits += 1
        self._unpacked += 1
        if self.used > self.budget:
            self._evict(self.budget)
        return node

    def drop_unseen(self) -> None:
        """Drop the nodes from `keep` that were never used."""
        nodes = self._nodes
        for name, node in list(nodes.items()):
            if isinstance(node, bytes):
                del nodes[name]
                self.used -= _cost(node)
                self.evicted += 1

    def drop(self, names: Iterable[bytes]) -> None:
        """Drop nodes that are unlikely to be used again."""
        if self.budget == ALL:
            return
        for name in names:
            node = self._nodes.pop(name, None)
            data = self._packed.pop(name, None)
            if node is not None:
                self.used -= _cost(node) if isinstance(node, bytes) else node.cost
            if data is not None:
                self.packed -= _cost(data)
                self.used -= _cost(data)
            self.evicted += node is not None or data is not None

    def __contains__(self, name: object) -> bool:
        return name in self._nodes or name in self._packed

    def __len__(self) -> int:
        return len(self._nodes.keys() | self._packed.keys())

    def clear(self) -> None:
        """Drop all nodes."""
        self._nodes.clear()
        self._packed.clear()
        self.used = self.packed = 0

    def statistics(self) -> dict[str, int]:
        """Counters for status output and metrics."""
        return {
            "nodes": len(self),
            "used": self.used,
            "budget": self.budget,
            "hits": self._hits,
            "misses": self._misses,
            "evicted": self.evicted,
            "packed": len(self._packed),
            "unpacked": self._unpacked,
        }

    def shrink(self, size: int) -> None:
        """Evict nodes until about `size` bytes are left. The cache may then grow again."""
        if self.used > 8 * size:  # compressing nodes only to drop them would take long
            self.evicted += len(self)
            self.clear()
        elif self.used > size:
            self._evict(size)

    def _evict(self, budget: int) -> None:
        """Compress the least recently used nodes, and drop the oldest compressed ones."""
        goal = budget - (budget >> 4)
        nodes = self._nodes
        packed = self._packed
        compress = self._compress
        left = self.used
        most = len(nodes) - 1
        victims: list[bytes] = []
        for name, node in nodes.items():
            if left <= goal or len(victims) == most:
                break
            victims.append(name)
            if isinstance(node, bytes):
                left -= _cost(node)
                continue
            left -= node.cost
            if compress is not None and name not in packed:
                data = compress(encode(node.level, node.keys, node.values))
                # Copy the result, because zstd's buffer keeps its worst-case size of 8 KiB.
                packed[name] = data = bytes(memoryview(data))
                cost = _cost(data)
                self.packed += cost
                left += cost
        for name in victims:
            del nodes[name]
            self.evicted += name not in packed
        self.used = left
        if self.packed > 3 * budget >> 3:
            self._drop_packed(5 * budget >> 4)

    def _drop_packed(self, goal: int) -> None:
        victims: list[bytes] = []
        for name, data in self._packed.items():
            if self.packed <= goal:
                break
            victims.append(name)
            cost = _cost(data)
            self.packed -= cost
            self.used -= cost
        for name in victims:
            del self._packed[name]
            self.evicted += name not in self._nodes


def _cost(data: bytes) -> int:
    """Return the memory that an encoded node uses, including its dict slot."""
    return len(data) + 200
