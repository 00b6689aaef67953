"""A directory of files that processes share, and keep below a size by evicting the oldest.

Every method blocks and may raise `OSError`. Readers take no lock, so they can see half a write.
Writers hold a `flock` on the ledger. No descriptor stays open between calls, so the directory may
be deleted, or its disk replaced, at any time.
"""

import errno
import fcntl
import logging
import os
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from dfs.base.buffers import PAGE
from dfs.base.disk_limits import DiskLimits
from dfs.client.diskcache.ledger import LEDGER_SIZE, SHARDS, CacheLedger
from dfs.rpc.descriptors import boot_id
from dfs.system.vfs import pathcheck

log = logging.getLogger(__name__)

DEFAULT_LIMIT = 10 << 30
# A node may share the file system, so the cache stays well away from the disk level `near`.
KEEP_FREE = 0.20  # of the file system's bytes and inodes
KEEP_FREE_BYTES = 4 * DiskLimits().floor
SMALLEST_NODE = 1 << 20  # bytes; a file system with less foreign data holds no node
SAMPLE = 1024  # an eviction compares at least this many files, if the cache has them
EVICTED = 1 / 16  # of the sample's bytes
LEDGER, SUFFIX = "ledger", ".blocks"
_OURS = re.compile(r"[0-9a-f]{32}" + re.escape(SUFFIX))


class _CachedFile(NamedTuple):
    used_at: int
    size: int
    shard: int
    name: str


class CacheDirectory:
    """This Unix user's cache below `parent`. Files are named by 32 random hexadecimal digits.

    `used` and `capacity` are in bytes, as of this object's last `prepare` or `write`.
    `newest_evicted` is the last use of any file that this object has evicted, in Unix nanoseconds.

    Files are spread randomly over 256 shards. An eviction lists the next shards until it has 1,024
    files, and deletes the oldest sixteenth of their bytes. A hit renews the mtime.

    A writer holds the ledger's `flock`, and records bytes before it writes them. Each listing of a
    shard corrects its count. After a reboot or damage, the first writer counts all shards again.
    """

    def __init__(
        self, parent: Path, limit: int | None = None, warn: Callable[[str], None] = log.warning
    ) -> None:
        """`limit` replaces the size that the directory remembers, for all its processes."""
        self.path = parent / f"dfs-cache-{os.geteuid()}"
        self.used = self.capacity = self.evictions = self.newest_evicted = 0
        self._warn = warn
        self._new_limit = limit
        self._last_limit = limit or DEFAULT_LIMIT  # for a ledger that has to be rebuilt
        self._boot = boot_id()

    def create(self) -> None:
        """Create the directory if necessary, and check that it is private."""
        with self._root(create=True):
            pass

    def prepare(self) -> None:
        """Create the directory, record its limit, and evict what exceeds the limit."""
        self.write(())

    def give_way(self) -> None:
        """Evict files if other programs have used up the space that the cache must leave free."""
        with suppress(FileNotFoundError):  # A missing cache takes no space.
            if _spare_bytes(os.statvfs(self.path), self.used) < 0:
                self.prepare()

    def read(self, name: str, position: int, size: int) -> bytes:
        """Return up to `size` bytes of a file, or none if it is absent, and mark it as used."""
        try:
            with self._root() as root, _opened(f"{name[:2]}/{name}{SUFFIX}", root) as file:
                os.utime(file)
                return os.pread(file, size, position)
        except FileNotFoundError:
            return b""

    def write(self, writes: Iterable[tuple[str, int, bytes]]) -> None:
        """Write each (name, position, data), after evicting other files if necessary."""
        with self._root(create=True) as root, self._locked(root) as (ledger, save):
            disk = os.fstatvfs(root)
            spare = _spare_bytes(disk, ledger.used)
            self.capacity = max(0, min(ledger.limit, ledger.used + spare))
            if disk.f_favail < disk.f_files * KEEP_FREE:
                self._evict(root, ledger, self._sample(root, ledger))
            self._make_room(root, ledger, 0)
            for name, position, data in writes:
                shard, reserved = int(name[:2], 16), len(data) + 2 * PAGE
                self._make_room(root, ledger, reserved)
                ledger.shards[shard] += reserved
                save()  # first, so that a crash leaves the count too high instead of too low
                try:
                    ledger.shards[shard] += _write_file(root, name, position, data) - reserved
                except OSError as e:
                    if e.errno in (errno.ENOSPC, errno.EDQUOT):  # let the next write succeed
                        self._evict(root, ledger, self._sample(root, ledger))
                    raise

    @contextmanager
    def _root(self, *, create: bool = False) -> Iterator[int]:
        if create:
            if not pathcheck.exists(self.path.parent):
                self.path.parent.mkdir(parents=True, exist_ok=True)
                self._warn(
                    f"the cache directory {self.path.parent} was missing and has been created:"
                    " if it belongs on a disk of its own, check that this disk is mounted"
                )
            self.path.mkdir(0o700, exist_ok=True)
        with _opened(str(self.path), None, os.O_DIRECTORY) as root:
            found = os.fstat(root)
            if found.st_uid != os.geteuid() or found.st_mode & 0o077:
                raise PermissionError(errno.EACCES, "it must belong to this user, with mode 0700")
            yield root

    @contextmanager
    def _locked(self, root: int) -> Iterator[tuple[CacheLedger, Callable[[], None]]]:
        """Yield the ledger and a function that saves it, which also runs at the end."""
        with _opened(LEDGER, root, os.O_RDWR | os.O_CREAT) as file, _flocked(file):
            stored = CacheLedger.decode(os.pread(file, LEDGER_SIZE, 0), self._boot)
            ledger = stored or CacheLedger(self._last_limit)
            ledger.limit = self._last_limit = self._new_limit or ledger.limit
            if not ledger.shards:
                ledger.shards = [_list_shard(root, shard)[0] for shard in range(SHARDS)]

            def save() -> None:
                _write_all(file, ledger.encode(self._boot), 0)
                self.used = ledger.used
                self._new_limit = None

            try:
                yield ledger, save
            finally:
                save()

    def _make_room(self, root: int, ledger: CacheLedger, size: int) -> None:
        while ledger.used + size > self.capacity:
            sample = self._sample(root, ledger)
            if ledger.used + size <= self.capacity:
                return  # the count was too high
            if not sample:
                margin = f"{KEEP_FREE:.0%} or {KEEP_FREE_BYTES >> 30} GiB"
                raise OSError(errno.ENOSPC, f"less than {margin} of its disk is free")
            self._evict(root, ledger, sample)

    def _sample(self, root: int, ledger: CacheLedger) -> list[_CachedFile]:
        """List the next shards and correct their counts. Names are random, so any shard will do."""
        sample: list[_CachedFile] = []
        for _ in range(SHARDS):
            shard = ledger.cursor
            ledger.cursor = (ledger.cursor + 1) % SHARDS
            ledger.shards[shard], files = _list_shard(root, shard)
            sample += files
            if len(sample) >= SAMPLE:
                break
        return sample

    def _evict(self, root: int, ledger: CacheLedger, sample: list[_CachedFile]) -> None:
        wanted = sum(file.size for file in sample) * EVICTED
        for file in sorted(sample):
            with suppress(FileNotFoundError):  # an operator is emptying the cache
                os.unlink(f"{file.shard:02x}/{file.name}", dir_fd=root)
            ledger.shards[file.shard] -= file.size
            self.evictions += 1
            self.newest_evicted = max(self.newest_evicted, file.used_at)
            wanted -= file.size
            if wanted <= 0:
                return


