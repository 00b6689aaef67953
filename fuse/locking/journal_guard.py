"""Keeps SQLite's transactions with a rollback journal apart, for a writable mount with pyfuse3.

SQLite opens `NAME-journal` with O_RDWR before it changes a database, or rolls back the changes of a
dead process. The mount claims the database from then until the journal is closed and *finished*:
removed, emptied or without a header. Connections on several mounts can thus stay open and take
turns. `journal_check` stops a transaction that has read before another mount's commit.

A journal is *hot* if its header tells the next connection to roll it back. Between SQLite's `close`
and `unlink`, a journal looks like that of a killed process. Its claim therefore ends only after
`IDLE_LIMIT`. A later `unlink`, which is the commit, fails if the database has other writers.

Readers take no claim, because the mount cannot see when they have finished.
"""

import os
from dataclasses import dataclass, field
from math import inf

import trio

from dfs.base.codec import Buffer
from dfs.client.filesystem import Attr, FileSystem
from dfs.errors import FsError
from dfs.fuse.locking.claims import DatabaseClaims
from dfs.fuse.locking.journal_check import (
    JOURNAL_HEADER,
    JOURNAL_MAGIC,
    JournalCheck,
    parse_journal_header,
)
from dfs.fuse.locking.memory_files import SQLITE, read_header
from dfs.fuse.system_calls import open_flags_of

IDLE_LIMIT = 5.0  # seconds for which a claim outlasts the last use of an unfinished journal
SQLITE_MAGIC = b"SQLite format 3\0"
SQLITE_VERSIONS = slice(18, 20)  # in the header
WAL_VERSIONS = b"\2\2"
ROLLBACK = SQLITE._replace(need="SQLite needs locks, which pyfuse3 does not share")
LOCKED_ELSEWHERE = "another mount has locked this database. `dfs locks` shows the host"
OVERTAKEN = "another mount has used this database during the transaction. Repeat the transaction"


@dataclass(slots=True)
class _JournalUse:
    """The transactions of this mount under one claim. The kernel's locks make them take turns."""

    journal: int = 0  # the inode, once it is open
    has_header: bool = True
    is_removing: bool = False
    check: JournalCheck | None = None
    idle: trio.CancelScope = field(default_factory=trio.CancelScope)

    def start_idling(self) -> None:
        self.idle.deadline = trio.current_time() + IDLE_LIMIT


