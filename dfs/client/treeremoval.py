"""Recursive removal of a directory, which tolerates concurrent changes by other clients."""

import errno
from collections.abc import Awaitable, Callable

import trio

from dfs.client.filesystem import FileSystem
from dfs.client.paths import OnError, list_directory, resolve_parent
from dfs.client.posix.attributes import Attr
from dfs.errors import FsError

PARALLEL = 12  # files removed at once: their commits go out together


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
        # (directory, name, inode, whether its subdirectories are above it on the stack)
        pending = [(parent, name, attr.ino, False)]
        while pending:
            parent, name, ino, emptied = pending.pop()
            if not emptied:
                pending.append((parent, name, ino, True))
                self._above.append(name)
                pending += [(ino, child, below, False) for child, below in await self._empty(ino)]
                continue
            self._above.pop()
            if ino in self._kept:
                self._kept.add(parent)
            else:
                await self._remove(self._fs.rmdir, parent, name)

    async def _empty(self, ino: int) -> list[tuple[bytes, int]]:
        """Remove the files of a directory, several at once; returns its subdirectories."""
        files: list[bytes] = []
        directories: list[tuple[bytes, int]] = []
        try:
            async for name, attr in list_directory(self._fs, ino):
                if attr.is_dir:
                    directories.append((name, attr.ino))
                else:
                    files.append(name)
        except FsError as e:
            self._failed(ino, b"", e)
        left = iter(files)

        async def work() -> None:
            for name in left:
                await self._remove(self._fs.unlink, ino, name)

        async with trio.open_nursery() as nursery:
            for _ in files[:PARALLEL]:
                nursery.start_soon(work)
        return directories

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
