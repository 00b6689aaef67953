"""What a copy keeps of its original: the time always, owner, group and all of the mode if asked."""

import os
import stat
from typing import NamedTuple

from dfs.client.filesystem import FileSystem
from dfs.client.posix.attributes import Attr
from dfs.client.posix.namespace import Caller

SET_ID = stat.S_ISUID | stat.S_ISGID


class CopyAttributes(NamedTuple):
    """How a copy in a volume is to be."""

    mode: int = 0o644
    owner: Caller = Caller()
    mtime: int | None = None  # ns; None: that of the copying
    exactly: bool = False  # set the group too where a set-group-ID directory would give its own


def caller() -> Caller:
    """Whoever runs the command: the owner of what it makes."""
    return Caller(os.geteuid(), os.getegid())


def copy_attributes(found: os.stat_result, *, preserve: bool) -> CopyAttributes:
    """What the copy of a local file keeps.

    As `cp -p` does, only root gives files away, others to groups that they are in; set-user-ID and
    set-group-ID bits are kept with the owner and group that they mean, or not at all.
    """
    us = caller()
    mode = stat.S_IMODE(found.st_mode)
    if not preserve:
        return CopyAttributes(mode & ~SET_ID, us, found.st_mtime_ns)
    owner = Caller(found.st_uid, found.st_gid)
    if us.uid != 0:
        known = found.st_gid in (us.gid, *os.getgroups())
        owner = Caller(us.uid, found.st_gid if known else us.gid)
    if owner != (found.st_uid, found.st_gid):
        mode &= ~SET_ID
    return CopyAttributes(mode, owner, found.st_mtime_ns, exactly=True)


async def apply_in_volume(fs: FileSystem, ino: int, kept: CopyAttributes) -> None:
    """Set what making a file did not, once its content is there."""
    if kept.exactly:
        uid, gid = kept.owner
        await fs.setattr(ino, mode=kept.mode, uid=uid, gid=gid, mtime=kept.mtime)
    elif kept.mtime is not None:
        await fs.setattr(ino, mtime=kept.mtime)


def apply_locally(path: bytes, attr: Attr, *, preserve: bool) -> None:
    """Give a local copy what it keeps of a file in a volume."""
    if preserve:
        given = _give(path, attr)
        if not attr.is_symlink:
            os.chmod(path, attr.mode if given else attr.mode & ~SET_ID)
    os.utime(path, ns=(attr.atime, attr.mtime), follow_symlinks=False)


def _give(path: bytes, attr: Attr) -> bool:
    """Set owner and group as far as we may; whether both are as they were."""
    for uid, gid in (attr.uid, attr.gid), (-1, attr.gid):
        try:
            os.chown(path, uid, gid, follow_symlinks=False)
        except PermissionError:
            continue
        return uid != -1
    return False
