"""Finds out from its rollback journal whether a SQLite transaction has missed a commit.

With pyfuse3, a transaction reads before its mount has the claim. But before SQLite changes the
database, it copies what it has read into the journal: first a header with the size, and then a
*record* for each page, in three writes for number, content and checksum. If one of these writes
fails, SQLite rolls back, and ignores the incomplete record.

Every commit changes a counter in page 1, so the record of that page settles the question. A large
transaction writes other pages to the database earlier, and its rollback would restore outdated
copies of them. The check therefore compares all records up to that of page 1. Later ones can be of
free pages, which SQLite does not keep equal to the file.
"""

from struct import Struct
from typing import NamedTuple

from dfs.base.codec import Buffer
from dfs.client.filesystem import FileSystem
from dfs.fuse.locking.memory_files import read_range

# The magic, the database's pages at the start of the transaction, and the size of a page.
JOURNAL_HEADER = Struct(">8s8xI4xI")
JOURNAL_MAGIC = bytes.fromhex("d9d505f920a163d7")  # It can be zero until the first sync.
PAGE_SIZES = tuple(1 << bits for bits in range(9, 17))
NUMBER_SIZE = 4  # bytes at the start of a record
# The header of a database:
DATABASE_HEADER_SIZE = 100
RESERVED_BYTES = slice(20, 21)  # of each page
CHANGE_COUNTER = slice(24, 28)
PAGE_COUNT = slice(28, 32)
COUNTED_AT = slice(92, 96)  # the change counter for which the page count is valid


class RollbackHeader(NamedTuple):
    """The size of a database as a transaction has found it."""

    pages: int
    page_size: int


def parse_journal_header(data: Buffer) -> RollbackHeader | None:
    """None if `data` does not begin a journal."""
    if len(data) < JOURNAL_HEADER.size:
        return None
    magic, pages, page_size = JOURNAL_HEADER.unpack_from(data)
    if magic in (JOURNAL_MAGIC, bytes(len(magic))) and page_size in PAGE_SIZES:
        return RollbackHeader(pages, page_size)
    return None


class JournalCheck:
    """Follows the writes to the journal of one transaction, while its mount has the claim."""

    def __init__(self, fs: FileSystem, database: int, header: RollbackHeader) -> None:
        self._fs = fs
        self._database = database
        self._header = header
        self._record: int | None = None  # the offset of the record that is being written
        self._compares_pages = True
        self._is_settled = False

    async def is_outdated(self, journal: int, offset: int, length: int) -> bool:
        """Whether a write, which has yet to happen, shows that the transaction must fail."""
        if self._is_settled:
            return False
        if offset == 0:
            return await self._has_outdated_size()
        if self._record is None:
            if length == NUMBER_SIZE:
                self._record = offset
        elif offset == self._record + NUMBER_SIZE + self._header.page_size:
            if await self._has_outdated_page(journal, self._record):
                return True
            self._record = None
        return False

    async def _has_outdated_size(self) -> bool:
        """Whether a rollback would cut off pages that are in use."""
        if not self._header.pages:
            return (await self._fs.getattr(self._database)).size >= min(PAGE_SIZES)
        stored = await read_range(self._fs, self._database, 0, DATABASE_HEADER_SIZE)
        # An extension that reserves bytes may encrypt each copy of a page differently.
        self._compares_pages = not any(stored[RESERVED_BYTES])
        is_counted = stored[CHANGE_COUNTER] == stored[COUNTED_AT]
        return is_counted and self._header.pages < int.from_bytes(stored[PAGE_COUNT])

    async def _has_outdated_page(self, journal: int, offset: int) -> bool:
        size = self._header.page_size
        record = await read_range(self._fs, journal, offset, NUMBER_SIZE + size)
        number = int.from_bytes(record[:NUMBER_SIZE])
        if not 1 <= number <= self._header.pages:
            return False
        seen = record[NUMBER_SIZE:]
        stored = await read_range(self._fs, self._database, (number - 1) * size, size)
        if number > 1:
            return self._compares_pages and seen != stored.ljust(size, b"\0")
        self._is_settled = seen[CHANGE_COUNTER] == stored[CHANGE_COUNTER]
        return not self._is_settled
