"""One mount's share of the machine's memory budget, and its division among the mount's pools.

A pool wants one and a half times its peak of the last five seconds, and the division is max-min
fair. A pool that reaches its allowance requests more in the same call, so a lone mount never waits
for a tick. After a refusal, the mount asks only at ticks.
"""

import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from dfs.base.allowance import MemoryAllowance, fair_level
from dfs.mounts.memory_ledger import MemoryLedger
from dfs.system.memory.allocator import trim_heap

log = logging.getLogger(__name__)

FREE = 256 << 10  # bytes that a pool may use unallotted; part of the cost of an idle mount
FLOOR = 2 << 20  # bytes that a pool gets even from an exhausted budget, so that it makes progress
PEAK_TICKS = 5  # ticks for which a peak counts as demand


@dataclass(frozen=True, slots=True)
class MemoryPool:
    """A cache or buffer whose size follows an allowance."""

    weight: int  # bytes of memory that one byte in the pool costs
    used: Callable[[], int]
    shrink: Callable[[int], None]  # frees what it can above a size, without waiting


@dataclass(slots=True)
class _PoolAccount:
    pool: MemoryPool
    allowance: MemoryAllowance
    peaks: deque[int]

    def wanted(self) -> int:
        """The pool's recent peak with room to grow, or 0 if the pool needs no allotment."""
        peak = max(self.allowance.peak, *self.peaks)
        return peak * 3 // 2 if peak > FREE else 0


class MemoryShare:
    """Requests memory as soon as a pool needs it, and gives memory back at each `tick`."""

    def __init__(self, ledger: MemoryLedger, on_grant: Callable[[int], None]) -> None:
        """`on_grant` receives the size of the share after each allotment."""
        self._ledger = ledger
        self._on_grant = on_grant
        self._accounts: list[_PoolAccount] = []
        self._granted = 0
        self._held = 0  # the highest grant since free heap memory was last returned to the kernel
        self._refused = False  # whether a request has fallen short, so the next waits for a tick
        self._published: tuple[int, int] | None = None

    def add(self, pool: MemoryPool) -> MemoryAllowance:
        """Return the allowance of a new pool. A pool that never consults it shrinks at ticks."""
        allowance = MemoryAllowance(FREE, self._grow)
        self._accounts.append(_PoolAccount(pool, allowance, deque([0], PEAK_TICKS)))
        return allowance

    def tick(self, *, idle: bool) -> None:
        """Adapt to the limit and to the demand of all mounts. An `idle` mount wants nothing."""
        for account in self._accounts:
            account.peaks.append(0 if idle else max(account.allowance.peak, account.pool.used()))
            account.allowance.peak = 0
        self._allot()
        for account in self._accounts:
            account.pool.shrink(account.allowance.limit)
        # Trimming costs page faults later, so a mount ignores more slack while memory is plentiful.
        if self._granted < self._held - self._held // (64 if self._refused else 4):
            trim_heap()
            self._held = self._granted
            self._allot()

    def _grow(self) -> None:
        if not self._refused:
            self._allot()

    def _allot(self) -> None:
        accounts = self._accounts
        demands = [account.wanted() * account.pool.weight for account in accounts]
        wanted = sum(demands)
        in_use = max(
            self._held, sum(max(0, a.pool.used() - FREE) * a.pool.weight for a in accounts)
        )
        if not wanted and self._published == (wanted, in_use):
            return
        try:
            self._granted = self._ledger.allot(wanted, in_use)
            self._published = wanted, in_use
        except OSError as e:
            log.warning("the caches cannot grow, because %s failed: %s", self._ledger.path, e)
            self._granted = min(self._granted, wanted)
        self._held = max(self._held, self._granted)
        self._refused = self._granted < wanted
        level = fair_level(self._granted, demands)
        for account in accounts:
            most = max(FLOOR, level // account.pool.weight)
            account.allowance.limit = max(FREE, min(account.wanted(), most))
        self._on_grant(self._granted)
