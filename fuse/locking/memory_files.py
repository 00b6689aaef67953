"""Recognizes the files that SQLite and LMDB use as shared memory; see `shared_memory`.

FUSE does not report mappings, and the content of such a file may be only in another machine's
memory. The evidence is therefore the locked byte, the file's name, and the database beside it.

Each kind of mount has its own evidence:

- With the default transport, SQLite takes a shared lock on exactly byte 128 of `NAME-shm`, while
  `NAME-wal` exists. LMDB takes one on exactly byte 0 of `lock.mdb`, or of `NAME-lock` if `NAME` is
  an LMDB file.
- With pyfuse3, SQLite opens `NAME-wal` or `NAME-shm` with O_RDWR, or unlinks it, while `NAME` is
  open. LMDB opens `lock.mdb` with O_RDWR, or `NAME-lock` unless `NAME` is something else. The mount
  locks byte 0 while that file is open.
- On a read-only mount, SQLite takes its lock, or with pyfuse3 tries to create `NAME-wal`. LMDB
  tries to create the lock file while the database is open.
"""

import errno
import sys
from functools import partial
from typing import NamedTuple

import trio

from dfs.client.data.filelocks import LockSpec
from dfs.client.data.inode_paths import InodePaths
from dfs.client.filesystem import FileSystem
from dfs.errors import FsError, NotFound
from dfs.fuse.cache.inodes import Name
from dfs.fuse.locking.barrier import LockBarrier
from dfs.volume import items


class DatabaseLibrary(NamedTuple):
    """A library whose processes share memory through a file."""

    need: str  # why the library cannot work on two mounts, for the log
    suffix: bytes  # turns the name of a database into that of its memory file
    presence_byte: int  # which each process locks while it uses the memory
    refusal: int  # the errno with which a mount refuses an `open`


NEEDS_MEMORY = "needs shared memory, which mounts do not share"
# After any other error, SQLite opens its log again read-only, as a backup would, and continues.
SQLITE = DatabaseLibrary(
    f"SQLite in WAL mode {NEEDS_MEMORY}", b"-shm", presence_byte=128, refusal=errno.EISDIR
)
LMDB = DatabaseLibrary(f"LMDB {NEEDS_MEMORY}", b"-lock", presence_byte=0, refusal=errno.EAGAIN)
_LIBRARIES = {library.presence_byte: library for library in (SQLITE, LMDB)}

SQLITE_LOG = b"-wal"
# The first and the last byte that SQLite locks in a database. In WAL mode, each connection has a
# shared lock among them until it closes.
SQLITE_LOCK_BYTES = 1 << 30, (1 << 30) + 511
LMDB_LOCK_FILE = b"lock.mdb"  # of a database that has a directory to itself
LMDB_MAGIC = 0xBEEFC0DE.to_bytes(4, sys.byteorder)
LMDB_SMALLEST_MEMORY = 192  # bytes, for one reader
HEADER = 32  # bytes that identify a database; the offset of LMDB's magic depends on the build
MAX_SEARCHED = 4096  # handles whose names are remembered


class MemoryFile(NamedTuple):
    """A file that is named and locked like the shared memory of a library."""

    library: DatabaseLibrary
    ino: int
    parent: int
    name: bytes


def is_on_presence_byte(spec: LockSpec) -> bool:
    """Whether a lock has exactly the range of some library's presence lock."""
    return spec.start == spec.end and spec.start in _LIBRARIES and not spec.flock


def lmdb_database_of(name: bytes) -> bytes | None:
    """The name of the database whose memory file LMDB would give this name."""
    if name == LMDB_LOCK_FILE:
        return b"data.mdb"
    if name.endswith(LMDB.suffix) and name != LMDB.suffix:
        return name.removesuffix(LMDB.suffix)
    return None


async def read_header(fs: FileSystem, ino: int) -> bytes:
    """The first bytes of a regular file."""
    return await read_range(fs, ino, 0, HEADER)


async def read_range(fs: FileSystem, ino: int, offset: int, length: int) -> bytes:
    """A part of a regular file."""
    handle = await fs.open(ino)
    try:
        return bytes(await fs.read(handle, offset, length))
    finally:
        with trio.CancelScope(shield=True):
            await fs.release(handle)


class MemoryFiles:
    """Tells the memory files of one mount from the files of other programs."""

    def __init__(self, fs: FileSystem, barrier: LockBarrier) -> None:
        self._fs = fs
        self._barrier = barrier
        self._searched: dict[int, Name | None] = {}  # by handle

    async def find(self, ino: int, handle: int, byte: int) -> MemoryFile | None:
        """Describe an open file, if its name suits the library that locks this byte."""
        session, _ = self._fs.open_file(handle)
        if session.locks.is_local:  # The file is in a restore point, where nothing changes.
            return None
        place = self._barrier.name_of(ino) or await self._search_name(ino, handle)
        if place is None:
            return None
        parent, name = place
        library = _LIBRARIES[byte]
        has_suffix = name.endswith(library.suffix) and name != library.suffix
        if has_suffix or (library is LMDB and name == LMDB_LOCK_FILE):
            return MemoryFile(library, ino, parent, name)
        return None

    async def _search_name(self, ino: int, handle: int) -> Name | None:
        """Find a name that this process has not given to the kernel, as after `--survive`."""
        if handle not in self._searched:
            try:
                place = await self._fs.session.peek(partial(InodePaths().place, ino))
            except NotFound:  # The file is removed.
                place = None
            if len(self._searched) >= MAX_SEARCHED:
                del self._searched[next(iter(self._searched))]
            self._searched[handle] = place
        return self._searched[handle]

    async def has_database(self, file: MemoryFile) -> bool:
        """Whether the file belongs to a database. That is so before any process can join."""
        if file.name == LMDB_LOCK_FILE:
            return True
        database = file.name.removesuffix(file.library.suffix)
        try:
            if file.library is SQLITE:
                return await self._fs.find(file.parent, database + SQLITE_LOG) is not None
            return await self._is_lmdb(file, database)
        except FsError as e:
            if e.errno not in (errno.ENOENT, errno.ESTALE):
                raise
            return False

    async def _is_lmdb(self, file: MemoryFile, database: bytes) -> bool:
        attr = await self._fs.lookup(file.parent, database)
        if attr.kind == items.LNK:  # Only the kernel can follow it. Plain lock files are smaller.
            return (await self._fs.getattr(file.ino)).size >= LMDB_SMALLEST_MEMORY
        return attr.is_file and LMDB_MAGIC in await read_header(self._fs, attr.ino)
