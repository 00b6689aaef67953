"""COMPAT(0.4): the functions with which `dfs put` and fsspec chose the permissions of a copy."""

import os
import stat
from pathlib import Path

from dfs.client.filesystem import FileSystem
from dfs.client.paths import resolve_parent
from dfs.client.posix import acl
from dfs.client.posix.permissions import get_permissions, set_permissions
from dfs.client.transfer.preserve import caller, local_acl
from dfs.client.volume import Volume
from dfs.volume.items import REG
from dfs.volume.view import Txn


def inherited(mode: int, default: bytes) -> tuple[int, dict[bytes, bytes]]:
    """Return the mode and the ACL attribute of a copy in a directory with a default ACL.

    Unless every user may read the original, the default ACL can only take permissions away.
    """
    entries = acl.apply_mode(acl.decode(default), mode, keep=True)
    limited = mode & ~0o777 | acl.mode_bits(entries)
    access = acl.encode(entries)
    if mode & 0o044 == 0o044 and any(tag == acl.MASK for tag, _, _ in entries):
        return limited, {acl.ACCESS: access}
    return acl.mode_without(limited, access), {}


def local_mode(file: str | int) -> int:
    """Return the widest mode that a copy of a local file may have if it gets no ACL."""
    return acl.mode_without(os.stat(file).st_mode & 0o777, local_acl(file))  # noqa: PTH116 - it may be a descriptor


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


async def mode_for_download(volume: Volume, path: str) -> int:
    """Return the widest mode that a copy without an ACL may have."""
    ino = (await volume.stat(path)).ino
    found = await volume.fs.session.read(lambda txn: get_permissions(txn, ino))
    return acl.mode_without(found.mode, found.acl) | stat.S_IRWXU


def create_download(path: Path, mode: int, *, is_dir: bool) -> None:
    """Create an empty file or directory, to whose readers a default ACL adds nobody."""
    create = path.mkdir if is_dir else path.touch
    default = local_acl(path.resolve().parent, acl.DEFAULT) if mode & 0o044 != 0o044 else None
    create(mode & stat.S_IRWXU if default else mode, exist_ok=True)
    if default:
        if os.fsdecode(acl.ACCESS) in os.listxattr(path):
            os.removexattr(path, acl.ACCESS)
        path.chmod(inherited(mode, default)[0] | path.stat().st_mode & stat.S_ISGID)


def restrict_download(path: Path, limit: int) -> None:
    """Take from an existing file the readers that the mode `limit` does not have."""
    listed = limit & 0o044 != 0o044 and local_acl(path)
    if listed or path.stat().st_mode & ~limit & 0o044:
        path.chmod(local_mode(str(path)) & limit)
    if listed:
        os.removexattr(path, acl.ACCESS)


async def create_upload(volume: Volume, path: str, mode: int, *, is_dir: bool) -> int:
    """Like `create_download`, in a volume. Returns the inode number, or raises EEXIST."""
    fs = volume.fs
    default = None
    parent, name = await resolve_parent(fs, os.fsencode(path))
    if mode & 0o044 != 0o044 and acl.DEFAULT in await fs.listxattr(parent):
        default = await fs.getxattr(parent, acl.DEFAULT)
    create = fs.mkdir if is_dir else fs.mknod
    attr = await create(parent, name, mode & stat.S_IRWXU if default else mode, caller=caller())
    if default:
        if acl.ACCESS in await fs.listxattr(attr.ino):
            await fs.removexattr(attr.ino, acl.ACCESS)
        await fs.setattr(attr.ino, mode=inherited(mode, default)[0] | attr.mode & stat.S_ISGID)
    return attr.ino


async def restrict_upload(volume: Volume, path: str, limit: int) -> None:
    """Like `restrict_download`, in a volume."""
    attr = await volume.stat(path)
    session = volume.fs.session

    def op(txn: Txn) -> None:
        wanted = get_permissions(txn, attr.ino).limited(limit)
        set_permissions(txn, attr.ino, wanted, session.cluster.clock.time_ns())

    if attr.is_file:
        await session.transact(op)
