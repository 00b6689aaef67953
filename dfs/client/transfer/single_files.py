"""Applies `dfs.client.posix.permission_rule` to a file that is written from a stream of bytes."""

import os
import stat
from pathlib import Path
from typing import NamedTuple

from dfs.client.filesystem import FileSystem
from dfs.client.posix import acl, permission_rule
from dfs.client.posix.attributes import get_inode, set_attr
from dfs.client.posix.permission_rule import Inheritance
from dfs.client.posix.permissions import (
    FilePermissions,
    change_permissions,
    get_default_acl,
    get_permissions,
    get_windows_acl,
    keep_windows_acl,
)
from dfs.client.transfer.preserve import caller, local_acl, local_permissions
from dfs.system.umask import current_umask
from dfs.system.vfs import pathcheck
from dfs.volume.items import DIR, REG
from dfs.volume.view import Txn


class StreamedContent(NamedTuple):
    """What is written to a path. It carries no ACL along."""

    mode: int = 0o666  # for open(2)
    original: FilePermissions | None = None  # of the file from which it is read
    gates: tuple[FilePermissions, ...] = ()  # see `permission_rule.gate_of`
    is_dir: bool = False

    def is_restricted(self) -> bool:
        """Whether it needs other permissions than open(2) gives."""
        is_private = self.original is not None and not permission_rule.is_public(self.original)
        return is_private or bool(self.gates)

    def permissions(
        self, directory: Inheritance, replaced: FilePermissions | None, umask: int
    ) -> FilePermissions:
        """Return the permissions that it gets in a directory."""
        if replaced is not None:
            return permission_rule.replacing(replaced, self.original, self.gates)
        wanted = permission_rule.created(self.mode, caller(), umask, directory)
        if self.original is not None:
            wanted = permission_rule.like_original(wanted, self.original, is_dir=self.is_dir)
        return permission_rule.behind(wanted, self.gates, is_dir=self.is_dir)


async def settle_permissions(
    fs: FileSystem, ino: int, parent: int, name: bytes, content: StreamedContent
) -> None:
    """Give a file the permissions for a name that it has, or that it is about to take."""
    umask = current_umask()
    await fs.session.transact(lambda txn: _settle(fs, txn, ino, (parent, name), content, umask))


async def create_in_volume(
    fs: FileSystem,
    parent: int,
    name: bytes,
    content: StreamedContent,
    final: tuple[int, bytes] | None = None,
) -> None:
    """Create an empty file or directory. Raises EEXIST.

    If the name is temporary, `final` is the directory and name of the file that it will replace.
    """
    umask = current_umask()

    def prepare(txn: Txn, ino: int) -> None:
        _settle(fs, txn, ino, final or (parent, None), content, umask)

    await fs.create_prepared(parent, name, DIR if content.is_dir else REG, caller(), prepare)


def _settle(
    fs: FileSystem,
    txn: Txn,
    ino: int,
    place: tuple[int, bytes | None],
    content: StreamedContent,
    umask: int,
) -> None:
    parent, name = place
    entry = None if name is None else fs.namespace.find(txn, parent, name)
    replaced = entry[1] if entry is not None and entry[2] == REG else None
    above = get_inode(txn, parent)
    directory = Inheritance.of(above.mode, above.gid, get_default_acl(txn, parent))
    kept = None if replaced is None else get_permissions(txn, replaced)
    wanted = content.permissions(directory, kept, umask)
    now = fs.session.cluster.clock.time_ns()
    change_permissions(fs.namespace, txn, ino, wanted, now)
    if replaced is not None:
        keep_windows_acl(fs.namespace, txn, ino, get_windows_acl(txn, replaced), now)
    if content.is_dir and directory.group is not None:
        set_attr(txn, ino, now, mode=wanted.mode | stat.S_ISGID)


def prepare_locally(path: Path, content: StreamedContent) -> None:
    """Create an empty local file or directory, or narrow the file that will be overwritten."""
    path = Path(os.path.realpath(path))
    if pathcheck.exists(path) and (content.is_dir or not pathcheck.is_file(path)):
        return
    above = path.parent.stat()
    directory = Inheritance.of(above.st_mode, above.st_gid, local_acl(path.parent, acl.DEFAULT))
    replaced = local_permissions(path) if pathcheck.exists(path) else None
    wanted = content.permissions(directory, replaced, current_umask())
    if replaced is None:
        create = path.mkdir if content.is_dir else path.touch
        is_as_created = wanted == permission_rule.created(
            wanted.mode, caller(), current_umask(), directory
        )
        create(wanted.mode if is_as_created else wanted.mode & stat.S_IRWXU, exist_ok=True)
        if is_as_created:
            return
    if wanted == local_permissions(path):
        return
    inherited = path.stat().st_mode & stat.S_ISGID if content.is_dir else 0
    path.chmod(
        wanted.mode & stat.S_IRWXU | inherited
    )  # The mode may grant too much without the ACL.
    if wanted.acl is not None:
        os.setxattr(path, acl.ACCESS, wanted.acl)
    elif local_acl(path) is not None:
        os.removexattr(path, acl.ACCESS)
    path.chmod(wanted.mode | inherited)
