"""The production implementation of `dfs.env.Disk`, on a directory of a local file system.

ENOSPC and EDQUOT become `DiskFull`, ENOENT becomes `NotFound`, and a lack of descriptors becomes
`Busy`. All other errors, and every error of fsync, become `StoreFailed`. Callers must then stop:
after a failed fsync the kernel marks the unwritten pages clean, so a second fsync proves nothing
(Rebello et al., "Can Applications Recover from fsync Failures?", ATC 2020).

`mkdir` is durable on return. Creating, renaming or removing a file is durable after `sync_dir`.
"""

import contextlib
import ctypes
import errno
import fcntl
import os
import weakref
from collections.abc import Callable, Sequence
from pathlib import Path
from time import perf_counter
from typing import NoReturn

import trio

from dfs.base.buffers import PAGE, allocate_aligned
from dfs.base.histogram import LatencyHistogram
from dfs.env import Buffer, Disk
from dfs.errors import Busy, ConfigError, DfsError, DiskFull, NotFound, StoreFailed
from dfs.system.scheduling.run_delay import RunDelay
from dfs.system.scheduling.threads import ThreadPool

_FS_IOC_GETVERSION = 0x80087601  # linux/fs.h
IOV_MAX = 1024  # buffers per pwritev, a limit of the kernel
KEEP_SIZE, PUNCH_HOLE = 1, 2  # <linux/falloc.h>
_UNTRIED, _NONE = -2, -1  # in `RealFile._direct`: not opened yet, and not available
RWF_DONTCACHE = 0x80  # <linux/fs.h>
ZEROS = bytes(1 << 16)
SYNCS = 8  # the median of this many recent syncs decides whether the device is fast
_ALL_SLOW = (1 << SYNCS) - 1
WARY_SYNCS = 2 * SYNCS  # after so many quick syncs in a row, no slow one is remembered
QUICK_SYNC = 0.001  # seconds
STALL = 0.02  # seconds; one sync this slow moves the following syncs to a thread

_libc = ctypes.CDLL(None, use_errno=True)
_libc.fallocate.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64)


def translate(error: OSError, doing: str) -> DfsError:
    """Convert an `OSError` to a `DfsError` whose message starts with `doing`."""
    text = f"{doing}: {error.strerror or error}"
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return DiskFull(f"{text}; delete data or add capacity")
    if error.errno == errno.ENOENT:
        return NotFound(text)
    if error.errno in (errno.EMFILE, errno.ENFILE):
        return Busy(f"{text}; raise the limit of open files")
    return StoreFailed(text)


def _flag_unsupported(error: OSError | NotImplementedError) -> bool:
    """Whether the kernel, the file system or this build of Python lacks a flag of pwritev2."""
    if isinstance(error, NotImplementedError):
        return True
    return error.errno in (errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS)


