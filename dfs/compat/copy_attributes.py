"""COMPAT(0.3): the functions with which `dfs put` and `dfs get` set attributes."""

import os
import stat
from typing import NamedTuple

from dfs.client.filesystem import FileSystem
from dfs.client.posix.attributes import Attr
from dfs.client.posix.namespace import Caller
from dfs.client.transfer.preserve import SET_ID, caller, preserved


class CopyAttributes(NamedTuple):
    """The attributes to give to a file that is copied into a volume."""

    mode: int = 0o644
    owner: Caller = Caller()
    mtime: int | None = None  # ns; None means the time of the copy
    exactly: bool = False  # set the group too where a set-group-ID directory would give its own


def copy_attributes(found: os.stat_result, *, preserve: bool) -> CopyAttributes:
    """Return the attributes for the copy of a local file."""
    us = caller()
    mode = stat.S_IMODE(found.st_mode)
    if not preserve:
        return CopyAttributes(mode & ~SET_ID, us, found.st_mtime_ns)
    mode, owner = preserved(mode, Caller(found.st_uid, found.st_gid), us)
    return CopyAttributes(mode, owner, found.st_mtime_ns, exactly=True)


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
            os.chmod(path, attr.mode if given else attr.mode & ~SET_ID)  # noqa: PTH101 - bytes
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
