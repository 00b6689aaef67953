"""Recursive removal of a directory, which tolerates concurrent changes by other clients."""

import errno
from collections.abc import Awaitable, Callable

import trio

from dfs.client.filesystem import FileSystem
from dfs.client.paths import OnError, resolve_parent
from dfs.client.posix.attributes import Attr
from dfs.errors import FsError, leaves
from dfs.volume.items import DIR

PARALLEL = 12  # files removed at once: their commits go out together
PAGE = 256  # names per read
BATCH = 250_000  # names in memory (40 MB), besides a page for each level of the tree

_Names = list[tuple[int, bytes]]  # (inode, name)


async def remove_tree(
    fs: FileSystem,
    path: bytes,
    on_error: OnError | None = None,
    progress: Callable[[int], None] | None = None,
) -> int:
    """Remove a path like `rm -r`, and return the number of names removed.

    Names that disappear meanwhile are ignored. If `on_error` is given, it receives each failure and
    the removal continues. Otherwise the first failure is raised. `progress` receives the number
    of names removed so far.
    """
    removal = _TreeRemoval(fs, path, on_error, progress)
    await removal.run()
    return removal.removed


class _TreeRemoval:
    """The state of one `remove_tree`. It does not recurse, because trees can be very deep."""

    def __init__(
        self,
        fs: FileSystem,
        path: bytes,
        on_error: OnError | None,
        progress: Callable[[int], None] | None,
    ) -> None:
        self._fs = fs
        self._path = path
        self._on_error = on_error
        self._progress = progress
        self._above: list[bytes] = []  # the path to the directory that is being emptied
        self._kept: set[int] = set()  # directories that cannot become empty
        self.removed = 0

    async def run(self) -> None:
        parent, name = await resolve_parent(self._fs, self._path)
        attr = await self._fs.lookup(parent, name)
        if not attr.is_dir:
            await self._remove(self._fs.unlink, parent, name)
            return
        # (directory, name, inode, the cookie at which its listing continues or None at the end)
        pending: list[tuple[int, bytes, int, int | None]] = [(parent, name, attr.ino, 0)]
        while pending:
            parent, name, ino, cookie = pending.pop()
            if cookie == 0:
                self._above.append(name)
            if cookie is not None:
                files, directories, cookie = await self._list(ino, cookie, BATCH - len(pending))
                if (files or directories) and not await self._is_named(ino, parent, name):
                    files = []
                    directories = []
                    cookie = None
                pending.append((parent, name, ino, cookie))
                pending += [(ino, child, below, 0) for below, child in reversed(directories)]
                await self._unlink(ino, files)
                continue
            self._above.pop()
            if ino in self._kept:
                self._kept.remove(ino)
                self._kept.add(parent)
            else:
                await self._remove(self._fs.rmdir, parent, name)

    async def _is_named(self, ino: int, parent: int, name: bytes) -> bool:
        """Whether a directory still has the name under which it was listed, perhaps hours ago."""
        try:
            return (await self._fs.lookup(parent, name)).ino == ino
        except FsError as e:
            self._failed(ino, b"", e)
            return False

    async def _list(self, ino: int, cookie: int, limit: int) -> tuple[_Names, _Names, int | None]:
        """List about `limit` names, and at least a page: (files, subdirectories, next cookie).

        Both lists are in inode order. In the order of the listing, each removal from a large
        directory would fetch a tree leaf of its own, and each checkpoint would rewrite them all.
        """
        files: _Names = []
        directories: _Names = []
        resume_at = None
        try:
            handle = await self._fs.opendir(ino)
            try:
                while page := await self._fs.readdir_names(handle, cookie, PAGE):
                    for name, _, child, kind in page:
                        (directories if kind == DIR else files).append((child, name))
                    cookie = page[-1][1]  # a page has all the names with this cookie
                    if len(files) + len(directories) >= limit:
                        resume_at = cookie
                        break
                    await trio.lowlevel.checkpoint()  # cached pages do not yield
            finally:
                await self._fs.releasedir(handle)
        except FsError as e:
            self._failed(ino, b"", e)
        return sorted(files), sorted(directories), resume_at

    async def _unlink(self, ino: int, files: _Names) -> None:
        """Remove files of a directory, several at once. This empties the list."""
        files.reverse()

        async def work() -> None:
            while files:
                await self._remove(self._fs.unlink, ino, files.pop()[1])
                await trio.lowlevel.checkpoint_if_cancelled()  # under a lease, unlink never waits

        try:
            async with trio.open_nursery() as nursery:
                for _ in files[:PARALLEL]:
                    nursery.start_soon(work)
        except ExceptionGroup as group:
            error = next(leaves(group))
            raise error from error.__cause__

    async def _remove(
        self, how: Callable[[int, bytes], Awaitable[Attr]], parent: int, name: bytes
    ) -> None:
        try:
            await how(parent, name)
        except FsError as e:
            self._failed(parent, name, e)
        else:
            self.removed += 1
            if self._progress is not None:
                self._progress(self.removed)

    def _failed(self, directory: int, name: bytes, error: FsError) -> None:
        if error.errno in (errno.ENOENT, errno.ESTALE):
            return
        if self._on_error is None:
            raise error
        self._kept.add(directory)
        names = [*self._above, name] if name else self._above
        self._on_error(b"/".join([self._path, *names[1:]]), error)
