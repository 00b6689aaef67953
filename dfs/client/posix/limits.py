"""`VolumeLimits`: how much a volume may hold, in bytes and in inodes, and what is refused for it.

The limits are an item of the volume (QUOTA; without one, the parameters the volume was made with),
so every client learns of a change from the journal.  They are compared with the USAGE item, which
counts the same: sizes of files, holes included.  That sum moves by one ADD with every change, while
allocated bytes would have to be read from all extents at every truncate and unlink.

A cluster that runs full (`dfs.client.capacity`) is met at the same places, with ENOSPC.
"""

import errno
from collections.abc import Callable
from typing import Any

from dfs.base.formatting import human_size
from dfs.client.posix.attributes import fs_error
from dfs.errors import FsError
from dfs.volume import items

Get = Callable[[bytes], bytes | None]

NO_LIMIT = (0, 0)


class VolumeLimits:
    """See the module's docstring.  `limited` is all that a volume without limits ever looks at.

    It is true as well while nobody looked since the limits may have changed.
    """

    __slots__ = ("_params", "full", "full_of_data", "limited", "reserved", "space_coming")

    def __init__(self, params: dict[str, Any]) -> None:
        """Of a volume with these genesis parameters."""
        self._params = params
        self.reserved = 0  # bytes accepted and not committed, of all files
        self.limited = True
        self.full = ""  # why nothing may be added to the volume,
        self.full_of_data = ""  # and why no file data that does not fit into an inode
        self.space_coming = False  # the collector is about to make room: it is worth waiting

    def limits(self, get: Get) -> tuple[int, int]:
        """(bytes, inodes) as items say, 0 = no limit.  May raise `Missing`, as `get` does."""
        limits = limits_of(self._params, get(items.QUOTA_KEY))
        self.limited = limits != NO_LIMIT or bool(self.full or self.full_of_data)
        return limits

    def refuse(self, full: str, full_of_data: str, *, coming: bool = False) -> None:
        """From now on nothing may be added, or no file data; "": it may.

        What was accepted before is committed all the same, or that fails by itself.  `coming`: the
        cluster is giving up deleted data and history, so there may be room soon.
        """
        self.full, self.full_of_data, self.space_coming = full, full_of_data, coming
        self.limited = True

    def admit(self, get: Get, size: int, inodes: int, freed: tuple[int, int] = (0, 0)) -> None:
        """Raise EDQUOT or ENOSPC where so many bytes and inodes more would be too many.

        `freed`: bytes and inodes that the caller is about to remove; they do not count.
        """
        limits = self.limits(get)
        if self.full:
            raise fs_error(errno.ENOSPC, self.full)
        if limits == NO_LIMIT:
            return
        value = get(items.USAGE_KEY)
        used = items.decode_usage(value) if value is not None else (0, 0)
        used = used[0] - freed[0], used[1] - freed[1]
        if size > 0 and 0 < limits[0] < used[0] + self.reserved + size:
            self.recount_held()
        if size > 0 and 0 < limits[0] < used[0] + self.reserved + size:
            taken = human_size(used[0] + self.reserved)
            raise exceeded(human_size(limits[0]), taken, "in files")
        if inodes > 0 and 0 < limits[1] < used[1] + inodes:
            raise exceeded(str(limits[1]), str(used[1]), "files and directories")

    def recount_held(self) -> None:
        """Nothing is held here; see `dfs.client.data.quota`."""

    def freed(self) -> None:
        """Something of the volume is deleted; nobody waits for room here."""


def limits_of(params: dict[str, Any], value: bytes | None) -> tuple[int, int]:
    """(bytes, inodes) that the QUOTA item `value` says, or without one the genesis parameters."""
    if value is not None:
        return items.decode_quota(value)
    return params.get("quota_bytes", 0), params.get("quota_inodes", 0)


def exceeded(limit: str, used: str, what: str) -> FsError:
    """The error of something that goes over a limit."""
    return fs_error(
        errno.EDQUOT,
        f"the volume's quota is {limit} {what} and {used} are used; delete data or raise the quota"
        " with `dfs volume set`",
    )
