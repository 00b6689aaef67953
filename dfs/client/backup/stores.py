"""The interface of the object stores that hold backups, and the store in a directory.

Objects are small enough for memory, and are written and read whole. An interrupted upload therefore
leaves no multipart state in a bucket.
"""

import errno
import os
import stat
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import NamedTuple, Protocol

import trio

from dfs.base.buffers import write_all
from dfs.errors import DeadlineExceeded, DiskFull, NotFound, StoreFailed
from dfs.system import inputs
from dfs.system.durable import make_directory, replacing

PARTIAL = ".partial"  # the suffix of a file that is being written
TIMEOUT = 900.0  # seconds for one operation, which moves at most one part
SECTORS = 4096  # bytes that are read at a time from a file that has bad ones
PAGE = 1000  # objects that `scan` reads at a time

VisitPage = Callable[[dict[str, int]], Awaitable[None]]  # receives names and sizes


class StoreListing(NamedTuple):
    """The direct children of a folder."""

    objects: dict[str, int]  # name -> size
    folders: list[str]


class ObjectStore(Protocol):
    """Objects under names such as `a/b`. A completed change is visible to all later calls.

    All methods raise a `DfsError` that names the object.
    """

    location: str

    async def create(self) -> None:
        """Create the store's own folder. Its parent must exist."""
        ...

    async def put(self, name: str, data: bytes) -> None:
        """Write an object atomically and durably."""
        ...

    async def get(self, name: str) -> bytes:
        """Read an object, with zeros where the storage has lost a part.

        Raises `NotFound`, and `StoreFailed` for one that exceeds `inputs.BACKUP_OBJECT`.
        """
        ...

    async def list(self, folder: str) -> StoreListing:
        """List a folder. A folder that does not exist is empty."""
        ...

    async def scan(self, folder: str, visit: VisitPage) -> None:
        """List the objects of a folder of any size, in one or more pages that may be empty.

        An object that exists throughout is visited once. `visit` may delete the objects it gets.
        """
        ...

    async def delete(self, folder: str, names: Sequence[str]) -> None:
        """Delete these objects of a folder if they exist. An empty folder disappears."""
        ...


async def run_blocking[*Args, T](where: str, work: Callable[[*Args], T], *args: *Args) -> T:
    """Run a store operation in a thread, which is abandoned if the storage hangs."""
    with trio.move_on_after(TIMEOUT):
        return await trio.to_thread.run_sync(work, *args, abandon_on_cancel=True)
    raise DeadlineExceeded(f"{where} did not respond in {TIMEOUT:g} s: check its disk or server")


def check_size(where: object, size: int) -> None:
    """Raise `StoreFailed` for an object that is too large to read, and therefore also to write."""
    if size > inputs.BACKUP_OBJECT.size:
        raise inputs.BACKUP_OBJECT.refusal(where)


class DirectoryStore:
    """An `ObjectStore` in a directory that only its owner can read."""

    def __init__(self, root: Path) -> None:
        self.location = str(root)
        self._root = root

    async def create(self) -> None:
        """See `ObjectStore`."""
        await self._run(make_directory, "")

    async def put(self, name: str, data: bytes) -> None:
        """See `ObjectStore`."""
        check_size(self._root / name, len(data))
        await self._run(self._put, name, data)

    async def get(self, name: str) -> bytes:
        """See `ObjectStore`."""
        return await self._run(_read, name)

    async def list(self, folder: str) -> StoreListing:
        """See `ObjectStore`."""
        return await self._run(_list, folder)

    async def scan(self, folder: str, visit: VisitPage) -> None:
        """See `ObjectStore`."""
        files = _files(self._root / folder)
        more = True
        while more:
            page = await self._run(lambda _: [*islice(files, PAGE)], folder)
            more = len(page) == PAGE
            await visit(dict(page))

    async def delete(self, folder: str, names: Sequence[str]) -> None:
        """See `ObjectStore`."""
        await self._run(_delete, folder, names)

    async def _run[*Args, T](self, work: Callable[[Path, *Args], T], name: str, *args: *Args) -> T:
        path = self._root / name
        try:
            return await run_blocking(str(path), work, path, *args)
        except OSError as e:
            what = f"{path}: {e.strerror}"
            if e.errno == errno.ENOENT:
                raise NotFound(f"{what}; check that the target exists and is mounted") from e
            if e.errno in (errno.ENOSPC, errno.EDQUOT):
                raise DiskFull(f"{what}; free space in the target, or keep fewer backups") from e
            raise StoreFailed(f"{what}; check the target's disk and permissions") from e

    def _put(self, path: Path, data: bytes) -> None:
        # The root is not created here: if its disk is unmounted, that would fill the wrong disk.
        for folder in reversed(path.relative_to(self._root).parents[:-1]):
            make_directory(self._root / folder)
        with replacing(path, path.name + PARTIAL) as file:
            write_all(file.write, data)


def _read(path: Path) -> bytes:
    """Read a file, with zeros for its bad sectors. The checksums of backups detect these."""
    found = path.stat()
    if not stat.S_ISREG(found.st_mode):  # A pipe would block, and a device has no size.
        raise StoreFailed(f"{path} is not a regular file: {inputs.BACKUP_OBJECT.advice}")
    check_size(path, found.st_size)
    try:
        return path.read_bytes()
    except OSError as e:
        if e.errno != errno.EIO:
            raise
        with path.open("rb", buffering=0) as file:
            size = os.fstat(file.fileno()).st_size
            data = bytearray(size)
            readable = False
            for at in range(0, size, SECTORS):
                with suppress(OSError):
                    block = os.pread(file.fileno(), SECTORS, at)
                    data[at : at + len(block)], readable = block, True
        if not readable:
            raise
        return bytes(data)


def _list(path: Path) -> StoreListing:
    while True:
        try:
            entries = [entry for entry in os.scandir(path) if not entry.is_symlink()]
        except FileNotFoundError:
            return StoreListing({}, [])
        # Leaving out a file that has just been replaced would show neither it nor its successor.
        with suppress(FileNotFoundError):
            return StoreListing(
                {entry.name: entry.stat().st_size for entry in entries if not entry.is_dir()},
                [entry.name for entry in entries if entry.is_dir()],
            )


def _files(folder: Path) -> Iterator[tuple[str, int]]:
    with suppress(FileNotFoundError), os.scandir(folder) as entries:
        for entry in entries:
            if not entry.is_symlink() and not entry.is_dir():
                with suppress(FileNotFoundError):  # deleted since it was listed
                    yield entry.name, entry.stat().st_size


def _delete(folder: Path, names: Sequence[str]) -> None:
    for name in names:
        (folder / name).unlink(missing_ok=True)
    try:
        folder.rmdir()
    except OSError as e:
        if e.errno not in (errno.ENOTEMPTY, errno.EEXIST, errno.ENOENT):
            raise
