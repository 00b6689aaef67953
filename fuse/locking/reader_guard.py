"""Keeps the readers on a read-only mount apart from a database's users on writable mounts.

LMDB takes no locks if it gets EROFS for its memory file, and with pyfuse3 those of SQLite stay in
the kernel. A writer would then reuse pages that the reader still needs.

The kernel returns EROFS by itself, so the mount sees only the LOOKUP, and reads the caller's system
call from /proc. Both libraries have the database open, and ask for O_RDWR and O_CREAT. Programs
that copy files do not.

The claim is a shared lock on the presence byte and the byte after it. Any number of read-only
mounts can have it, and it denies a writable mount the exclusive lock with which that must begin.
"""

import errno
import os
from functools import partial

from dfs.client.data.filelocks import LockSpec
from dfs.client.filesystem import FileSystem
from dfs.errors import FsError
from dfs.fuse.locking.claims import DatabaseClaim, DatabaseClaims
from dfs.fuse.locking.exclusive_mounts import has_exclusive_mount
from dfs.fuse.locking.memory_files import (
    LMDB,
    LMDB_LOCK_FILE,
    LMDB_MAGIC,
    SQLITE,
    SQLITE_LOCK_BYTES,
    SQLITE_LOG,
    DatabaseLibrary,
    lmdb_database_of,
    read_header,
)
from dfs.fuse.locking.refusals import BESIDE_EXCLUSIVE, OPEN_ELSEWHERE
from dfs.fuse.system_calls import open_flags_of

LIBRARY_FLAGS = os.O_RDWR | os.O_CREAT


class DatabaseReaderGuard:
    """Claims databases for the programs of one read-only mount."""

    def __init__(self, fs: FileSystem, claims: DatabaseClaims, *, receives_locks: bool) -> None:
        self._fs = fs
        self._claims = claims
        self._suffixes = (LMDB_LOCK_FILE, LMDB.suffix, *(() if receives_locks else (SQLITE_LOG,)))

    def watches(self, name: bytes) -> bool:
        """Whether each use of a name must reach `before_lookup`, and so must not be cached."""
        return name.endswith(self._suffixes)

    async def before_lookup(self, parent: int, name: bytes, thread: int) -> None:
        """Precedes the LOOKUP of a watched name. A refusal raises `FsError`."""
        library = SQLITE if name.endswith(SQLITE_LOG) else LMDB
        stem = name.removesuffix(SQLITE_LOG) if library is SQLITE else lmdb_database_of(name)
        if not stem or await open_flags_of(thread) & LIBRARY_FLAGS != LIBRARY_FLAGS:
            return
        database = await self._claims.find_open(parent, stem)
        if database is None:
            return
        if library is LMDB and LMDB_MAGIC not in await read_header(self._fs, database):
            return
        if await has_exclusive_mount(self._fs.session):
            raise self._claims.refusal(database, library, BESIDE_EXCLUSIVE)
        memory = stem + SQLITE.suffix if library is SQLITE else name
        take_locks = partial(self._lock, library, database, parent, memory)
        if not await self._claims.take(database, take_locks):
            raise self._claims.refusal(database, library)

    async def _lock(
        self,
        library: DatabaseLibrary,
        database: int,
        parent: int,
        memory: bytes,
        claim: DatabaseClaim,
    ) -> None:
        if library is SQLITE:  # This also keeps other mounts from removing the memory file.
            await claim.lock(database, *SQLITE_LOCK_BYTES, shared=True)
        attr = await self._fs.find(parent, memory)
        if attr is not None and attr.is_file:
            await self._exclude_writers(attr.ino, library.presence_byte, claim)
        await self._claims.refresh(database)

    async def _exclude_writers(self, memory: int, byte: int, claim: DatabaseClaim) -> None:
        """Keep new writers out, and then raise EAGAIN if one is already present."""
        span = byte, byte + 1
        handle = await claim.lock(memory, *span, shared=True)
        first = await self._fs.find_lock(handle, LockSpec(handle, start=byte, end=byte))
        # The leader returns the lowest range, so other readers' claims hide no presence lock.
        if first is not None and (first.start, first.end) < span:
            raise FsError(OPEN_ELSEWHERE, errno.EAGAIN)
