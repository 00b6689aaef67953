"""The access rights of a file, as one value that a replacement of the file can take over."""

from functools import partial
from typing import NamedTuple

from dfs.client.posix import acl
from dfs.client.posix.attributes import get_inode, remove_xattr, set_attr, set_xattr
from dfs.client.posix.namespace import Namespace
from dfs.volume import items
from dfs.volume.view import Txn


class FilePermissions(NamedTuple):
    """The owner, the group, the nine permission bits and the access ACL."""

    uid: int
    gid: int
    mode: int
    acl: bytes | None

    def limited(self, limit: int) -> FilePermissions:
        """COMPAT(0.4): return these permissions without the readers that the mode `limit` lacks."""
        if limit & 0o044 == 0o044 or not (self.acl or self.mode & ~limit & 0o044):
            return self
        return self._replace(mode=acl.mode_without(self.mode, self.acl) & limit, acl=None)


def get_permissions(txn: Txn, ino: int) -> FilePermissions:
    """Return the permissions of an inode. Set-ID bits are left out, as a write clears them."""
    inode = get_inode(txn, ino)
    listed = _get_xattr(txn, ino, acl.ACCESS)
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


def change_permissions(
    namespace: Namespace, txn: Txn, ino: int, wanted: FilePermissions, now: int
) -> None:
    """Like `set_permissions`, and charge the size of the ACL to the quotas."""
    namespace.change_xattrs(txn, ino, [acl.ACCESS], partial(set_permissions, txn, ino, wanted, now))


def change_xattr(
    namespace: Namespace, txn: Txn, ino: int, name: bytes, value: bytes | None, now: int
) -> None:
    """Set an extended attribute, or remove it if `value` is None, and charge the quotas."""
    if value is None:
        change = partial(remove_xattr, txn, ino, name, now)
    else:
        change = partial(set_xattr, txn, ino, name, value, now)
    namespace.change_xattrs(txn, ino, [name], change)


def get_default_acl(txn: Txn, ino: int) -> bytes | None:
    """Return the default ACL of a directory, if it has one."""
    return _get_xattr(txn, ino, acl.DEFAULT)


def get_windows_acl(txn: Txn, ino: int) -> bytes | None:
    """Return the ACL that Samba has stored for a file, if it has one."""
    return _get_xattr(txn, ino, acl.WINDOWS)


def keep_windows_acl(
    namespace: Namespace, txn: Txn, ino: int, kept: bytes | None, now: int
) -> None:
    """Give a new file the Windows ACL of the file that it replaces, if that has one."""
    if kept is not None and kept != get_windows_acl(txn, ino):
        change_xattr(namespace, txn, ino, acl.WINDOWS, kept, now)


def _get_xattr(txn: Txn, ino: int, name: bytes) -> bytes | None:
    value = txn.get(items.xattr_key(ino, name))
    return None if value is None else items.decode_xattr(value)
