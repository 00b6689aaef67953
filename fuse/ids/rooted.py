"""A mount whose root is a folder of its volume: `dfs mount VOLUME:/some/folder`.

To the kernel the root of a mount has the inode number 1, which in the volume is the volume's own.
So here, at the border, the folder's number becomes 1 and 1 the folder's; everything behind it has
the volume's numbers.  What is outside of the folder has no name that leads there, and so no number
that the kernel could ask for.

It is the folder that is mounted, not its path: renamed it stays mounted, and once it is deleted
everything answers ESTALE, even when there is another one of that name.
"""

import errno
from collections.abc import Callable, Coroutine
from typing import Any, cast

from dfs.base.ids import ROOT_INO
from dfs.client.filesystem import Attr, FileSystem
from dfs.client.paths import resolve
from dfs.errors import ConfigError, FsError
from dfs.fuse.binding import EntryAttributes
from dfs.fuse.cache.invalidator import Invalidator
from dfs.fuse.handlers.operations import Operations
from dfs.fuse.transport import FuseTransport

_INODES = {  # requests that name inodes, and where
    **dict.fromkeys(
        ("lookup", "mknod", "mkdir", "symlink", "create", "tmpfile", "unlink", "rmdir"), (0,)
    ),
    **dict.fromkeys(("getattr", "statx", "setattr", "access", "open", "opendir", "readlink"), (0,)),
    **dict.fromkeys(("getxattr", "listxattr", "setxattr", "removexattr"), (0,)),
    "link": (0, 1),
    "rename": (0, 2),
}


async def find_folder(fs: FileSystem, path: bytes, what: str) -> int:
    """The inode of a folder; raises `ConfigError`, which calls it `what`, if it is none."""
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
    """Handlers that do the same for a mount with this root."""
    if folder == ROOT_INO:
        return kind

    def fill(self: Operations, entry: EntryAttributes, attr: Attr) -> EntryAttributes:
        kind._fill(self, entry, attr)
        if attr.ino == folder:
            entry.st_ino = ROOT_INO
        return entry

    def translated(name: str) -> Callable[..., Coroutine[Any, Any, Any]]:
        handler, places = getattr(kind, name), _INODES[name]

        def handle(self: Operations, *args: Any) -> Coroutine[Any, Any, Any]:
            inside = list(args)
            for place in places:
                if inside[place] == ROOT_INO:
                    inside[place] = folder
            return cast("Coroutine[Any, Any, Any]", handler(self, *inside))

        return handle

    members = {"_fill": fill, **{name: translated(name) for name in _INODES}}
    return cast("type[Operations]", type("RootedOperations", (kind,), members))


def rooted_invalidator(transport: FuseTransport, folder: int) -> Invalidator:
    """It tells the kernel of changes of the root by the number that it knows."""
    if folder == ROOT_INO:
        return Invalidator(
            invalidate_inode=transport.invalidate_inode, invalidate_entry=transport.invalidate_entry
        )

    def inode(ino: int, *, attr_only: bool = False) -> None:
        transport.invalidate_inode(ROOT_INO if ino == folder else ino, attr_only=attr_only)

    def entry(parent: int, name: bytes) -> None:
        transport.invalidate_entry(ROOT_INO if parent == folder else parent, name)

    return Invalidator(invalidate_inode=inode, invalidate_entry=entry)