class RollbackJournalGuard:
    """The rollback journals of one mount's open databases. A refusal raises `FsError`."""

    def __init__(self, fs: FileSystem, claims: DatabaseClaims) -> None:
        self._fs = fs
        self._claims = claims
        self._uses: dict[int, _JournalUse] = {}  # by database
        self._abandoned: set[int] = set()  # databases whose last claim ended before its journal
        self.with_log: set[int] = set()  # databases in WAL mode, whose claims outlast a journal

    async def is_database(self, ino: int) -> bool:
        """Whether a file is a SQLite database, or may be one that still lacks its first page."""
        if ino in self._uses:
            return True
        header = await read_header(self._fs, ino)
        return not any(header) or header.startswith(SQLITE_MAGIC)

    async def before_create(self, database: int) -> None:
        """Precedes a CREATE. A connection that knows of WAL mode already has the claim."""
        was_claimed = self._claims.holds(database)
        await self._begin(database)
        if was_claimed or not self._claims.has_other_writers(database):
            return
        if (await read_header(self._fs, database))[SQLITE_VERSIONS] == WAL_VERSIONS:
            raise self._overtaken(database)

    async def before_open(
        self, database: int, parent: int, name: bytes, journal: int, thread: int
    ) -> None:
        """Precedes an OPEN.

        Another mount's writer may have died since this transaction looked for a hot journal. Only
        O_CREAT, which the kernel does not pass on, tells a new transaction from a rollback.
        """
        await self._begin(database)
        found = await self._fs.find(parent, name)
        is_gone = found is None or found.ino != journal
        if is_gone or (
            await self._may_be_left_by_another(database, journal)
            and await open_flags_of(thread) & os.O_CREAT
        ):
            await self._end(database)
            raise self._overtaken(database)

    async def after_open(self, database: int, parent: int, name: bytes, journal: int) -> None:
        """Follows an OPEN or CREATE, during which the claim can have ended."""
        while database not in self._uses:
            await self.before_open(database, parent, name, journal, 0)
            await self._claims.refresh(journal)
        use = self._uses[database]
        use.journal = journal
        use.has_header = True
        use.idle.deadline = inf
        self._abandoned.discard(database)

    async def before_write(self, ino: int, offset: int, data: Buffer) -> None:
        """Precedes a WRITE to any file."""
        database = self._database_of(ino)
        if database is None:
            return
        use = self._uses[database]
        if offset == 0:
            use.has_header = any(data[: JOURNAL_HEADER.size])
            header = parse_journal_header(data)
            if header is None:
                return
            is_shared = self._claims.has_other_writers(database)
            use.check = JournalCheck(self._fs, database, header) if is_shared else None
        if use.check and await use.check.is_outdated(ino, offset, len(data)):
            raise self._overtaken(database)

    async def unlink(self, database: int, parent: int, name: bytes) -> Attr | None:
        """`FileSystem.unlink`, which finishes the journal."""
        was_claimed = self._claims.holds(database)
        use = await self._begin(database)
        use.is_removing = True
        try:
            if not was_claimed and await self._is_late_removal(database, parent, name):
                raise self._overtaken(database)
            return await self._fs.unlink(parent, name)
        finally:
            use.is_removing = False
            use.has_header = False
            await self._end(database)

    def follows(self, ino: int) -> bool:
        """Whether `released` has work to do for a file."""
        is_database = ino in self._uses or ino in self.with_log or ino in self._abandoned
        return is_database or self._database_of(ino) is not None

    async def released(self, ino: int) -> None:
        """Note that the kernel has released the last handle of a database or a journal."""
        self.with_log.discard(ino)
        self._abandoned.discard(ino)
        if closed := self._uses.pop(ino, None):
            closed.idle.cancel()
        database = self._database_of(ino)
        if database is None:
            return
        use = self._uses[database]
        use.start_idling()
        if not use.has_header:
            await self._end(database)

    def emptied(self, ino: int) -> None:
        """Note that any file was truncated to nothing."""
        if (database := self._database_of(ino)) is not None:
            self._uses[database].has_header = False

    def _database_of(self, journal: int) -> int | None:
        for database, use in self._uses.items():
            if use.journal == journal:
                return database
        return None

    async def _may_be_left_by_another(self, database: int, journal: int) -> bool:
        """Whether a journal is hot, and may be all that can undo another mount's changes."""
        return (
            self._claims.has_other_writers(database)
            and (await self._fs.getattr(database)).size > 0
            and (await read_header(self._fs, journal)).startswith(JOURNAL_MAGIC)
        )

    async def _is_late_removal(self, database: int, parent: int, name: bytes) -> bool:
        found = await self._fs.find(parent, name)
        if found is None or not found.is_file or not self._claims.has_other_writers(database):
            return False
        if database in self._abandoned:
            self._abandoned.remove(database)
            return True
        return await self._may_be_left_by_another(database, found.ino)

    async def _begin(self, database: int) -> _JournalUse:
        if not await self._claims.take_sqlite(database):
            raise self._claims.refusal(database, ROLLBACK, LOCKED_ELSEWHERE)
        if database not in self._uses:
            self._uses[database] = _JournalUse()
            self._fs.files.tasks.start_soon(self._end_when_idle, database, self._uses[database])
        use = self._uses[database]
        use.start_idling()  # The request can fail, and then no RELEASE follows.
        return use

    def _is_busy(self, use: _JournalUse) -> bool:
        return use.is_removing or self._claims.is_open(use.journal)

    async def _end(self, database: int) -> None:
        """End the claim, unless the journal or a log still needs it."""
        use = self._uses.get(database)
        if use is None or self._is_busy(use):
            return
        del self._uses[database]
        use.idle.cancel()
        if database in self.with_log:
            return
        if use.journal and use.has_header:
            self._abandoned.add(database)
        await self._claims.end(database)

    async def _end_when_idle(self, database: int, use: _JournalUse) -> None:
        while self._uses.get(database) is use:
            with use.idle:
                await trio.sleep_forever()
            use.idle = trio.CancelScope()
            if self._uses.get(database) is use:
                await self._end(database)

    def _overtaken(self, database: int) -> FsError:
        return self._claims.refusal(database, ROLLBACK, OVERTAKEN)
