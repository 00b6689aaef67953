"""The part of a shared memory budget that one cache or buffer may use."""

from collections.abc import Callable, Sequence

UNLIMITED = 1 << 62


class MemoryAllowance:
    """A limit in bytes that applies in addition to a cache's own, and that its owner may change.

    The default never limits anything. The owner learns the demand from `peak`, and resets it.
    """

    __slots__ = ("_on_exceeded", "limit", "peak")

    def __init__(
        self, limit: int = UNLIMITED, on_exceeded: Callable[[], None] = lambda: None
    ) -> None:
        """`on_exceeded` may raise `limit`. It must neither block nor call the cache."""
        self.limit = limit
        self.peak = 0
        self._on_exceeded = on_exceeded

    def allows(self, size: int) -> bool:
        """Whether the cache may hold `size` bytes, after asking for more if necessary."""
        if size > self.peak:
            self.peak = size
        if size > self.limit:
            self._on_exceeded()
        return size <= self.limit


def fair_level(total: int, demands: Sequence[int]) -> int:
    """Return the most that any demand receives in a max-min fair division of `total`."""
    left = max(total, 0)
    for served, demand in enumerate(sorted(demands)):
        if demand > (level := left // (len(demands) - served)):
            return level
        left -= demand
    return UNLIMITED
