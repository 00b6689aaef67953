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
from dfs.volume import items
from dfs.volume.view import Txn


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
    names counts at the first one that lies there.
    """
    tree = SessionTree(session)
    finder = InodePaths()
    names = split(await real_path(tree, top))
    top_ino = ROOT_INO
    for name in names:
        top_ino = (await tree.lookup(top_ino, name)).ino
    top = b"".join(b"/" + name for name in names)
    found = {}
    for ino in inos:
        if ino == top_ino:
            found[ino] = top or b"/"
        elif path := await session.peek(partial(_path_below, finder, ino, top)):
            found[ino] = path
    return found


def _path_below(finder: InodePaths, ino: int, top: bytes, txn: Txn) -> bytes:
    """A path of the inode below `top`, which is empty for the root; b"" if there is none."""
    path = finder.path(ino, txn)
    if not top or path.startswith(top + b"/"):
        return path
    for key, value in txn.scan(items.group(ino, items.BACKLINK)):
        directory = finder.path(items.suffix_u64(key), txn) + b"/"
        if directory.startswith(top + b"/"):
            return directory + items.decode_backlinks(value)[0]
    return b""
