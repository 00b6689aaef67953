"""A mount whose root is a subdirectory of the volume: `dfs mount VOLUME:/some/folder`.

The kernel calls the root of every mount inode 1, which in the volume is the volume's root. This
module swaps the two numbers at the boundary, so all other code uses the volume's numbers. No name
leads out of the directory, and `dfs.fuse.handlers.file_handles` refuses inodes outside it.

The mount follows the directory and not its path. It survives a rename. After the directory is
deleted, all requests get ESTALE, even if a new directory has the same name.
"""

import errno
from collections.abc import Awaitable, Callable
from typing import cast

from dfs.base.ids import ROOT_INO
from dfs.client.filesystem import Attr, FileSystem
from dfs.client.paths import resolve
from dfs.errors import ConfigError, FsError
from dfs.fuse.binding import EntryAttributes
from dfs.fuse.cache.invalidator import Invalidator
from dfs.fuse.handlers.operations import Operations
from dfs.fuse.transport import FuseTransport

_INODES = {  # handler -> positions of its inode arguments
    **dict.fromkeys(
        ("lookup", "mknod", "mkdir", "symlink", "create", "tmpfile", "unlink", "rmdir"), (0,)
    ),
    **dict.fromkeys(("getattr", "statx", "setattr", "access", "open", "opendir", "readlink"), (0,)),
    **dict.fromkeys(("getxattr", "listxattr", "setxattr", "removexattr"), (0,)),
    "link": (0, 1),
    "rename": (0, 2),
}


async def find_folder(fs: FileSystem, path: bytes, what: str) -> int:
    """Return the inode of a directory; otherwise raise a `ConfigError` that calls it `what`."""
    try:
        attr = await resolve(fs, path)
    except FsError as e:
        if e.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP):
            raise
        raise ConfigError(f"{what} does not exist") from None
    if not attr.is_dir:
        raise ConfigError(f"{what} is not a directory, and only directories can be mounted")
    return attr.ino


def rooted(kind: type[Operations], folder: int) -> Callable[..., Operations]:
    """Return a handler class like `kind` for a mount whose root is the inode `folder`."""
    if folder == ROOT_INO:
        return kind

    def fill(self: Operations, entry: EntryAttributes, attr: Attr) -> EntryAttributes:
        kind._fill(self, entry, attr)
        if attr.ino == folder:
            entry.st_ino = ROOT_INO
        return entry

    def translated(name: str) -> Callable[..., Awaitable[object]]:
        handler: Callable[..., Awaitable[object]] = getattr(kind, name)
        places = _INODES[name]

        def handle(self: Operations, *args: object) -> Awaitable[object]:
            inside = list(args)
            for place in places:
                if inside[place] == ROOT_INO:
                    inside[place] = folder
            return handler(self, *inside)

        return handle

    handlers = {name: translated(name) for name in _INODES}
    members = {"_fill": fill, "root_directory": folder, **handlers}
    return cast("type[Operations]", type("RootedOperations", (kind,), members))


def rooted_invalidator(transport: FuseTransport, folder: int) -> Invalidator:
    """Return an `Invalidator` that translates the inode `folder` to the kernel's root inode."""
    if folder == ROOT_INO:
        return Invalidator(
            invalidate_inode=transport.invalidate_inode,
            invalidate_entry=transport.invalidate_entry,
            can_expire=transport.can_expire,
        )

    def inode(ino: int, *, attr_only: bool = False) -> None:
        transport.invalidate_inode(ROOT_INO if ino == folder else ino, attr_only=attr_only)

    def entry(parent: int, name: bytes) -> None:
        transport.invalidate_entry(ROOT_INO if parent == folder else parent, name)

    return Invalidator(
        invalidate_inode=inode, invalidate_entry=entry, can_expire=transport.can_expire
    )
