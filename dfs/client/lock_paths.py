"""The paths of locked files. A lock names only an inode."""

import errno
from collections.abc import Iterable
from functools import partial

from dfs.base.ids import ROOT_INO
from dfs.client.data.inode_paths import InodePaths
from dfs.client.paths import real_path, split
from dfs.client.posix.attributes import Attr, fs_error, get_attr, get_target
from dfs.client.posix.namespace import Namespace
from dfs.client.session.session import Session


class SessionTree:
    """A `dfs.client.paths.Tree` that needs no file system, and therefore no encryption key."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._namespace = Namespace(session.params["salt"])

    async def getattr(self, ino: int) -> Attr:
        """Attributes of an inode."""
        return await self._session.peek(lambda txn: get_attr(txn, ino))

    async def lookup(self, parent: int, name: bytes) -> Attr:
        """The inode of a name; raises ENOENT, ENOTDIR."""
        attr = await self._session.peek(lambda txn: self._namespace.lookup(txn, parent, name))
        if attr is None:
            raise fs_error(errno.ENOENT, repr(name))
        return attr

    async def readlink(self, ino: int) -> bytes:
        """The target of a symbolic link."""
        return await self._session.peek(lambda txn: get_target(txn, ino))


async def paths_below(session: Session, inos: Iterable[int], top: bytes) -> dict[int, bytes]:
    """The paths of those inodes that lie at or below the path `top`. Raises `FsError`.

    The session must just have been opened, which has made lease holders commit. A file with several
    names counts at its first one, unless `top` is another of its names.
    """
    tree, finder = SessionTree(session), InodePaths()
    names, top_ino = split(await real_path(tree, top)), ROOT_INO
    for name in names:
        top_ino = (await tree.lookup(top_ino, name)).ino
    top, found = b"".join(b"/" + name for name in names), {}
    for ino in inos:
        path = top if ino == top_ino else await session.peek(partial(finder.path, ino))
        if ino == top_ino or not top or path.startswith(top + b"/"):
            found[ino] = path
    return found