def _spare_bytes(disk: os.statvfs_result, cached: int) -> int:
    """Return by how much a cache of `cached` bytes may grow, or must shrink if that is negative."""
    margin = int(disk.f_blocks * KEEP_FREE) * disk.f_frsize
    if abs((disk.f_blocks - disk.f_bfree) * disk.f_frsize - cached) >= SMALLEST_NODE:
        margin = max(margin, KEEP_FREE_BYTES)
    return disk.f_bavail * disk.f_frsize - margin


@contextmanager
def _opened(name: str, directory: int | None, flags: int = os.O_RDONLY) -> Iterator[int]:
    descriptor = os.open(name, flags | os.O_NOFOLLOW, 0o600, dir_fd=directory)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


@contextmanager
def _flocked(file: int) -> Iterator[None]:
    fcntl.flock(file, fcntl.LOCK_EX)
    try:
        yield
    finally:
        fcntl.flock(file, fcntl.LOCK_UN)  # closing is not enough if the process has forked


def _allocated(found: os.stat_result) -> int:
    return found.st_blocks * 512


def _list_shard(root: int, shard: int) -> tuple[int, list[_CachedFile]]:
    """Return a shard's allocated bytes and its files. Foreign files and links are left out."""
    prefix = f"{shard:02x}"
    files = []
    own_size = 0
    with (
        suppress(FileNotFoundError, NotADirectoryError),
        _opened(prefix, root, os.O_DIRECTORY) as directory,
        os.scandir(directory) as entries,
    ):
        own_size = _allocated(os.fstat(directory))
        for entry in entries:
            if _OURS.fullmatch(entry.name) and entry.is_file(follow_symlinks=False):
                with suppress(FileNotFoundError):
                    found = entry.stat(follow_symlinks=False)
                    files.append(
                        _CachedFile(found.st_mtime_ns, _allocated(found), shard, entry.name)
                    )
    return own_size + sum(file.size for file in files), files


def _write_file(root: int, name: str, position: int, data: bytes) -> int:
    """Write into a file, and return the bytes by which its allocation has grown."""
    with suppress(FileExistsError):
        os.mkdir(name[:2], 0o700, dir_fd=root)
    with (
        _opened(name[:2], root, os.O_DIRECTORY) as shard,
        _opened(name + SUFFIX, shard, os.O_WRONLY | os.O_CREAT) as file,
    ):
        before = _allocated(os.fstat(file))
        _write_all(file, data, position)
        # Some file systems report blocks only after write-back. The next listing corrects this.
        return max(_allocated(os.fstat(file)) - before, len(data))


def _write_all(file: int, data: bytes, position: int) -> None:
    done = 0
    while done < len(data):
        done += os.pwrite(file, memoryview(data)[done:], position + done)
