"""The attributes that a copy keeps."""

import os
import stat

from dfs.client.filesystem import FileSystem
from dfs.client.posix import acl
from dfs.client.posix.namespace import Caller
from dfs.client.posix.permissions import get_permissions, set_permissions
from dfs.volume.items import REG
from dfs.volume.view import Txn

SET_ID = stat.S_ISUID | stat.S_ISGID


def caller() -> Caller:
    """Return the user who runs the command, who owns new files by default."""
    return Caller(os.geteuid(), os.getegid())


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


async def inherit_permissions(fs: FileSystem, ino: int, parent: int, name: bytes) -> bool:
    """Give a new file the permissions of the file that it will replace, if there is one."""

    def op(txn: Txn) -> bool:
        entry = fs.namespace.find(txn, parent, name)
        if entry is None or entry[2] != REG:
            return False
        set_permissions(
            txn, ino, get_permissions(txn, entry[1]), fs.session.cluster.clock.time_ns()
        )
        return True

    return await fs.session.transact(op)
