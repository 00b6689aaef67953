"""The attributes that a copy keeps."""

import errno
import os
import stat

from dfs.client.posix import acl
from dfs.client.posix.namespace import Caller
from dfs.client.posix.permissions import FilePermissions

SET_ID = stat.S_ISUID | stat.S_ISGID


def caller() -> Caller:
    """Return the user who runs the command, who owns new files by default."""
    return Caller(os.geteuid(), os.getegid())


def preserved(mode: int, original: Caller, fallback: Caller) -> tuple[int, Caller]:
    """Return the mode and owner of a copy that would otherwise belong to `fallback`.

    As with `cp -p`, only root preserves the owner, and other users preserve only groups that they
    belong to. Set-ID bits are kept only if both owner and group are preserved.
    """
    us = caller()
    owner = original
    if us.uid != 0:
        known = original.gid in (us.gid, *os.getgroups())
        owner = Caller(fallback.uid, original.gid if known else fallback.gid)
    return mode if owner == original else mode & ~SET_ID, owner


def local_acl(file: os.PathLike[str] | str | int, name: bytes = acl.ACCESS) -> bytes | None:
    """Return an ACL of a local file, if it has one."""
    try:
        return os.getxattr(file, name)
    except OSError as e:
        if e.errno not in (errno.ENODATA, errno.ENOTSUP):
            raise
        return None


def local_permissions(file: os.PathLike[str] | str | int) -> FilePermissions:
    """Return the permissions of a local file."""
    found = os.stat(file)
    return FilePermissions(found.st_uid, found.st_gid, found.st_mode & 0o777, local_acl(file))


def keeps_xattr(name: bytes) -> bool:
    """Whether a copy keeps an extended attribute. An SELinux label belongs to its machine."""
    if name.startswith((b"trusted.", b"security.")):
        return os.geteuid() == 0 and name != b"security.selinux"
    return name.startswith(b"user.") or name in (acl.ACCESS, acl.DEFAULT)
