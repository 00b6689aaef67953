"""The ledger through which the mounts of a machine share one memory budget.

The ledger is a file on a tmpfs, and no process coordinates it. Each mount process locks one slot
and writes there how much memory it wants and holds. The kernel releases the lock when the process
dies, and a slot without a lock is void. No process ever waits for a lock.

    header   magic (8 bytes), version u64, limit in bytes u64 (0: follow the cgroup)
    slots    occupied u64 (0 or 1), wanted bytes u64, held bytes u64

Integers are little-endian. Mounts of two releases share the file during an upgrade.
"""

import fcntl
import os
from itertools import count
from pathlib import Path
from struct import Struct

from dfs.base.allowance import fair_level
from dfs.errors import ConfigError
from dfs.system.cgroup import MemoryCgroup, machine_memory

VARIABLE = "DFS_MEMORY_LEDGER"  # gives a mount process the ledger's path
MAGIC, VERSION = b"dfsmemry", 1
IDLE_MOUNT = 26 << 20  # bytes that a mount's processes use without caches (tests/bench/density.py)
SERVICE = 128 << 20  # bytes for the mount service and for the code that all mounts share
_HEADER, _SLOT = Struct("<8sQQ"), Struct("<QQQ")
_FLOCK = Struct("@hhqqi4x")  # struct flock
_F_OFD_SETLK = 37  # <fcntl.h>; portable builds of Python lack the name


def cache_budget(limit: int, mounts: int) -> int:
    """Return the bytes that a limit leaves for caches. A sixteenth is for the kernel's own use."""
    return max(0, limit - limit // 16 - SERVICE - mounts * IDLE_MOUNT)


def max_volumes(limit: int) -> int:
    """Return how many mounts fit into a limit and leave a quarter of it for other purposes."""
    return max(1, min(limit * 3 // 4, limit - 2 * SERVICE) // IDLE_MOUNT)


class MemoryLedger:
    """An open ledger. Its methods raise `OSError`."""

    def __init__(self, path: Path) -> None:
        """Open or create the file; raises `ConfigError`."""
        self.path = path
        self._cgroup = MemoryCgroup()
        self._own: int | None = None  # the offset of our slot
        self._held = 0
        try:
            self._file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
            if not os.fstat(self._file).st_size:
                self.set_limit(None)
            header = os.pread(self._file, _HEADER.size, 0)
        except OSError as e:
            raise ConfigError(f"the memory ledger {path} cannot be opened: {e.strerror}") from e
        if len(header) < _HEADER.size or _HEADER.unpack(header)[:2] != (MAGIC, VERSION):
            self.close()
            raise ConfigError(f"{path} is not a memory ledger of this dfs version: delete it")

    def close(self) -> None:
        """Close the file, which gives up the allotment."""
        os.close(self._file)

    def set_limit(self, limit: int | None) -> None:
        """Set the bytes that all mounts may use together, or let them follow their cgroup."""
        os.pwrite(self._file, _HEADER.pack(MAGIC, VERSION, limit or 0), 0)

    def limit(self) -> int:
        """Return the limit that was set, or else the cgroup's, or else half of the machine."""
        chosen = int.from_bytes(os.pread(self._file, 8, _HEADER.size - 8), "little")
        return chosen or self._cgroup.limit() or machine_memory() // 2

    def allot(self, wanted: int, in_use: int = 0) -> int:
        """Return how many of the `wanted` bytes this mount may use from now on.

        That is at most its max-min fair share, and includes nothing that another mount holds.
        Mounts above their share learn of the demand at their next call. The `in_use` bytes remain
        unavailable to others even if the result is lower.
        """
        limit = self.limit()
        spare = self._cgroup.spare()
        granted = self._available(limit, spare, wanted)
        if granted < wanted and self._clear_dead():
            granted = self._available(limit, spare, wanted)
        if granted > self._held:
            # Of two mounts that take the same free bytes, at least one sees the other's allotment.
            self._write(wanted, max(granted, in_use))
            granted = min(granted, self._available(limit, spare, wanted))
        self._held = max(granted, in_use)
        self._write(wanted, self._held)
        return granted

    def _available(self, limit: int, spare: int, wanted: int) -> int:
        others = self._others().values()
        taken = sum(held for _, held in others)
        # A grant counts as spare until it is used.  With half of the sum, the grants never grow
        # beyond the spare memory, even if none of them has been used yet.
        affordable = max(0, taken + self._held + spare) // 2
        budget = min(cache_budget(limit, len(others) + 1), affordable)
        level = fair_level(budget, [wanted, *(demand for demand, _ in others)])
        return min(wanted, level, max(budget - taken, self._held))

    def _others(self) -> dict[int, tuple[int, int]]:
        """Return the wanted and held bytes of the other occupied slots, by offset."""
        data = os.pread(self._file, os.fstat(self._file).st_size, _HEADER.size)
        slots = _SLOT.iter_unpack(data[: len(data) - len(data) % _SLOT.size])
        return {
            offset: (wanted, held)
            for offset, (occupied, wanted, held) in zip(count(_HEADER.size, _SLOT.size), slots)
            if occupied and offset != self._own
        }

    def _write(self, wanted: int, held: int) -> None:
        if self._own is None:
            self._own = next(filter(self._try_lock, count(_HEADER.size, _SLOT.size)))
        os.pwrite(self._file, _SLOT.pack(1, wanted, held), self._own)

    def _clear_dead(self) -> bool:
        """Empty the slots of processes that have ended; returns whether there were any."""
        found = False
        for offset in filter(self._try_lock, self._others()):
            os.pwrite(self._file, bytes(_SLOT.size), offset)
            self._try_lock(offset, fcntl.F_UNLCK)
            found = True
        return found

    def _try_lock(self, offset: int, kind: int = fcntl.F_WRLCK) -> bool:
        try:
            fcntl.fcntl(self._file, _F_OFD_SETLK, _FLOCK.pack(kind, os.SEEK_SET, offset, 1, 0))
        except BlockingIOError:
            return False
        return True
