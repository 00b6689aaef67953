"""The value of the item DIRECTORY_QUOTAS: the limits of a volume's directories."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from dfs.base.codec import pack
from dfs.errors import Corrupt
from dfs.volume import items

MAX_QUOTAS = 500  # in one volume
MAX_SUMS = 1000  # directories in one `sums.get`
MAX_SUMS_WAIT = 10.0  # seconds that it waits for an update before it returns older sums
_BIRTH_BITS = (1 << 32) - 1


class DirectoryQuota(NamedTuple):
    """The limits of everything below one directory; 0 means no limit.

    A quota outlives its directory, because a rollback may bring the directory back. A copy of the
    volume in another cluster could meanwhile give the number to a new inode, so `birth` has the low
    bits of the directory's creation time.
    """

    ino: int
    birth: int
    bytes: int = 0
    files: int = 0

    @classmethod
    def of(cls, ino: int, inode: items.Inode) -> DirectoryQuota:
        """A quota without limits for this directory."""
        return cls(ino, inode.btime & _BIRTH_BITS)

    def applies_to(self, inode: items.Inode | None) -> bool:
        """Whether the inode with the number `ino` is the directory for which the quota was set."""
        return (
            inode is not None
            and inode.kind == items.DIR
            and inode.btime & _BIRTH_BITS == self.birth
        )


def encode_quotas(quotas: Iterable[DirectoryQuota]) -> bytes:
    """Return the item's value, or b"" if the item should not exist."""
    rows = tuple(sorted(map(tuple, quotas)))
    return pack((items.VERSION, rows)) if rows else b""


def decode_quotas(value: bytes | None) -> dict[int, DirectoryQuota]:
    """Return the quotas by inode number. Raises `Corrupt`."""
    if not value:
        return {}
    if not is_well_formed(fields := items.decode(value, 2)):
        raise Corrupt("the list of directory quotas is malformed")
    return {row[0]: DirectoryQuota(*row) for row in fields[1]}


def is_well_formed(fields: Sequence[object]) -> bool:
    """Whether these are the fields of a valid value."""
    if len(fields) != 2 or type(fields[1]) is not tuple or len(fields[1]) > MAX_QUOTAS:
        return False
    return all(
        type(row) is tuple
        and len(row) == len(DirectoryQuota._fields)
        and all(type(number) is int and 0 <= number <= items.MAX_OFFSET for number in row)
        for row in fields[1]
    )
