"""A simulated `dfs.env.Disk` that loses unsynced data in a crash, determined by a seed.

Each file has its durable bytes and the writes since the last sync; the directory tree likewise.
`crash()` is a power loss.  A prefix or a random subset of the unsynced writes survives, and the
last one may be torn at any byte.  Lost writes below surviving ones read as zeros.  A prefix or a
random subset of the unsynced directory operations survives.  The instance represents the medium, so
a test reopens its files on the same instance.

A failed sync behaves as in Linux (Rebello et al., ATC 2020).  Only some writes reach the medium,
but all their pages are marked clean.  They read back as new until they are evicted, no later sync
writes them, and a power loss reveals the old data.  Writing to such a page again persists all of
it, if its block was on the medium before.  Otherwise the block reads as zeros after a power loss,
even after a successful sync, as on ext4.  `write_again` repairs both cases.  A directory counts as
one page and loses names in the same way.

`kill()` ends only the process: the page cache stays, apart from some of those clean pages.  After a
crash or a kill, pending calls of `run` never return and files that were open refuse every call.

`capacity` and `full` inject ENOSPC, `fail_next` and `fail_sync` inject EIO, and `flip` corrupts a
bit.  `rate` limits the bytes per second, and `hang` stops the disk.  Both delay only `run` and
`sync`, which also wait for the bytes that were read or written inline before.
"""

from collections.abc import Callable, Sequence
from math import inf
from random import Random
from typing import Literal

import outcome
import trio

from dfs.base.buffers import PAGE
from dfs.disk.real import register
from dfs.env import Buffer
from dfs.errors import DiskFull, NotFound, StoreFailed

Kind = Literal["read", "write", "sync"]
UNLIMITED = 1 << 40
BLOCK = 4096  # what a punched hole must cover to give space back
SYNC_DELAY = 0.002  # seconds
_Write = tuple[int, bytes]  # offset, bytes
_Cut = tuple[int, None]  # size after a truncate


