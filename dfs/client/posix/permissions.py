"""The access rights of a file, as one value that a replacement of the file can take over."""

from typing import NamedTuple

from dfs.client.posix import acl
from dfs.client.posix.attributes import get_inode, remove_xattr, set_attr, set_xattr
from dfs.volume import items
from dfs.volume.view import Txn


class FilePermissions(NamedTuple):
    """The owner, the group, the nine permission bits and the access ACL."""

    uid: int
    gid: int
    mode: int
    acl: bytes | None

    def limited(self, limit: int) -> "FilePermissions":
        """Return these permissions without the readers that the mode `limit` does not have."""
        if limit & 0o044 == 0o044 or not (self.acl or self.mode & ~limit & 0o044):
            return self
        return self._replace(mode=acl.mode_without(self.mode, self.acl) & limit, acl=None)


def get_permissions(txn: Txn, ino: int) -> FilePermissions:
    """Return the permissions of an inode. Set-ID bits are left out, as a write clears them."""
    inode, value = get_inode(txn, ino), txn.get(items.xattr_key(ino, acl.ACCESS))
    listed = None if value is None else items.decode_xattr(value)
    return FilePermissions(inode.uid, inode.gid, inode.mode & 0o777, listed)


def set_permissions(txn: Txn, ino: int, wanted: FilePermissions, now: int) -> None:
    """Replace the permissions of an inode, including an ACL that it has inherited."""
    if wanted == get_permissions(txn, ino):
        return
    if wanted.acl is None:
        remove_xattr(txn, ino, acl.ACCESS, now)
    else:
        set_xattr(txn, ino, acl.ACCESS, wanted.acl, now)
    set_attr(txn, ino, now, mode=wanted.mode, uid=wanted.uid, gid=wanted.gid)
