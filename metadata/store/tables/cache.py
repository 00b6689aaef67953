"""A cache of decoded blocks with a byte budget.

It has two generations. A hit in the young one changes nothing, and a hit in the old one promotes
the block. When the young generation fills half of the budget, it replaces the old one. This
approximates LRU without reordering on every hit.
"""

from dfs.metadata.store.memtable import Value

Block = tuple[tuple[bytes, ...], tuple[Value, ...]]  # keys, ascending, and their values


class BlockCache:
    """Maps ints (table and block) to decoded blocks."""

    __slots__ = ("_half", "_old", "_old_bytes", "_young", "_young_bytes", "hits", "misses")

    def __init__(self, budget: int) -> None:
        self._half = budget // 2
        self._young: dict[int, tuple[int, Block]] = {}
        self._old: dict[int, tuple[int, Block]] = {}
        self._young_bytes = 0
        self._old_bytes = 0
        self.hits = 0
        self.misses = 0

    def get(self, key: int) -> Block | None:
        """The block, or None."""
        entry = self._young.get(key)
        if entry is None:
            entry = self._old.pop(key, None)
            if entry is None:
                return None
            self._old_bytes -= entry[0]
            self._put(key, entry)
        self.hits += 1
        return entry[1]

    def peek(self, key: int) -> Block | None:
        """Return the block or None, without counting a hit or promoting the block."""
        entry = self._young.get(key) or self._old.get(key)
        return None if entry is None else entry[1]

    def put(self, key: int, size: int, block: Block) -> None:
        """Cache a block of about `size` bytes after a miss, unless it exceeds half the budget."""
        self.misses += 1
        if size <= self._half:
            self._put(key, (size, block))

    def _put(self, key: int, entry: tuple[int, Block]) -> None:
        if self._young_bytes + entry[0] > self._half:
            self._old, self._old_bytes = self._young, self._young_bytes
            self._young = {}
            self._young_bytes = 0
        self._young[key] = entry
        self._young_bytes += entry[0]

    def statistics(self) -> dict[str, int]:
        """Hits, misses (blocks that had to be read), bytes held, blocks held."""
        return {
            "hits": self.hits,
            "misses": self.misses,
            "bytes": self._young_bytes + self._old_bytes,
            "blocks": len(self._young) + len(self._old),
        }
