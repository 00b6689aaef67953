"""Which extended attributes and ACLs a mount shows, and which ones programs may set.

The kernel enforces the ACLs that the volume holds, even if the mount cannot set any. The group bits
of a file with an ACL are only its mask, so the mode alone would grant too much.
"""

import errno
from collections.abc import Sequence
from dataclasses import dataclass

from dfs.base.ids import HISTORY_INO
from dfs.client.filesystem import FileSystem
from dfs.client.mount_location import LOCATION_XATTR, encoded_location
from dfs.client.posix.acl import ACCESS, DEFAULT, decode, is_minimal
from dfs.client.posix.attributes import fs_error
from dfs.client.posix.privileges import CAPABILITY
from dfs.errors import FsError
from dfs.fuse.binding import FUSEError
from dfs.fuse.cache.coherence import KernelCache
from dfs.volume import items
from dfs.volume.grants.coverage import is_directory

_ACLS = ACCESS, DEFAULT


@dataclass(slots=True)
class MountXattrs:
    """The extended attributes of one mount, with the volume's IDs."""

    fs: FileSystem
    cache: KernelCache
    serves_all: bool  # and not only ACLs
    enforces_acls: bool
    sets_acls: bool

    def require_served(self, name: bytes) -> None:
        """Refuse the extended attributes that this mount does not serve."""
        if not self.enforces_acls and not self.serves_all:
            raise FUSEError(errno.ENOSYS)
        if not self.serves_all and name not in _ACLS:  # ENOSYS would also end the ACLs
            raise FUSEError(errno.EOPNOTSUPP)

    async def show(self, ino: int, name: bytes) -> bytes:
        """Return a value for the kernel, which programs may then copy to other files."""
        if name == LOCATION_XATTR:
            await self.fs.session.refresh()
            return await encoded_location(self.fs, ino)
        self.require_served(name)
        if await self._is_absent_for_kernel(ino, name):
            raise FUSEError(errno.ENODATA)
        if name != ACCESS:  # The kernel asks for that one after the GETATTR of a permission check.
            await self._refresh_directory(ino)
        value = await self._value(ino, name)
        if not self.sets_acls and name in _ACLS:
            self.cache.shown_acls.add(value)
        return value

    async def names(self, ino: int) -> Sequence[bytes]:
        """List the attributes. A copy without the ACLs could grant too much, so they count too."""
        self.require_served(ACCESS)
        await self._refresh_directory(ino)
        try:
            names = await self.fs.listxattr(ino)
        except FsError as e:
            self.cache.removed.attributes_or_raise(e, ino)
            return []  # as in `_value`
        return names if self.serves_all else [name for name in names if name in _ACLS]

    async def _refresh_directory(self, ino: int) -> None:
        """The lookup of a directory does not wait for the session that has a lease on it."""
        session = self.fs.session
        if ino >= HISTORY_INO or not session.rights(ino).pending_elsewhere:
            return
        if await session.peek(lambda txn: is_directory(txn.view, ino)):
            await session.confirm((ino,), set(), oplocks=False)

    async def access_list(self, ino: int) -> bytes | None:
        """Return the stored ACL of an inode, or None."""
        try:
            return await self._value(ino, ACCESS)
        except FsError as e:
            if e.errno != errno.ENODATA:
                raise
        return None

    async def admit_acl(self, ino: int, name: bytes, value: bytes) -> None:
        """Raise EOPNOTSUPP for a new ACL, but let programs copy and remove the existing ones.

        `setfacl -b` and `cp -p` remove an ACL by setting one that equals the mode. After a refusal
        they would call chmod and report success, with the named entries still in force.
        """
        if self.enforces_acls and name in _ACLS:
            if value in self.cache.shown_acls:
                return
            if name == ACCESS and is_minimal(decode(value)) and await self.access_list(ino):
                return
        raise FUSEError(errno.EOPNOTSUPP)

    async def _is_absent_for_kernel(self, ino: int, name: bytes) -> bool:
        """Fast path for the kernel's own questions, which must not wait for other clients.

        It asks for the capabilities before a write, for which `PrivilegeDropper` checks again. It
        asks for the ACL of a shared directory after the GETATTR that has refreshed the permissions.
        """
        fs = self.fs
        if name == CAPABILITY:
            own_question = fs.files.is_open(ino)
        else:
            own_question = name == ACCESS and fs.session.oplocks.is_shared(ino)
        if not own_question:
            return False
        key = items.xattr_key(ino, name)
        return await fs.session.peek(lambda txn: txn.get(key)) is None

    async def _value(self, ino: int, name: bytes) -> bytes:
        """Return an extended attribute. A removed inode that is still in use has none."""
        try:
            return await self.fs.getxattr(ino, name)
        except FsError as e:
            if e.errno != errno.ESTALE:
                raise
        await self.cache.replaced.attributes(ino)
        raise fs_error(errno.ENODATA)
