"""The attributes that a copy keeps: the time, and on request also owner and mode."""

import os
import stat
from typing import NamedTuple

from dfs.client.filesystem import FileSystem
from dfs.client.posix import acl
from dfs.client.posix.attributes import Attr
from dfs.client.posix.namespace import Caller

SET_ID = stat.S_ISUID | stat.S_ISGID


class CopyAttributes(NamedTuple):
    """The attributes to give to a file that is copied into a volume."""

    mode: int = 0o644
    owner: Caller = Caller()
    mtime: int | None = None  # ns; None means the time of the copy
    exactly: bool = False  # set the group too where a set-group-ID directory would give its own


def caller() -> Caller:
    """Return the user who runs the command, who owns new files by default."""
    return Caller(os.geteuid(), os.getegid())


def copy_attributes(found: os.stat_result, *, preserve: bool) -> CopyAttributes:
    """Return the attributes for the copy of a local file."""
    us = caller()
    mode = stat.S_IMODE(found.st_mode)
    if not preserve:
        return CopyAttributes(mode & ~SET_ID, us, found.st_mtime_ns)
    mode, owner = preserved(mode, Caller(found.st_uid, found.st_gid), us)
    return CopyAttributes(mode, owner, found.st_mtime_ns, exactly=True)


def preserved(mode: int, original: Caller, fallback: Caller) -> tuple[int, Caller]:
    """Return the mode and owner of a copy that would otherwise belong to `fallback`.

    As with `cp -p`, only root preserves the owner, and other users preserve only groups that they
    belong to. Set-ID bits are kept only if both owner and group are preserved.
    """
    us, owner = caller(), original
    if us.uid != 0:
        known = original.gid in (us.gid, *os.getgroups())
        owner = Caller(fallback.uid, original.gid if known else fallback.gid)
    return mode if owner == original else mode & ~SET_ID, owner


def keeps_xattr(name: bytes) -> bool:
    """Whether a copy keeps an extended attribute. An SELinux label belongs to its machine."""
    if name.startswith((b"trusted.", b"security.")):
        return os.geteuid() == 0 and name != b"security.selinux"
    return name.startswith(b"user.") or name in (acl.ACCESS, acl.DEFAULT)


async def apply_in_volume(fs: FileSystem, ino: int, attributes: CopyAttributes) -> None:
    """Set the attributes that creation did not set.  Call this after writing the content."""
    if attributes.exactly:
        uid, gid = attributes.owner
        await fs.setattr(ino, mode=attributes.mode, uid=uid, gid=gid, mtime=attributes.mtime)
    elif attributes.mtime is not None:
        await fs.setattr(ino, mtime=attributes.mtime)


def apply_locally(path: bytes, attr: Attr, *, preserve: bool) -> None:
    """Give a local copy the attributes of its original in the volume."""
    if preserve:
        given = _chown(path, attr)
        if not attr.is_symlink:
            os.chmod(path, attr.mode if given else attr.mode & ~SET_ID)
    os.utime(path, ns=(attr.atime, attr.mtime), follow_symlinks=False)


def _chown(path: bytes, attr: Attr) -> bool:
    """Set owner and group as far as permitted; returns whether both were set."""
    for uid, gid in (attr.uid, attr.gid), (-1, attr.gid):
        try:
            os.chown(path, uid, gid, follow_symlinks=False)
        except PermissionError:
            continue
        return uid != -1
    return False
