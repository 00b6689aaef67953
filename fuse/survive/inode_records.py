"""Records on the slate, one for each inode.

The slate numbers its records with 56 bits, and an inode number has 64. So a record gets a number
from a counter, and its content begins with the inode number.
"""

import logging
from collections.abc import Iterator
from struct import Struct

from dfs.fuse.survive.handoff_log import HandoffLog, HandoffLogFull

log = logging.getLogger(__name__)

_INO = Struct("@Q")


class InodeRecords:
    """The records of one kind, including those that the previous process has left."""

    __slots__ = ("_kind", "_last", "_numbers", "_slate")

    def __init__(self, slate: HandoffLog, kind: int) -> None:
        """Index the records of `kind`."""
        self._slate, self._kind = slate, kind
        self._numbers = {_INO.unpack_from(data)[0]: number for number, data in slate.records(kind)}
        self._last = max(self._numbers.values(), default=0)

    def __len__(self) -> int:
        """The number of records."""
        return len(self._numbers)

    def __contains__(self, ino: object) -> bool:
        """Whether the inode has a record."""
        return ino in self._numbers

    def items(self) -> Iterator[tuple[int, bytes]]:
        """The inode and the content of each record."""
        for _, data in self._slate.records(self._kind):
            yield _INO.unpack_from(data)[0], data[_INO.size :]

    def put(self, ino: int, content: bytes = b"") -> None:
        """Write or replace an inode's record. If the slate is full, log that and go on."""
        number = self._numbers.get(ino)
        if number is None:
            number = self._last = self._last + 1
        try:
            self._slate.put(self._kind, number, _INO.pack(ino), content)
        except HandoffLogFull as e:
            log.warning("inode %x would give errors after a crash of this process: %s", ino, e)
        else:
            self._numbers[ino] = number

    def drop(self, ino: int) -> None:
        """Remove an inode's record, if it has one."""
        number = self._numbers.pop(ino, None)
        if number is not None:
            self._slate.drop(self._kind, number)
