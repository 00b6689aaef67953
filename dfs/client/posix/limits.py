"""The quota of a volume in bytes and inodes, and the check that enforces it.

The limits are in the volume's QUOTA item, or else in its genesis parameters, so every client learns
of a change from the journal. They are compared with the USAGE item, which counts file sizes
including holes. Each change updates that sum with one ADD, whereas allocated bytes would have to be
read from all extents on every truncate and unlink.

The same check raises ENOSPC when the cluster is full (`dfs.client.capacity`).
"""

import errno
from collections.abc import Callable
from typing import Any

from dfs.base.formatting import human_size
from dfs.client.posix.attributes import fs_error
from dfs.errors import FsError
from dfs.volume import items
from dfs.volume.parameters import stored_limit
from dfs.volume.view import Txn

Get = Callable[[bytes], bytes | None]

NO_LIMIT = (0, 0)


class VolumeLimits:
    """Checks growth against the quota. `dfs.client.data.quota.Quota` adds buffered writes."""

    __slots__ = (
        "_params",
        "by_directory",
        "full",
        "full_of_data",
        "limited",
        "reserved",
        "space_coming",
    )

    def __init__(self, params: dict[str, Any]) -> None:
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
        """Return the usage as (bytes, inodes). `get` may raise `Missing`."""
        value = get(items.USAGE_KEY)
        return items.decode_usage(value) if value is not None else (0, 0)

    def refuse(self, full: str, full_of_data: str, *, coming: bool = False) -> None:
        """Set the reasons for refusing all growth and new file data; "" allows it.

        Writes that were already accepted are still committed. `coming`: the garbage collector is
        freeing deleted data and history, so there may be space soon.
        """
        self.full, self.full_of_data, self.space_coming = full, full_of_data, coming
        self.limited = True

    def admit(self, get: Get, size: int, inodes: int, freed: tuple[int, int] = (0, 0)) -> None:
        """Raise EDQUOT or ENOSPC if the volume cannot grow by so many bytes and inodes.

        `freed` are the bytes and inodes that the caller is about to remove.
        """
        limits = self.limits(get)
        if self.full:
            raise fs_error(errno.ENOSPC, self.full)
        if limits == NO_LIMIT:
            return
        used = self.usage(get)
        used = used[0] - freed[0], used[1] - freed[1]
        if size > 0 and 0 < limits[0] < used[0] + self.reserved + size:
            self.trim_reservations()
        if size > 0 and 0 < limits[0] < used[0] + self.reserved + size:
            taken = human_size(used[0] + self.reserved)
            raise exceeded(human_size(limits[0]), taken, "of file data", human_size(size))
        if inodes > 0 and 0 < limits[1] < used[1] + inodes:
            raise exceeded(str(limits[1]), str(used[1]), "files and directories", str(inodes))

    def admit_in(
        self, txn: Txn, directory: int, size: int, inodes: int, freed: tuple[int, int] = (0, 0)
    ) -> None:
        """Hook for `Quota`: like `admit`, for the quotas of a directory and its ancestors."""

    def count_in(self, txn: Txn, directory: int, size: int, inodes: int) -> None:
        """Hook for `Quota`: add to the usage of a directory and its ancestors."""

    def has_quota(self, txn: Txn, directory: int) -> bool:
        """Hook for `Quota`: whether the directory itself has a quota."""
        return False

    def require_same_quotas(self, txn: Txn, directory: int, other: int) -> None:
        """Hook for `Quota`: raise EXDEV unless the same quotas apply in both directories."""

    def trim_reservations(self) -> None:
        """Hook for `Quota`, called before EDQUOT is raised. This class has no reservations."""

    def freed(self) -> None:
        """Hook for `Quota`, called for each deletion. Nothing in this class waits for space."""


def limits_of(params: dict[str, Any], value: bytes | None) -> tuple[int, int]:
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