class _Inode:
    """One file's content, both as processes see it and as it would survive a power loss."""

    __slots__ = ("data", "durable", "hidden", "holes", "pending", "stale")

    def __init__(self) -> None:
        self.data = bytearray()
        self.durable = bytearray()
        self.pending: list[_Write | _Cut] = []
        self.holes: set[int] = set()  # numbers of punched blocks
        self.stale: set[int] = set()  # blocks that are clean in the cache but older on the medium
        self.hidden: set[int] = set()  # blocks that read as zeros after a power loss

    def used(self) -> int:
        return len(self.data) - BLOCK * len(self.holes)

    def sync(self) -> None:
        for op in self.pending:
            _apply(self.durable, op)
        self.pending.clear()
        self._hide()

    def _hide(self) -> None:
        for n in self.hidden:
            there = len(self.durable[n * BLOCK : (n + 1) * BLOCK])
            self.durable[n * BLOCK : n * BLOCK + there] = bytes(there)

    def fail_sync(self, random: Random) -> None:
        mapped = -(-len(self.durable) // BLOCK)
        for op in self.pending:
            offset, new = op
            if new is None or random.random() < 0.3:
                _apply(self.durable, op)
            else:
                self.stale.update(_blocks(offset, len(new)))
        self.pending.clear()
        self.hidden |= {n for n in self.stale if n >= mapped}
        self._hide()

    def cut(self, size: int) -> None:
        """Forget the state of the blocks beyond `size`."""
        self.holes = {n for n in self.holes if (n + 1) * BLOCK <= size}
        self.stale = {n for n in self.stale if n * BLOCK < size}
        self.hidden = {n for n in self.hidden if n * BLOCK < size}

    def write_stale(self, blocks: range) -> None:
        """Mark stale blocks dirty again, because they are being written."""
        for n in sorted(self.stale.intersection(blocks)):
            self.stale.remove(n)
            self.pending.append((n * BLOCK, bytes(self.data[n * BLOCK : (n + 1) * BLOCK])))

    def forget(self, random: Random) -> None:
        """Drop some clean pages: they are read from the medium again."""
        for n in sorted(self.stale):
            if random.random() < 0.5:
                self.stale.remove(n)
                self.hidden.discard(n)
                size = len(self.data[n * BLOCK : (n + 1) * BLOCK])
                old = self.durable[n * BLOCK : n * BLOCK + size]
                self.data[n * BLOCK : n * BLOCK + size] = old.ljust(size, b"\0")

    def crash(self, random: Random) -> None:
        ops = self.pending
        if ops:
            for op in _survivors(random, ops):
                _apply(self.durable, op)
        self._hide()
        self.pending = []
        self.stale.clear()
        self.hidden.clear()
        self.data = bytearray(self.durable)
        self.holes = {n for n in self.holes if not any(self.data[n * BLOCK : (n + 1) * BLOCK])}


def _blocks(offset: int, length: int) -> range:
    return range(offset // BLOCK, (offset + length - 1) // BLOCK + 1) if length else range(0)


def _apply(data: bytearray, op: _Write | _Cut) -> None:
    offset, new = op
    if new is None:
        if offset <= len(data):
            del data[offset:]
        else:
            data.extend(bytes(offset - len(data)))
        return
    if offset > len(data):
        data.extend(bytes(offset - len(data)))
    data[offset : offset + len(new)] = new


def _survivors(random: Random, ops: list[_Write | _Cut]) -> list[_Write | _Cut]:
    kind = random.random()
    if kind < 0.2:
        return ops
    if kind < 0.8:  # in order, as one sequential writer sees it most often
        kept = ops[: random.randrange(len(ops) + 1)]
    else:  # pages go to the medium in any order
        kept = [op for op in ops if random.random() < 0.5]
    if kept and random.random() < 0.5:
        offset, new = kept[-1]
        if new:
            kept[-1] = offset, new[: random.randrange(len(new))]
    return kept


class SimFile:
    """An open file; see `dfs.env.DiskFile`."""

    __slots__ = ("_disk", "_generation", "_inode", "_name")

    def __init__(self, disk: SimDisk, name: str, inode: _Inode) -> None:
        self._disk = disk
        self._generation = disk.generation
        self._name = name
        self._inode = inode

    def _check(self, kind: Kind | None) -> None:
        if self._generation != self._disk.generation:
            raise StoreFailed(f"{self._name}: closed, or opened before the crash")
        if kind is not None:
            self._disk.maybe_fail(kind, self._name)

    def pread(self, length: int, offset: int) -> bytes:
        self._check("read")
        data = bytes(self._inode.data[offset : offset + length])
        self._disk.occupy(len(data))
        return data

    def pread_uncached(self, length: int, offset: int) -> Buffer:
        return memoryview(self.pread(length, offset))

    def append(self, buffers: Sequence[Buffer], *, cached: bool = True) -> int:
        del cached  # there is no cache
        offset = len(self._inode.data)
        self.pwrite(b"".join(buffers), offset)
        return offset

    def append_pages(self, pages: memoryview) -> int:
        offset = -(-len(self._inode.data) // PAGE) * PAGE
        self.pwrite(pages, offset)
        return offset

    def write_pages(self, pages: memoryview, offset: int) -> None:
        self.write_again(pages, offset)

    def pwrite(self, data: Buffer, offset: int) -> None:
        self._check("write")
        inode = self._inode
        blocks = _blocks(offset, len(data))
        filled = inode.holes.intersection(blocks) if inode.holes else set()
        growth = max(0, offset + len(data) - len(inode.data)) + BLOCK * len(filled)
        self._disk.take(growth, self._name)
        self._disk.occupy(len(data))
        inode.holes -= filled
        op = offset, bytes(data)
        _apply(inode.data, op)
        inode.pending.append(op)
        if inode.stale:
            inode.write_stale(blocks)

    def write_again(self, data: Buffer, offset: int) -> None:
        inode = self._inode
        again = inode.hidden.intersection(_blocks(offset, len(data)))
        inode.hidden -= again
        inode.stale |= again  # the whole pages are written
        self.pwrite(data, offset)

    def size(self) -> int:
        self._check(None)
        return len(self._inode.data)

    def allocated(self) -> int:
        self._check(None)
        return self._inode.used()

    def truncate(self, size: int) -> None:
        self._check("write")
        inode = self._inode
        self._disk.take(max(0, size - len(inode.data)), self._name)
        _apply(inode.data, (size, None))
        inode.pending.append((size, None))
        inode.cut(size)

    def punch(self, offset: int, length: int) -> None:
        self._check("write")
        inode = self._inode
        length = min(length, len(inode.data) - offset)
        if length <= 0:
            return
        op = offset, bytes(length)
        _apply(inode.data, op)
        inode.pending.append(op)
        inode.holes.update(range(-(-offset // BLOCK), (offset + length) // BLOCK))

    def fdatasync(self) -> None:
        """Sync the file; after an injected error, the unsynced writes may be lost."""
        self._check(None)
        try:
            self._disk.maybe_fail("sync", self._name)
        except StoreFailed:
            self._disk.doom(self._inode)
            raise
        self._inode.sync()

    def fileno(self) -> int:
        raise NotImplementedError("a simulated file has no descriptor")

    def close(self) -> None:
        self._generation = -1


_Change = tuple[str, str, _Inode | None]  # removed name, created name, file


class SimDisk:
    """A data directory on a simulated medium; see `dfs.env.Disk`."""

    _count = 0
    quick = False  # whether a sync may run inline, then without a delay

    def __init__(
        self, random: Random, *, capacity: int = UNLIMITED, sync_delay: float = SYNC_DELAY
    ) -> None:
        """`run` takes up to `sync_delay` virtual seconds; `capacity` is in bytes."""
        SimDisk._count += 1
        self._path = f"sim:{SimDisk._count}"
        self._random = random
        self.capacity = capacity
        self.sync_delay = sync_delay
        self.full = False
        self.rate = inf  # bytes per second, for reads and writes together
        self._busy_until = -inf
        self._resumed: trio.Event | None = None  # only while the disk hangs
        self.generation = 0
        self.inodes = 0  # change it to make the files look like copies
        self.syncs = 0  # tried so far, of files and directories
        self.fail_sync = 0  # number of the sync that fails with EIO, counted from 1
        self._names: dict[str, _Inode] = {}
        self._durable: dict[str, _Inode] = {}
        self._pending: list[_Change] = []
        self._stale: list[_Change] = []  # their sync failed
        self._dirs: set[str] = {""}
        self._faults: list[tuple[Kind, str]] = []
        register(self._path, self)

    # -- faults

    def crash(self) -> None:
        random = self._random
        self.generation += 1
        ops = self._pending
        if random.random() < 0.5:
            ops = ops[: random.randrange(len(ops) + 1)]
        else:
            ops = [op for op in ops if random.random() < 0.5]
        for op in ops:
            _rename(self._durable, *op)
        self._pending = []
        self._stale = []
        self._names = dict(self._durable)
        for inode in {id(i): i for i in self._names.values()}.values():
            inode.crash(random)

    def kill(self) -> None:
        self.generation += 1
        for inode in {id(i): i for i in self._names.values()}.values():
            if inode.stale and self._random.random() < 0.5:
                inode.forget(self._random)

    def image(self) -> Callable[[], None]:
        """Copy the files. The result restores them, and is called after a `crash`."""
        files = {name: bytes(inode.data) for name, inode in self._names.items()}
        directories = {*self._dirs}

        def restore() -> None:
            self._names = {name: _Inode() for name in files}
            for name, inode in self._names.items():
                inode.data = bytearray(files[name])
                inode.durable = bytearray(files[name])
            self._durable = dict(self._names)
            self._dirs = {*directories}

        return restore

    def hang(self) -> None:
        """Make `run` and `sync` wait for `resume`."""
        self._resumed = self._resumed or trio.Event()

    def resume(self) -> None:
        if self._resumed is not None:
            self._resumed.set()
            self._resumed = None

    def occupy(self, size: int) -> None:
        """Queue the transfer of `size` bytes; called by `SimFile`."""
        if self.rate < inf:
            self._busy_until = max(self._busy_until, trio.current_time()) + size / self.rate

    def doom(self, inode: _Inode) -> None:
        """Apply a failed sync to a file; called by `SimFile`."""
        inode.fail_sync(self._random)

    def flip(self, name: str, offset: int, bit: int = 0) -> None:
        """Damage one bit of a file, on the medium and as it is read."""
        inode = self._inode(name)
        inode.data[offset] ^= 1 << bit
        if offset < len(inode.durable):
            inode.durable[offset] ^= 1 << bit

    def fail_next(self, kind: Kind, name: str = "", *, count: int = 1) -> None:
        """Let the next `count` operations of a kind fail (EIO), on names starting with `name`."""
        self._faults.extend([(kind, name)] * count)

    def heal(self) -> None:
        """Cancel the injected faults that have not occurred yet."""
        self._faults.clear()
        self.fail_sync = 0
        self.full = False

    def maybe_fail(self, kind: Kind, name: str) -> None:
        """Raise the injected fault that is due, if any."""
        if kind == "sync":
            self.syncs += 1
            if self.syncs == self.fail_sync:
                raise StoreFailed(f"{kind} {self.path(name)}: Input/output error")
        for i, (k, prefix) in enumerate(self._faults):
            if k == kind and name.startswith(prefix):
                del self._faults[i]
                raise StoreFailed(f"{kind} {self.path(name)}: Input/output error")

    def take(self, growth: int, name: str) -> None:
        """Raise `DiskFull` unless there is space for `growth` more bytes."""
        if growth and (self.full or (self.capacity < UNLIMITED and growth > self.usage()[1])):
            raise DiskFull(
                f"write {growth} bytes to {self.path(name)}: No space left on device; "
                "delete data or add capacity"
            )

    # -- dfs.env.Disk

    def _inode(self, name: str) -> _Inode:
        inode = self._names.get(name)
        if inode is None:
            raise NotFound(f"open {self.path(name)}: No such file or directory")
        return inode

    def open(
        self, name: str, *, create: bool = False, truncate: bool = False, read_only: bool = False
    ) -> SimFile:
        del read_only  # A simulated file always opens for writing.
        if create and name not in self._names:
            parent = name.rpartition("/")[0]
            if parent not in self._dirs:
                raise NotFound(f"open {self.path(name)}: No such file or directory")
            self._change("", name, _Inode())
        file = SimFile(self, name, self._inode(name))
        if truncate and file.size():
            file.truncate(0)
        return file

    def _change(self, old: str, new: str, inode: _Inode | None) -> None:
        _rename(self._names, old, new, inode)
        if self._stale:
            again, self._stale = _split(self._stale, _parent(old or new))
            self._pending += again
        self._pending.append((old, new, inode))

    def exists(self, name: str) -> bool:
        return name in self._names or name in self._dirs

    def identity(self, name: str) -> bytes:
        """Return a file's identity, which a deep copy of the disk keeps, as an image does."""
        return f"{self.inodes} {name}".encode()

    def listdir(self, name: str = "") -> list[str]:
        start = f"{name}/" if name else ""
        n = len(start)
        paths = [*self._names, *self._dirs]
        return sorted({p[n:].partition("/")[0] for p in paths if p.startswith(start)} - {""})

    def mkdir(self, name: str) -> None:
        """Create a directory and its parents, durably at once."""
        parts = name.split("/")
        self._dirs.update("/".join(parts[: i + 1]) for i in range(len(parts)))

    def rename(self, old: str, new: str) -> None:
        self._change(old, new, self._inode(old))

    def unlink(self, name: str) -> None:
        if name in self._names:
            self._change(name, "", None)

    def sync_dir(self, name: str = "") -> None:
        changes, self._pending = _split(self._pending, name)
        try:
            self.maybe_fail("sync", name)
        except StoreFailed:
            for change in changes:
                if self._random.random() < 0.3:
                    _rename(self._durable, *change)
                else:
                    self._stale.append(change)
            raise
        for change in changes:
            _rename(self._durable, *change)

    def write_atomic(self, name: str, data: bytes) -> None:
        temporary = f"{name}.tmp"
        file = self.open(temporary, create=True, truncate=True)
        file.append([data])
        file.fdatasync()
        file.close()
        self.rename(temporary, name)
        self.sync_dir(name.rpartition("/")[0])

    def usage(self) -> tuple[int, int]:
        used = sum(inode.used() for inode in self._names.values())
        return self.capacity, 0 if self.full else max(0, self.capacity - used)

    def read_only(self) -> bool:
        return False

    def path(self, name: str = "") -> str:
        """Return `sim:NUMBER/name`, which `dfs.disk.real.disk_at` resolves."""
        return f"{self._path}/{name}" if name else self._path

    async def run[*Ts, T](self, fn: Callable[[*Ts], T], *args: *Ts) -> T:
        """Run `fn` inline, at a random moment within a random delay."""
        generation = self.generation
        delay = self._random.random() * self.sync_delay
        part = self._random.random()
        while self._resumed is not None:
            await self._resumed.wait()  # without a shield, so that a failed test can end
        with trio.CancelScope(shield=True):
            await trio.sleep(delay * part)
            if self.rate < inf:
                await trio.sleep_until(self._busy_until)
            if self.generation == generation:
                result = outcome.capture(fn, *args)
                if self.rate < inf:
                    await trio.sleep_until(self._busy_until)
                await trio.sleep(delay * (1 - part))
        if self.generation != generation:
            await trio.sleep_forever()  # the calling process is dead; wait to be cancelled
        return result.unwrap()

    async def sync(self, fdatasync: Callable[[], None], *, turn: bool = True) -> None:
        """Sync, always with a delay."""
        await self.run(fdatasync)

    def sync_nowait(self, fdatasync: Callable[[], None]) -> bool:
        is_quick = self.quick and self.rate == inf and self._resumed is None
        if is_quick:
            fdatasync()
        return is_quick


def _rename(names: dict[str, _Inode], old: str, new: str, inode: _Inode | None) -> None:
    if old:
        names.pop(old, None)
    if new and inode is not None:
        names[new] = inode


def _parent(name: str) -> str:
    return name.rpartition("/")[0]


def _split(changes: list[_Change], directory: str) -> tuple[list[_Change], list[_Change]]:
    """Split changes into those of a directory and the rest."""
    inside = [any(p and _parent(p) == directory for p in c[:2]) for c in changes]
    return (
        [c for c, here in zip(changes, inside, strict=True) if here],
        [c for c, here in zip(changes, inside, strict=True) if not here],
    )