class RealFile:
    """An open file; see `dfs.env.DiskFile`."""

    __slots__ = ("_direct", "_dontcache", "_fd", "_path")

    def __init__(self, fd: int, path: str) -> None:
        """Own the descriptor; `path` is for messages."""
        self._fd = fd
        self._path = path
        self._dontcache = RWF_DONTCACHE  # 0 once the flag has proved unsupported
        self._direct = _UNTRIED  # a descriptor opened with O_DIRECT

    def _fail(self, error: OSError, doing: str) -> NoReturn:
        raise translate(error, f"{doing} {self._path}") from error

    def pread(self, length: int, offset: int) -> bytes:
        """See `DiskFile.pread`."""
        try:
            data = os.pread(self._fd, length, offset)
            if len(data) == length or not data:
                return data
            parts = [data]  # the kernel returns less than asked above 2 GiB or on a signal
            got = len(data)
            while got < length and (data := os.pread(self._fd, length - got, offset + got)):
                parts.append(data)
                got += len(data)
            return b"".join(parts)
        except OSError as e:
            self._fail(e, f"read {length} bytes at {offset} of")

    def pread_uncached(self, length: int, offset: int) -> Buffer:
        """See `DiskFile.pread_uncached`. With O_DIRECT, the disk fills the result itself."""
        skip = offset % PAGE
        end = skip + length
        pages = allocate_aligned(end + -end % PAGE)
        try:
            direct = self._open_direct(os.O_RDONLY | os.O_NOATIME)
            try:
                filled = os.preadv(direct, [pages], offset - skip)
            finally:
                os.close(direct)
        except OSError:  # O_DIRECT may be unavailable. `pread` reports a fault of the disk.
            return self.pread(length, offset)
        # The unfilled pages may still hold the bytes of another file.
        return pages[skip:end] if filled >= end else self.pread(length, offset)

    def _open_direct(self, flags: int) -> int:
        """Open the file with O_DIRECT, by its descriptor, since its name may have been reused."""
        return os.open(f"/proc/self/fd/{self._fd}", flags | os.O_DIRECT | os.O_CLOEXEC)

    def disable_read_ahead(self) -> None:
        """Make the kernel read only the requested bytes through this descriptor."""
        try:
            os.posix_fadvise(self._fd, 0, 0, os.POSIX_FADV_RANDOM)
        except OSError as e:
            self._fail(e, "disable the read-ahead of")

    def append(self, buffers: Sequence[Buffer], *, cached: bool = True) -> int:
        """See `DiskFile.append`.

        Uncached data is written with RWF_DONTCACHE (Linux 6.14) where supported. A stream then
        evicts no other data, avoids touching new memory (which is slow on virtual machines), and
        leaves little for the next sync.
        """
        fd = self._fd
        start = os.lseek(fd, 0, os.SEEK_END)
        total = sum(map(len, buffers))
        flags = 0 if cached else self._dontcache
        try:
            try:
                done = os.pwritev(fd, buffers[:IOV_MAX], start, flags)
            except (OSError, NotImplementedError) as e:
                if not flags or not _flag_unsupported(e):
                    raise
                self._dontcache = flags = 0
                done = os.pwritev(fd, buffers[:IOV_MAX], start, 0)
            while done < total:
                done += os.pwritev(fd, _rest(buffers, done), start + done, flags)
        except OSError as e:
            if e.errno in (errno.ENOSPC, errno.EDQUOT):
                with contextlib.suppress(OSError):  # report the original error
                    os.ftruncate(fd, start)
            self._fail(e, f"append {total} bytes to")
        return start

    def append_pages(self, pages: memoryview) -> int:
        """See `DiskFile.append_pages`; O_DIRECT, where supported, saves 75 % of the CPU time."""
        end = os.lseek(self._fd, 0, os.SEEK_END)
        start = -(-end // PAGE) * PAGE
        try:
            self._write_all_pages(pages, start)
        except OSError as e:
            if e.errno in (errno.ENOSPC, errno.EDQUOT):
                with contextlib.suppress(OSError):  # report the original error
                    os.ftruncate(self._fd, end)
            self._fail(e, f"append {len(pages)} bytes to")
        return start

    def write_pages(self, pages: memoryview, offset: int) -> None:
        """See `DiskFile.write_pages`; O_DIRECT where the file system has it."""
        try:
            self._write_all_pages(pages, offset)
        except OSError as e:
            self._fail(e, f"write {len(pages)} bytes at {offset} of")

    def write_again(self, data: Buffer, offset: int) -> None:
        """See `DiskFile.write_again`; O_DIRECT where the file system has it.

        A cached write is not enough: ext4 considers the blocks of a failed write to be written, and
        shows zeros there after a restart.
        """
        size = self.size()
        end = offset + len(data)
        first = offset // PAGE * PAGE
        last = -(-end // PAGE) * PAGE
        pages = allocate_aligned(last - first)
        whole = self.pread(offset - first, first), data, self.pread(last - end, end)
        filled = 0
        for part in whole:
            pages[filled : filled + len(part)] = part
            filled += len(part)
        pages[filled:] = bytes(len(pages) - filled)
        try:
            self._write_all_pages(pages, first)
        except OSError as e:
            self._fail(e, f"write {len(data)} bytes at {offset} again to")
        if last > size:
            self.truncate(size)

    def _write_all_pages(self, pages: memoryview, start: int) -> None:
        if self._direct == _UNTRIED:
            try:
                self._direct = self._open_direct(os.O_WRONLY)
            except OSError:
                self._direct = _NONE
        while True:
            try:
                done = os.pwrite(self._direct if self._direct >= 0 else self._fd, pages, start)
            except OSError as e:
                if e.errno != errno.EINVAL or self._direct < 0:
                    raise
                os.close(self._direct)  # the device needs a larger alignment
                self._direct = _NONE
                continue
            if done == len(pages):
                return
            done -= done % PAGE  # O_DIRECT must continue at a page boundary.
            pages = pages[done:]
            start += done

    def pwrite(self, data: Buffer, offset: int) -> None:
        """See `DiskFile.pwrite`."""
        view = memoryview(data)
        done = 0
        try:
            while done < len(view):
                done += os.pwrite(self._fd, view[done:], offset + done)
        except OSError as e:
            self._fail(e, f"write {len(view)} bytes at {offset} of")

    def size(self) -> int:
        """See `DiskFile.size`."""
        return os.fstat(self._fd).st_size

    def allocated(self) -> int:
        """See `DiskFile.allocated`; some file systems set space aside behind the end."""
        found = os.fstat(self._fd)
        return min(found.st_blocks * 512, -(-found.st_size // PAGE) * PAGE)

    def truncate(self, size: int) -> None:
        """See `DiskFile.truncate`."""
        try:
            os.ftruncate(self._fd, size)
        except OSError as e:
            self._fail(e, f"truncate to {size} bytes")

    def punch(self, offset: int, length: int) -> None:
        """See `DiskFile.punch`; writes zeros where the file system has no holes."""
        length = min(length, self.size() - offset)
        if length <= 0:
            return
        if _libc.fallocate(self._fd, KEEP_SIZE | PUNCH_HOLE, offset, length) == 0:
            return
        code = ctypes.get_errno()
        if code not in (errno.EOPNOTSUPP, errno.ENOSYS):
            self._fail(OSError(code, os.strerror(code)), f"punch {length} bytes at {offset} of")
        for at in range(offset, offset + length, len(ZEROS)):
            self.pwrite(ZEROS[: offset + length - at], at)

    def fdatasync(self) -> None:
        """See `DiskFile.fdatasync`; any error is `StoreFailed`, ENOSPC too."""
        try:
            os.fdatasync(self._fd)
        except OSError as e:
            raise StoreFailed(f"sync {self._path}: {e.strerror}; its last writes are lost") from e

    def fileno(self) -> int:
        """See `DiskFile.fileno`."""
        return self._fd

    def close(self) -> None:
        """See `DiskFile.close`; fine if it is closed already."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1
            if self._direct >= 0:
                os.close(self._direct)
                self._direct = _NONE

    def __del__(self) -> None:
        self.close()


def _rest(buffers: Sequence[Buffer], done: int) -> list[memoryview]:
    """The buffers without their first `done` bytes, at most IOV_MAX of them."""
    rest: list[memoryview] = []
    for buffer in buffers:
        if done >= len(buffer):
            done -= len(buffer)
            continue
        rest.append(memoryview(buffer)[done:])
        done = 0
        if len(rest) == IOV_MAX:
            break
    return rest


class RealDisk:
    """A data directory that implements `dfs.env.Disk`, with its own small thread pool."""

    def __init__(self, root: Path, *, threads: int = 3) -> None:
        """Use `root`, which is made if absent; threads start when `run` is first called."""
        self._root = os.fspath(Path(root).absolute())
        self._pool = ThreadPool(threads, name="disk")
        self._lock = -1  # the descriptor of the lock file, or -1 while it is not held
        # The following fields measure the syncs, and decide where they run; see `sync`.
        self._slow = _ALL_SLOW  # a bit for each of the last syncs that was not quick
        self._unproven = SYNCS  # syncs to measure before they may run inline
        self._syncs = LatencyHistogram()
        self._quick = False  # whether syncs run inline instead of in a thread
        self._run_delay = RunDelay()
        self._wary = WARY_SYNCS  # syncs for which waits for a CPU are still measured
        self._syncing: list[float] = []  # the start times of the syncs in progress
        weakref.finalize(self, self._pool.close)
        if not os.path.isdir(self._root):
            try:
                os.makedirs(self._root, exist_ok=True)
                _sync_path(os.path.dirname(self._root))
            except OSError as e:
                raise translate(e, f"make {self._root}") from e

    def lock(self) -> None:
        """Own the directory until `close` or the end of this process.

        Raises `ConfigError` when another process owns it: two daemons on one directory destroy it.
        """
        if self._lock >= 0:
            return
        path = self.path("LOCK")
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as e:
            os.close(fd)
            raise ConfigError(
                f"{self._root} is in use by another process (it holds {path}); stop it first"
            ) from e
        self._lock = fd

    def close(self) -> None:
        """Stop the threads after the work they have, release the lock; fine to call twice."""
        self._pool.close()
        self._run_delay = RunDelay()  # This closes the descriptors of the old one.
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1

    def open(
        self, name: str, *, create: bool = False, truncate: bool = False, read_only: bool = False
    ) -> RealFile:
        """See `Disk.open`."""
        flags = (os.O_RDONLY if read_only else os.O_RDWR) | os.O_CLOEXEC
        if create:
            flags |= os.O_CREAT
        if truncate:
            flags |= os.O_TRUNC
        path = self.path(name)
        try:
            return self._file(_open_without_atime(path, flags), path)
        except OSError as e:
            raise translate(e, f"open {path}") from e

    def _file(self, fd: int, path: str) -> RealFile:
        return RealFile(fd, path)

    def exists(self, name: str) -> bool:
        """See `Disk.exists`."""
        return os.path.lexists(self.path(name))

    def identity(self, name: str) -> bytes:
        """See `Disk.identity`: the inode number, and its generation, as numbers are reused."""
        file = self.open(name)
        try:
            generation = bytearray(8)
            with contextlib.suppress(OSError):  # this file system has no generations
                fcntl.ioctl(file.fileno(), _FS_IOC_GETVERSION, generation)
            return os.fstat(file.fileno()).st_ino.to_bytes(8, "little") + generation
        finally:
            file.close()

    def listdir(self, name: str = "") -> list[str]:
        """See `Disk.listdir`."""
        try:
            return sorted(os.listdir(self.path(name)))
        except FileNotFoundError:
            return []
        except OSError as e:
            raise translate(e, f"list {self.path(name)}") from e

    def mkdir(self, name: str) -> None:
        """See `Disk.mkdir`; durable on return."""
        at = ""
        for part in name.split("/"):
            parent = at
            at = f"{at}/{part}" if at else part
            try:
                os.mkdir(self.path(at), 0o700)
            except FileExistsError:
                continue
            except OSError as e:
                raise translate(e, f"make {self.path(at)}") from e
            self.sync_dir(parent)

    def rename(self, old: str, new: str) -> None:
        """See `Disk.rename`."""
        try:
            os.rename(self.path(old), self.path(new))
        except OSError as e:
            raise translate(e, f"rename {self.path(old)} to {new}") from e

    def unlink(self, name: str) -> None:
        """See `Disk.unlink`."""
        try:
            os.unlink(self.path(name))
        except FileNotFoundError:
            return
        except OSError as e:
            raise translate(e, f"remove {self.path(name)}") from e

    def sync_dir(self, name: str = "") -> None:
        """See `Disk.sync_dir`."""
        try:
            _sync_path(self.path(name))
        except OSError as e:
            raise StoreFailed(f"sync directory {self.path(name)}: {e.strerror}") from e

    def write_atomic(self, name: str, data: bytes) -> None:
        """See `Disk.write_atomic`; a crash leaves the old or the new content, maybe `name.tmp`."""
        temporary = f"{name}.tmp"
        file = self.open(temporary, create=True, truncate=True)
        try:
            file.append([data])
            file.fdatasync()
        finally:
            file.close()
        self.rename(temporary, name)
        self.sync_dir(name.rpartition("/")[0])

    def usage(self) -> tuple[int, int]:
        """See `Disk.usage`."""
        s = os.statvfs(self._root)
        return s.f_blocks * s.f_frsize, s.f_bavail * s.f_frsize

    def read_only(self) -> bool:
        """See `Disk.read_only`."""
        return bool(os.statvfs(self._root).f_flag & os.ST_RDONLY)

    def path(self, name: str = "") -> str:
        """See `Disk.path`."""
        return f"{self._root}/{name}" if name else self._root

    async def run[*Ts, T](self, fn: Callable[[*Ts], T], *args: *Ts) -> T:
        """See `Disk.run`."""
        return await self._pool.run(fn, *args)

    async def sync(self, fdatasync: Callable[[], None], *, turn: bool = True) -> None:
        """See `Disk.sync`.

        The round trip to a thread costs about 150 us of CPU time and two wake-ups, as much as a
        sync on a fast device. The sync therefore runs inline while most recent syncs were fast.
        Other tasks run first, so that their messages are sent and other nodes work in parallel. One
        stalled sync moves syncs back to a thread until most are fast again. Waits for a CPU do
        not count, or a busy machine would choose the way that needs more CPU time.
        """
        if self._quick:
            if turn:
                await trio.lowlevel.cancel_shielded_checkpoint()
            self._timed(fdatasync)
        else:
            await self._pool.run(self._timed, fdatasync, lead=True)

    def sync_nowait(self, fdatasync: Callable[[], None]) -> bool:
        """See `Disk.sync_nowait`."""
        if self._quick:
            self._timed(fdatasync)
            return True
        return False

    def _timed(self, fdatasync: Callable[[], None]) -> None:
        """Run a sync, and decide from its duration where the next ones run.

        Measuring the wait for a CPU costs nearly as much CPU time as the sync, so it is done only
        for a while after a slow one. The first slow sync after that counts in full.
        """
        start = perf_counter()
        delayed = self._run_delay.seconds() if self._wary else None
        self._syncing.append(start)
        try:
            fdatasync()
        finally:
            self._syncing.remove(start)
        took = perf_counter() - start
        self._syncs.observe(took)
        if took >= QUICK_SYNC:
            self._wary = WARY_SYNCS
            if delayed is not None:
                took -= self._run_delay.seconds() - delayed
        elif (wary := self._wary) > 0:
            self._wary = wary - 1
        elif self._quick:  # No slow sync is remembered, so the lines below would change nothing.
            return
        self._slow = (self._slow << 1 | (took >= QUICK_SYNC)) & _ALL_SLOW
        self._unproven = SYNCS - 1 if took > STALL else max(self._unproven - 1, 0)
        self._quick = not self._unproven and self._slow.bit_count() < SYNCS // 2

    def sync_time(self) -> tuple[int, float]:
        """The number of finished syncs, and the seconds spent in all, including unfinished ones."""
        unfinished = sum(perf_counter() - start for start in self._syncing.copy())
        return sum(self._syncs.counts), self._syncs.seconds + unfinished

    def statistics(self) -> dict[str, float | LatencyHistogram]:
        """Syncs and their latency, and numbers of the thread pool, see `ThreadPool.statistics`."""
        own = {"syncs": sum(self._syncs.counts), "sync_seconds": self._syncs.seconds}
        return {**own, "sync_latency": self._syncs, **self._pool.statistics()}


def _open_without_atime(path: str, flags: int) -> int:
    """Event loops read files. To update the access time, a cached read would wait for the disk."""
    try:
        return os.open(path, flags | os.O_NOATIME, 0o600)
    except PermissionError:  # The flag is reserved for the file's owner.
        return os.open(path, flags, 0o600)


def _sync_path(path: str) -> None:
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


# ------------------------------------------------------------------------------ disks by path

_named: weakref.WeakValueDictionary[str, Disk] = weakref.WeakValueDictionary()


def register(path: str, disk: Disk) -> None:
    """Register a simulated disk, which has no directory, so that `disk_at(path)` finds it."""
    _named[path] = disk


def disk_at(path: str) -> Disk:
    """The disk whose `path()` is `path`; a job process opens its daemon's directory with this."""
    return _named.get(path) or RealDisk(Path(path), threads=0)
