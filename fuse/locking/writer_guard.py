"""The rule of `shared_memory` for a writable mount with pyfuse3, whose kernel keeps the locks.

Such a mount sees only that a library opens its auxiliary files with O_RDWR, which programs that
copy files do not. It then claims the database with exclusive locks on the bytes that the library
locks on other mounts. The kernel's locks still make this mount's first process rebuild the memory.

SQLite's claim is on the database, and not on the memory file. The last connection removes that file
before the log, and would otherwise remove a log that another mount has just begun to use.
"""

import errno
from functools import partial
from struct import Struct

from dfs.base.codec import Buffer
from dfs.client.filesystem import FileSystem
from dfs.errors import FsError
from dfs.fuse.locking.claims import DatabaseClaim, DatabaseClaims
from dfs.fuse.locking.memory_files import (
    LMDB,
    LMDB_LOCK_FILE,
    LMDB_MAGIC,
    LMDB_SMALLEST_MEMORY,
    SQLITE,
    SQLITE_LOCK_BYTES,
    SQLITE_LOG,
    lmdb_database_of,
    read_header,
)
from dfs.volume.grants.locks import CONFINING_OFFSET

JOURNAL = b"-journal"
SQLITE_MAGIC = b"SQLite format 3\0"
SQLITE_VERSIONS = slice(18, 20)  # in the header
WAL_VERSIONS = b"\2\2"
CREATED_ELSEWHERE = "another mount has just created this database. Open it again"
# The magic, the database's pages at the start of the transaction, and the size of a page.
JOURNAL_HEADER = Struct(">8s8xI4xI")
JOURNAL_MAGICS = bytes.fromhex("d9d505f920a163d7"), bytes(8)  # It can be zero until the first sync.
SQLITE_PAGE_SIZES = tuple(1 << bits for bits in range(9, 17))


def _is_first_journal(data: Buffer) -> bool:
    """Whether `data` begins the journal of a transaction that has found its database empty."""
    if len(data) < JOURNAL_HEADER.size:
        return False
    magic, pages, page_size = JOURNAL_HEADER.unpack_from(data)
    return magic in JOURNAL_MAGICS and pages == 0 and page_size in SQLITE_PAGE_SIZES


