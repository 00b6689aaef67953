"""The quota of a volume in bytes and inodes, and the check that enforces it.

The limits are in the volume's QUOTA item, or else in its genesis parameters, so every client learns
of a change from the journal. The byte limit applies to what files hold (`dfs.volume.held`). The
USAGE item has the number of inodes and the sum of the file sizes, which stands in for those bytes
where nothing better is known.

The same check raises ENOSPC when the cluster is full (`dfs.client.capacity`).
"""

import errno
from collections.abc import Callable, Mapping

from dfs.base.formatting import human_size
from dfs.client.posix.attributes import fs_error
from dfs.errors import FsError
from dfs.volume import items
from dfs.volume.parameters import stored_limit
from dfs.volume.view import Txn

Get = Callable[[bytes], bytes | None]

NO_LIMIT = (0, 0)
# Holes are free, but the counts of bytes have limits. These apply wherever a quota does.
MAX_SPARSE_SIZE = (1 << 48) - 1  # of a file; see `dfs.volume.holes`
MAX_TOTAL_SIZE = 1 << 62  # of all files
LARGE_SIZE = 1 << 32  # Smaller files cannot reach either limit.


class VolumeLimits:
    """Checks growth against the quota. The class `Quota` adds buffered writes."""

    __slots__ = (
        "_params",
        "by_directory",
        "full",
        "full_of_data",
        "limited",
        "reserved",
        "space_coming",
    )

    def __init__(self, params: Mapping[str, object]) -> None:
        self._params = params
        self.reserved = 0  # bytes of accepted writes that are not committed
        self.limited = True  # False only if no limit is known to apply; callers then skip the check
        self.by_directory = False  # directories may have quotas; otherwise callers skip their hooks
        self.full = ""  # the reason why nothing may be added
        self.full_of_data = ""  # the reason why no data that needs a chunk may be added
        self.space_coming = False  # the garbage collector is expected to free space

    def limits(self, get: Get) -> tuple[int, int]:
        """Return the limits as (bytes, inodes); 0 means unlimited. `get` may raise `Missing`."""
        limits = limits_of(self._params, get(items.QUOTA_KEY))
        self.limited = limits != NO_LIMIT or bool(
            self.full or self.full_of_data or self.by_directory
        )
        return limits

    def usage(self, get: Get) -> tuple[int, int]:
        """Return (the sum of the file sizes, inodes). `get` may raise `Missing`."""
        value = get(items.USAGE_KEY)
        return items.decode_usage(value) if value is not None else (0, 0)

    def refuse(self, full: str, full_of_data: str, *, coming: bool = False) -> None:
        """Set the reasons for refusing all growth and new file data; "" allows it.

        Writes that were already accepted are still committed. `coming`: the garbage collector is
        freeing deleted data and history, so there may be space soon.
        """
        self.full = full
        self.full_of_data = full_of_data
        self.space_coming = coming
        self.limited = True

    def admit(self, get: Get, size: int, inodes: int, freed: tuple[int, int] = (0, 0)) -> None:
        """Raise EDQUOT or ENOSPC if the volume cannot hold so many more bytes and inodes.

        `freed` are the bytes and inodes that the caller is about to remove.
        """
        self.admit_within(None, get, size, inodes, freed)

    def admit_within(
        self, txn: Txn | None, get: Get, size: int, inodes: int, freed: tuple[int, int] = (0, 0)
    ) -> None:
        """`admit`, for a transaction that may already have counted other growth."""
        if self.full:
            raise fs_error(errno.ENOSPC, self.full)
        self._admit_quota(txn, get, size, inodes, freed)

    def _admit_quota(
        self, txn: Txn | None, get: Get, size: int, inodes: int, freed: tuple[int, int]
    ) -> None:
        max_bytes, max_inodes = self.limits(get)
        if inodes > 0 and max_inodes:
            used = self.usage(get)[1] - freed[1]
            if used + inodes > max_inodes:
                raise exceeded(str(max_inodes), str(used), "files and directories", str(inodes))
        if size > 0 and max_bytes:
            taken = self._taken_beyond(txn, get, max_bytes + freed[0] - size)
            if taken is not None:
                in_use = human_size(taken - freed[0])
                raise exceeded(human_size(max_bytes), in_use, "of file data", human_size(size))

    def admit_size(self, get: Get, size: int, growth: int) -> None:
        """Raise EFBIG or EDQUOT if quotas cannot count a file that grows by so much to `size`."""
        max_bytes = self.limits(get)[0]
        if not (0 < max_bytes <= MAX_SPARSE_SIZE or self.by_directory):
            return
        if size > MAX_SPARSE_SIZE:
            raise fs_error(errno.EFBIG, "in a volume with quotas, a file is smaller than 256 TiB")
        if self.usage(get)[0] + growth > MAX_TOTAL_SIZE:
            reason = "the sizes of the files, with their holes, would exceed 4 EiB; delete some"
            raise fs_error(errno.EDQUOT, reason)

    def _taken_beyond(self, txn: Txn | None, get: Get, most: int) -> int | None:
        """Return the bytes that are held or reserved, if they are more than `most`."""
        taken = self.usage(get)[0] + self.reserved
        return taken if taken > most else None

    def count(self, txn: Txn, held: int, size: int) -> None:
        """Hook for `Quota`: add to the volume's held bytes, and to the sizes of its files."""

    def admit_in(
        self, txn: Txn, directory: int, size: int, inodes: int, freed: tuple[int, int] = (0, 0)
    ) -> None:
        """Hook for `Quota`: like `admit`, for the quotas of a directory and its ancestors."""

    def count_in(self, txn: Txn, directory: int, size: int, inodes: int) -> None:
        """Hook for `Quota`: add to the usage of a directory and its ancestors."""

    def has_quota(self, txn: Txn, directory: int) -> bool:
        """COMPAT(0.4): whether the directory itself has a quota, as far as the client knows."""
        return False

    def require_same_quotas(self, txn: Txn, directory: int, other: int) -> None:
        """Hook for `Quota`: raise EXDEV unless the same quotas apply in both directories."""

    def trim_reservations(self) -> None:
        """Hook for `Quota`, called before EDQUOT is raised. This class has no reservations."""

    def freed(self) -> None:
        """Hook for `Quota`, called for each deletion. Nothing in this class waits for space."""


def limits_of(params: Mapping[str, object], value: bytes | None) -> tuple[int, int]:
    """Return (bytes, inodes) from the QUOTA item `value`, or else from the genesis parameters."""
    if value is not None:
        return items.decode_quota(value)
    return stored_limit(params.get("quota_bytes")), stored_limit(params.get("quota_inodes"))


def exceeded(limit: str, used: str, what: str, wanted: str = "") -> FsError:
    """Return the EDQUOT error for a limit. `wanted` is the growth that was refused."""
    refused = f", so there is no room for {wanted} more" if wanted else ""
    return fs_error(
        errno.EDQUOT,
        f"the volume's quota is {limit} {what}, with {used} in use{refused}; delete data or raise"
        " the quota with `dfs volume set`",
    )
