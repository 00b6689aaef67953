"""The check of today's permissions for requests below `.snapshots`.

The kernel must see the old owners, modes and ACLs, because `cp -a` restores them, and it checks
those. The mount adds the checks of `dfs.client.history.access` for each caller. That works only for
requests that the kernel never answers from its caches, which all users share: OPEN, OPENDIR,
READLINK, GETXATTR and LISTXATTR, and LOOKUP because these names have no validity.

A check that equals one of the old ones is left out, because the kernel has made it. A caller that
the mount cannot identify therefore still reads what has kept its permissions.
"""

import errno
from collections.abc import Callable
from functools import partial
from typing import cast

from dfs.client.filesystem import FileSystem
from dfs.client.history.access import Checks, Link, RestorePointAccess
from dfs.client.history.browsing import TOP, BrowsingFileSystem
from dfs.client.history.inode_numbers import HistoryInode
from dfs.client.posix.attributes import fs_error
from dfs.client.posix.permissions import FilePermissions
from dfs.errors import FsError
from dfs.fuse.cache.inodes import InodeTable
from dfs.fuse.callers import UNKNOWN, FuseCaller
from dfs.fuse.credentials import CallerCredentials, translated
from dfs.system.vfs.idmapped_mounts import KernelIdMap, KernelIdMaps, mount_mappings


class HistoryAccess:
    """Decides whether a caller may use an inode of a restore point."""

    def __init__(
        self,
        fs: FileSystem,
        inodes: InodeTable,
        credentials: Callable[[FuseCaller], CallerCredentials],
        shown: Callable[[FilePermissions], FilePermissions],
    ) -> None:
        """`shown` translates stored permissions into those that the kernel would see."""
        self.device = ""  # major:minor of the mount, once it exists
        self._fs = cast("BrowsingFileSystem", fs)  # No other has inodes of restore points.
        self._inodes = inodes
        self._credentials = credentials
        self._shown = shown

    async def require(self, ino: int, wanted: int, ctx: FuseCaller) -> None:
        """Raise EACCES unless `allows`."""
        if not await self.allows(ino, wanted, ctx):
            raise fs_error(errno.EACCES)

    async def allows(self, ino: int, wanted: int, ctx: FuseCaller) -> bool:
        """Whether today's permissions allow the access that the kernel has granted by the old."""
        caller = self._credentials(ctx)
        if caller.reads_all:
            return True
        fs = self._fs
        place = fs.numbers.resolve(ino)
        then = fs.restore_points.session(place.state)
        known_link = partial(self._known_link, place)
        access = RestorePointAccess(fs.session, then, fs.mount_root, known_link)
        passed = await access.checks_then(place.ino, wanted)
        alternatives = [checks - passed for checks in await access.checks_today(place.ino, wanted)]
        if not all(alternatives):
            return True
        try:
            mappings = self._mappings(caller, ctx)
        except OSError:
            caller, mappings = CallerCredentials(), {None}
        return any(
            self._passes(caller, checks, mapping) for mapping in mappings for checks in alternatives
        )

    def _known_link(self, place: HistoryInode, ino: int) -> Link | None:
        """Return the name by which the kernel knows another inode of the same restore point."""
        numbers = self._fs.numbers
        link = self._inodes.name_of(numbers.of(place._replace(ino=ino)))
        if link is None or link[0] <= TOP:
            return None
        try:
            return numbers.resolve(link[0]).ino, link[1]
        except FsError:  # The kernel holds a file by another link, and has dropped this directory.
            return None

    def _mappings(self, caller: CallerCredentials, ctx: FuseCaller) -> set[KernelIdMaps | None]:
        """Return the mappings of the mounts that a request may have come through.

        The request does not name its mount. Any of them counts that has an ID for the caller,
        because the caller could read the current files through that one.
        """
        if ctx.uid != UNKNOWN or caller.uid == UNKNOWN:
            return {None}
        mappings = mount_mappings(ctx.pid, self.device)
        return {each for each in mappings if not each or each.uids.covers(caller.uid)} or mappings

    def _passes(
        self, caller: CallerCredentials, checks: Checks, mapping: KernelIdMaps | None
    ) -> bool:
        for permissions, wanted in checks:
            shown = self._shown(permissions)
            if mapping is not None:
                shown = translated(shown, *(partial(_outside, ids) for ids in mapping))
            if not caller.passes(shown, wanted):
                return False
        return True


def _outside(ids: KernelIdMap, inside: int) -> int:
    outside = ids.outside(inside)
    return UNKNOWN if outside is None else outside