class DatabaseWriterGuard:
    """Claims databases for the programs of one mount. A refusal raises `FsError`."""

    def __init__(self, fs: FileSystem, claims: DatabaseClaims) -> None:
        self._fs = fs
        self._claims = claims

    async def before_open(self, parent: int, name: bytes, ino: int) -> None:
        """Precedes an OPEN with O_RDWR."""
        database = await self._sqlite_database_of(parent, name)
        if database is None:
            return
        await self._claim_sqlite(database)
        found = await self._fs.find(parent, name)
        if found is not None and found.ino == ino:
            return
        if name.endswith(JOURNAL):  # The kernel's retry would create it; see `before_create`.
            raise self._claims.refusal(database, SQLITE, CREATED_ELSEWHERE)
        raise FsError("the database's previous user has removed the file", errno.ESTALE)

    async def before_create(self, parent: int, name: bytes) -> None:
        """Precedes a CREATE with O_RDWR.

        A connection that creates a journal without the claim has found the database empty. If
        another mount has filled it since, the connection would write an empty first page over that.
        """
        database = await self._sqlite_database_of(parent, name)
        if database is None or self._claims.holds(database):
            return
        await self._claim_sqlite(database)
        if name.endswith(JOURNAL) and (await self._fs.getattr(database)).size:
            raise self._claims.refusal(database, SQLITE, CREATED_ELSEWHERE)

    async def before_header_write(self, parent: int, name: bytes, data: Buffer) -> None:
        """Precedes a WRITE at offset 0 through a handle with O_RDWR.

        A transaction can have found the database empty before this mount got the claim, and it
        survives a refusal by `before_create`. The header of its journal says what it has found,
        and a failed write makes SQLite roll back before it has changed the database.
        """
        stem = name.removesuffix(JOURNAL)
        if stem in (name, b"") or not _is_first_journal(data):
            return
        database = await self._claims.find_open(parent, stem)
        if database is None:
            return
        await self._fs.session.refresh(database)
        if (await self._fs.getattr(database)).size >= min(SQLITE_PAGE_SIZES):
            await self._claims.refresh(database)
            raise self._claims.refusal(database, SQLITE, CREATED_ELSEWHERE)

    async def before_unlink(self, parent: int, name: bytes) -> None:
        """Precedes an UNLINK.

        SQLite removes the log of a database that it believes to be empty, without opening that log.
        Another mount may have filled the database since, and left commits in the log.
        """
        database = await self._sqlite_database_of(parent, name)
        if database is None or self._claims.holds(database):
            return
        await self._claim_sqlite(database)
        is_in_doubt = name.endswith(SQLITE_LOG) and self._claims.has_changed_elsewhere(database)
        if is_in_doubt and (await self._fs.getattr(database)).size:
            raise self._claims.refusal(database, SQLITE, CREATED_ELSEWHERE)

    async def _sqlite_database_of(self, parent: int, name: bytes) -> int | None:
        """The open database to which a file belongs, unless that has only a rollback journal."""
        stem, _, _ = name.rpartition(b"-")
        if not stem or not name.endswith((SQLITE_LOG, SQLITE.suffix, JOURNAL)):
            return None
        database = await self._claims.find_open(parent, stem)
        if database and name.endswith(JOURNAL) and not await self._may_be_entering_wal(database):
            return None
        return database

    async def _may_be_entering_wal(self, database: int) -> bool:
        """A new database gets its first page, which selects WAL mode, under a rollback journal."""
        header = await read_header(self._fs, database)
        is_wal = header.startswith(SQLITE_MAGIC) and header[SQLITE_VERSIONS] == WAL_VERSIONS
        return is_wal or not header

    async def _claim_sqlite(self, database: int) -> None:
        async def take_locks(claim: DatabaseClaim) -> None:
            await claim.lock(database, *SQLITE_LOCK_BYTES, shared=False)
            await self._claims.refresh(database)

        if not await self._claims.take(database, take_locks):
            raise self._claims.refusal(database, SQLITE)

    async def after_open(self, parent: int, name: bytes, ino: int) -> None:
        """Follows an OPEN or CREATE with O_RDWR, once its handle is registered.

        LMDB creates its memory file before the database. Until then, `NAME-lock` looks like any
        program's lock file. The mount claims such a file too, but refuses it only if its holder has
        given it the size of LMDB's memory, or has written the database.
        """
        database = lmdb_database_of(name)
        if database is None or self._claims.holds(ino):
            return
        is_certain = name == LMDB_LOCK_FILE
        if not (is_certain or await self._may_be_lmdb(parent, database)):
            return
        if await self._claims.take(ino, partial(self._lock_lmdb, ino, parent, database)):
            return
        has_memory = (await self._fs.getattr(ino)).size >= LMDB_SMALLEST_MEMORY
        if is_certain or has_memory or await self._has_content(parent, database):
            raise self._claims.refusal(ino, LMDB)

    async def _has_content(self, parent: int, name: bytes) -> bool:
        attr = await self._fs.find(parent, name)
        return attr is not None and attr.is_file and attr.size > 0

    async def _may_be_lmdb(self, parent: int, database: bytes) -> bool:
        attr = await self._fs.find(parent, database)
        if attr is None or attr.is_symlink:
            return True
        if not attr.is_file:
            return False
        header = await read_header(self._fs, attr.ino)
        return not header or LMDB_MAGIC in header

    async def _lock_lmdb(
        self, ino: int, parent: int, database: bytes, claim: DatabaseClaim
    ) -> None:
        byte = LMDB.presence_byte
        await claim.lock(ino, byte, byte, shared=False)
        # COMPAT(0.5): its LMDB would wait for this lock, and then trust the memory file.
        await claim.lock(ino, CONFINING_OFFSET + byte, CONFINING_OFFSET + byte, shared=True)
        await self._claims.refresh(ino)
        if opened := await self._claims.find_open(parent, database):
            await self._claims.refresh(opened)
