"""The attributes that a copy keeps."""

import errno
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


def inherited(mode: int, default: bytes) -> tuple[int, dict[bytes, bytes]]:
    """Return the mode and the ACL attribute of a copy in a directory with a default ACL.

    Unless every user may read the original, the default ACL can only take permissions away.
    """
    entries = acl.apply_mode(acl.decode(default), mode, keep=True)
    limited, access = mode & ~0o777 | acl.mode_bits(entries), acl.encode(entries)
    if mode & 0o044 == 0o044 and any(tag == acl.MASK for tag, _, _ in entries):
        return limited, {acl.ACCESS: access}
    return acl.mode_without(limited, access), {}


def local_acl(file: os.PathLike[str] | str | int, name: bytes = acl.ACCESS) -> bytes | None:
    """Return an ACL of a local file, if it has one."""
    try:
        return os.getxattr(file, name)
    except OSError as e:
        if e.errno not in (errno.ENODATA, errno.ENOTSUP):
            raise
        return None


def local_mode(file: str | int) -> int:
    """Return the widest mode that a copy of a local file may have if it gets no ACL."""
    return acl.mode_without(os.stat(file).st_mode & 0o777, local_acl(file))


def keeps_xattr(name: bytes) -> bool:
    """Whether a copy keeps an extended attribute. An SELinux label belongs to its machine."""
    if name.startswith((b"trusted.", b"security.")):
        return os.geteuid() == 0 and name != b"security.selinux"
    return name.startswith(b"user.") or name in (acl.ACCESS, acl.DEFAULT)


async def inherit_permissions(
    fs: FileSystem, ino: int, parent: int, name: bytes, limit: int = 0o777
) -> bool:
    """Give a new file the permissions of the file that it will replace, if there is one."""

    def op(txn: Txn) -> bool:
        entry = fs.namespace.find(txn, parent, name)
        if entry is None or entry[2] != REG:
            return False
        wanted = get_permissions(txn, entry[1]).limited(limit)
        set_permissions(txn, ino, wanted, fs.session.cluster.clock.time_ns())
        return True

    return await fs.session.transact(op)
