"""The rule of `shared_memory` for a writable mount with pyfuse3, whose kernel keeps the locks.

Such a mount sees only that a library opens its auxiliary files with O_RDWR, which programs that
copy files do not. It then claims the database with exclusive locks on the bytes that the library
locks on other mounts. The kernel's locks still make this mount's first process rebuild the memory.

SQLite's claim is on the database, and not on the memory file. The last connection removes that file
before the log, and would otherwise remove a log that another mount has just begun to use.
`journal_guard` has the rules for rollback journals.
"""

import errno
from functools import partial

from dfs.client.filesystem import Attr, FileSystem
from dfs.errors import FsError
from dfs.fuse.locking.claims import DatabaseClaim, DatabaseClaims
from dfs.fuse.locking.journal_guard import RollbackJournalGuard
from dfs.fuse.locking.memory_files import (
    LMDB,
    LMDB_LOCK_FILE,
    LMDB_MAGIC,
    LMDB_SMALLEST_MEMORY,
    SQLITE,
    SQLITE_LOG,
    lmdb_database_of,
    read_header,
)
from dfs.volume.grants.locks import CONFINING_OFFSET

JOURNAL = b"-journal"
CREATED_ELSEWHERE = "another mount has just created this database. Open it again"


class DatabaseWriterGuard:
    """Claims databases for the programs of one mount. A refusal raises `FsError`."""

    def __init__(self, fs: FileSystem, claims: DatabaseClaims) -> None:
        self._fs = fs
        self._claims = claims
        self.journals = RollbackJournalGuard(fs, claims)

    async def before_lookup(self, parent: int, name: bytes) -> None:
        """Precedes a LOOKUP. SQLite looks for a journal before each transaction's first read."""
        if not name.endswith(JOURNAL):
            return
        database = await self._open_file_beside(parent, name)
        if database is not None and not self._claims.holds(database):
            await self._fs.session.refresh(database)
            await self._claims.drop_old_pages(database)

    async def before_open(self, parent: int, name: bytes, ino: int, thread: int = 0) -> None:
        """Precedes an OPEN with O_RDWR."""
        if database := await self._database_of_journal(parent, name):
            await self.journals.before_open(database, parent, name, ino, thread)
        elif database := await self._database_of_log(parent, name):
            await self._claim_for_log(database)
            found = await self._fs.find(parent, name)
            if found is None or found.ino != ino:
                raise FsError("the database's previous user has removed the file", errno.ESTALE)

    async def before_create(self, parent: int, name: bytes) -> None:
        """Precedes a CREATE with O_RDWR."""
        if database := await self._database_of_journal(parent, name):
            await self.journals.before_create(database)
        elif database := await self._database_of_log(parent, name):
            await self._claim_for_log(database)

    async def unlink(self, parent: int, name: bytes) -> Attr | None:
        """`FileSystem.unlink`, under the claim of the file's database."""
        if database := await self._database_of_journal(parent, name):
            return await self.journals.unlink(database, parent, name)
        database = await self._database_of_log(parent, name)
        if database is None:
            return await self._fs.unlink(parent, name)
        await self._before_log_removal(database, name)
        removed = await self._fs.unlink(parent, name)
        if name.endswith(SQLITE_LOG):  # The database may be leaving WAL mode.
            self.journals.with_log.discard(database)
        return removed

    async def _before_log_removal(self, database: int, name: bytes) -> None:
        """SQLite removes the log of a database that it finds empty, without opening that log.

        It asks for the size after it has seen the log, so the kernel may cache a size of 0 only
        under a lease. Even so, another mount may have filled the database since, and left commits
        in a new log.
        """
        was_claimed = self._claims.holds(database)
        await self._claim_for_log(database)
        if was_claimed or not name.endswith(SQLITE_LOG):
            return
        if self._claims.has_changed_elsewhere(database) and (await self._fs.getattr(database)).size:
            raise self._claims.refusal(database, SQLITE, CREATED_ELSEWHERE)

    async def released(self, ino: int) -> None:
        """Note that the kernel has released a handle."""
        if self.journals.follows(ino) and not self._claims.is_open(ino):
            await self.journals.released(ino)

    async def _open_file_beside(self, parent: int, name: bytes) -> int | None:
        stem, _, _ = name.rpartition(b"-")
        return await self._claims.find_open(parent, stem) if stem else None

    async def _database_of_journal(self, parent: int, name: bytes) -> int | None:
        """The open database of which a file is the rollback journal."""
        if not name.endswith(JOURNAL):
            return None
        database = await self._open_file_beside(parent, name)
        return database if database and await self.journals.is_database(database) else None

    async def _database_of_log(self, parent: int, name: bytes) -> int | None:
        """The open database of which a file is the log or the memory."""
        if not name.endswith((SQLITE_LOG, SQLITE.suffix)):
            return None
        return await self._open_file_beside(parent, name)

    async def _claim_for_log(self, database: int) -> None:
        if not await self._claims.take_sqlite(database):
            raise self._claims.refusal(database, SQLITE)
        self.journals.with_log.add(database)

    async def after_open(self, parent: int, name: bytes, ino: int) -> None:
        """Follows an OPEN or CREATE with O_RDWR, once its handle is registered."""
        if database := await self._database_of_journal(parent, name):
            await self.journals.after_open(database, parent, name, ino)
        else:
            await self._claim_lmdb(parent, name, ino)

    async def _claim_lmdb(self, parent: int, name: bytes, ino: int) -> None:
        """Claim a file that may be LMDB's memory.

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
