"""The protection of mounts inside this mount, on kernels without FUSE_EXPIRE_ONLY.

Before Linux 6.2, a notification about a name detaches all mounts on and below that name, in every
mount namespace, even if the name is unchanged. Programs then write into the directory that the
mount has covered. The mount process cannot know which names have such mounts.

On these kernels a name is valid for at most a second, and only under a lease. A timeout is
harmless, because the kernel then looks the name up and keeps it if it leads to the same inode. The
`Invalidator` therefore queues no names. Only a path walk in the second after a lease has ended
cannot rely on the timeout without waiting for it (`dfs.fuse.cache.expiry`). That walk is spared the
wait if the name is certainly wrong, since the kernel's next lookup would drop the name too.

A change of the name's item does not prove that. The mount also gets the commits of its own earlier
session as changes, and a rollback or a gap in the log changes all items.
"""

from dfs.client.filesystem import FileSystem
from dfs.errors import DfsError
from dfs.fuse.cache.inodes import InodeTable
from dfs.fuse.cache.invalidator import Invalidator


class NestedMountGuard:
    """Decides which names the kernel may be notified about."""

    def __init__(self, fs: FileSystem, inodes: InodeTable, invalidator: Invalidator) -> None:
        self._fs = fs
        self._inodes = inodes
        self._invalidator = invalidator

    async def may_notify(self, parent: int, name: bytes) -> bool:
        """Return whether a notification detaches no mount that a lookup of the name would keep."""
        if self._invalidator.can_expire():
            return True
        find = self._fs.namespace.find
        try:
            entry = await self._fs.session.peek(lambda txn: find(txn, parent, name))
        except DfsError:
            return False
        # The table has only one name for each inode, so any inode in it may have this name too.
        return entry is None or entry[1] not in self._inodes
