"""`Volume`: a volume as programs use it, with paths and bytes.

Names are text as the rest of Python has it (`os.fsdecode`); paths start at the volume's root, with
or without a slash.  What is made belongs to whoever runs the program; permissions are not checked,
which is the kernel's business in a mount.  Errors are `dfs.errors.FsError` with an `errno`.

*Committed* means here that a majority of the replicas have the change on stable storage: it
survives the end of the program, however abrupt.  Every method of `Volume` commits before it
returns.  Changes made through an open `File` are committed by `flush`, `unlock` and closing it.
"""

import builtins
import contextlib
import errno
import logging
import os
from collections.abc import AsyncGenerator, AsyncIterator
from typing import BinaryIO

from dfs.buffers import byte_view
from dfs.client.chunks.client import ChunkClient
from dfs.client.data.filelocks import Claim
from dfs.client.filesystem import FileSystem
from dfs.client.paths import (
    exists,
    list_directory,
    make_directories,
    resolve,
    resolve_parent,
    walk,
)
from dfs.client.posix.attributes import Attr
from dfs.client.posix.namespace import Caller
from dfs.client.treeremoval import remove_tree
from dfs.codec import Buffer
from dfs.errors import FsError, InvalidArgument
from dfs.forkguard import ForkGuard
from dfs.volume.locks import END

log = logging.getLogger(__name__)

Path = str | bytes | os.PathLike[str] | os.PathLike[bytes]

BLOCK = 4 << 20  # bytes read or written at once
MODES = ("rb", "r+b", "wb", "w+b", "xb", "x+b", "ab", "a+b")


class File:
    """An open file with a position, as Python's own binary files; made by `Volume.open`."""

    def __init__(self, fs: FileSystem, handle: int, ino: int, *, appends: bool) -> None:
        """At the beginning."""
        self._guard = ForkGuard()
        self._filesystem = fs
        self._handle = handle
        self._ino = ino
        self._appends = appends
        self._at = 0

    @property
    def _fs(self) -> FileSystem:
        self._guard.check()
        return self._filesystem

    async def read(self, size: int = -1) -> bytes:
        """The next bytes, all that are left by default; fewer only at the end."""
        if size < 0:
            size = max(0, await self.size() - self._at)
        parts: list[Buffer] = []
        while size > 0 and (data := await self._fs.read(self._handle, self._at, min(size, BLOCK))):
            parts.append(data)
            self._at += len(data)
            size -= len(data)
        return b"".join(parts)

    async def write(self, data: Buffer) -> int:
        """Write all bytes of a buffer, which the caller may then reuse; returns their number.

        The data is committed by `flush`, or when the file is closed.
        """
        view = byte_view(data)
        for start in range(0, len(view), BLOCK):
            part = view[start : start + BLOCK]
            if self._appends:
                self._at = await self._fs.append(self._handle, part)
            else:
                await self._fs.write(self._handle, self._at, part)
            self._at += len(part)
        return len(view)

    async def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        """Go elsewhere; returns the new position."""
        start = {os.SEEK_SET: 0, os.SEEK_CUR: self._at}.get(whence)
        self._at = max(0, offset + (await self.size() if start is None else start))
        return self._at

    def tell(self) -> int:
        """The position."""
        return self._at

    async def size(self) -> int:
        """Bytes in the file, what is not committed yet included."""
        return (await self._fs.getattr(self._ino)).size

    async def truncate(self, size: int | None = None) -> int:
        """Cut or extend the file, to the position by default; returns its size."""
        size = self._at if size is None else size
        await self._fs.setattr(self._ino, size=size)
        return size

    async def flush(self) -> None:
        """Commit what was written; other clients see it when they open the file."""
        await self._fs.fsync(self._handle)

    async def sync(self) -> None:
        """The same as `flush`."""
        await self.flush()

    async def lock(
        self, start: int = 0, length: int = 0, *, shared: bool = False, wait: bool = True
    ) -> None:
        """Lock `length` bytes against all other users of the file, 0: to its end and beyond.

        These are the locks of fcntl(2), for an open file.  Not `wait`: raises EAGAIN if somebody
        has it.  Closing the file unlocks it.
        """
        claim = Claim(self._handle, start=start, end=start + length - 1 if length else END)
        await self._fs.lock(self._handle, claim, shared=shared, wait=wait)

    async def unlock(self, start: int = 0, length: int = 0) -> None:
        """Commit what was written, and unlock; see `lock`."""
        end = start + length - 1 if length else END
        await self._fs.unlock(self._handle, Claim(self._handle, start=start, end=end))
        await self._fs.session.sync()

    @contextlib.asynccontextmanager
    async def locked(self, *, shared: bool = False) -> AsyncIterator[None]:
        """All of the file is locked for the length of the block."""
        await self.lock(shared=shared)
        try:
            yield
        finally:
            await self.unlock()


class Volume:
    """See the module's docstring; made by `open_volume`.

    `fs` is the file system below, by inodes; `chunks` what it keeps its data with.
    """

    def __init__(self, fs: FileSystem, chunks: ChunkClient) -> None:
        """Of a running file system."""
        self._guard = ForkGuard()
        self._filesystem = fs
        self.chunks = chunks
        self._caller = Caller(os.geteuid(), os.getegid())
        self._losses = 0  # sessions that ended with changes that had not reached the replicas
        fs.session.on_fenced(self._count_loss)

    @property
    def fs(self) -> FileSystem:
        """The file system below; raises `ConfigError` in a forked child."""
        self._guard.check()
        return self._filesystem

    def _count_loss(self, _held: bool, inodes: set[int]) -> None:
        self._losses += bool(inodes)

    @contextlib.asynccontextmanager
    async def _committed(self) -> AsyncIterator[None]:
        """Commit the changes made in the block; under the delegation they are only local so far."""
        losses = self._losses
        yield
        await self.fs.session.sync()
        if self._losses != losses:
            raise FsError("the session was lost: check whether the change took effect", errno.EIO)

    @contextlib.asynccontextmanager
    async def open(self, path: Path, mode: str = "rb") -> AsyncIterator[File]:
        """A file for the length of the block; its end commits what was written.

        Modes are those of Python's `open`, always binary.
        """
        kind = "".join(sorted(mode.replace("b", "")))
        if mode not in MODES and f"{mode}b" not in MODES:
            raise InvalidArgument(f"no mode {mode!r}; there are {', '.join(MODES)}")
        readable = "r" in kind or "+" in kind
        if "r" in kind:
            attr = await resolve(self.fs, os.fsencode(path))
            handle = await self.fs.open(attr.ino, writable="+" in kind)
        else:
            parent, name = await resolve_parent(self.fs, os.fsencode(path))
            attr, handle = await self.fs.create(
                *(parent, name, 0o644, self._caller),
                exclusive="x" in kind,
                truncate="w" in kind,
                readable=readable,
            )
        file = File(self.fs, handle, attr.ino, appends="a" in kind)
        writable = kind != "r"
        try:
            try:
                yield file
                await (file.flush() if writable else self.fs.flush(handle))
            finally:
                await self.fs.release(handle)
        except (Exception, KeyboardInterrupt, SystemExit):
            if writable:
                await self._sync_after_error(path)
            raise

    async def _sync_after_error(self, path: Path) -> None:
        """Commit what a block wrote before it raised, without hiding the block's own error."""
        try:
            await self.fs.session.sync()
        except FsError as e:
            log.warning("data written to %s is not committed yet: %s", os.fsdecode(path), e)

    async def read_bytes(self, path: Path) -> bytes:
        """Content of a file."""
        async with self.open(path) as file:
            return await file.read()

    async def write_bytes(self, path: Path, data: Buffer) -> None:
        """Make a file hold exactly this; committed on return."""
        async with self.open(path, "wb") as file:
            await file.write(data)

    async def read_text(self, path: Path) -> str:
        """Content of a file in UTF-8."""
        return (await self.read_bytes(path)).decode()

    async def write_text(self, path: Path, text: str) -> None:
        """Make a file hold exactly this text, in UTF-8."""
        await self.write_bytes(path, text.encode())

    async def copy_in(self, source: BinaryIO, path: Path) -> int:
        """Write all that can be read from an open binary file; returns how many bytes."""
        total = 0
        async with self.open(path, "wb") as file:
            while data := source.read(BLOCK):
                total += await file.write(data)
        return total

    async def copy_out(self, path: Path, sink: BinaryIO) -> int:
        """Write the content of a file to an open binary one; returns how many bytes."""
        total = 0
        async with self.open(path) as file:
            while data := await file.read(BLOCK):
                sink.write(data)
                total += len(data)
        return total

    async def stat(self, path: Path, *, follow: bool = True) -> Attr:
        """Attributes: `size`, `mode`, `mtime` in nanoseconds ...; `follow`: a link at the end."""
        return await resolve(self.fs, os.fsencode(path), follow=follow)

    async def exists(self, path: Path) -> bool:
        """Whether there is something of that name, a link that leads nowhere included."""
        return await exists(self.fs, os.fsencode(path))

    async def list(self, path: Path = "/") -> builtins.list[str]:
        """Names in a directory, sorted."""
        directory = await resolve(self.fs, os.fsencode(path))
        return sorted(
            [os.fsdecode(name) async for name, _ in list_directory(self.fs, directory.ino)]
        )

    async def walk(self, path: Path = "/") -> AsyncGenerator[tuple[str, Attr], None]:
        """(path, attributes) of everything at and below, a directory before what is in it."""
        place = os.fsencode(path)
        attr = await resolve(self.fs, place, follow=False)
        async with contextlib.aclosing(walk(self.fs, place, attr)) as found:
            async for below, entry in found:
                yield os.fsdecode(below), entry

    async def mkdir(self, path: Path, *, parents: bool = False) -> None:
        """Make a directory; with `parents` those above as well, and it may be there already."""
        async with self._committed():
            if parents:
                await make_directories(self.fs, os.fsencode(path), caller=self._caller)
            else:
                parent, name = await resolve_parent(self.fs, os.fsencode(path))
                await self.fs.mkdir(parent, name, 0o755, self._caller)

    async def rename(self, old: Path, new: Path) -> None:
        """Give something another name, in one step; a file that has it is replaced."""
        source = await resolve_parent(self.fs, os.fsencode(old))
        target = await resolve_parent(self.fs, os.fsencode(new))
        async with self._committed():
            await self.fs.rename(*source, *target)

    async def remove(self, path: Path, *, recursive: bool = False) -> None:
        """Remove a file or an empty directory; `recursive`: with all that is in it."""
        place = os.fsencode(path)
        async with self._committed():
            if recursive:
                await remove_tree(self.fs, place)
                return
            parent, name = await resolve_parent(self.fs, place)
            try:
                await self.fs.unlink(parent, name)
            except FsError as e:
                if e.errno != errno.EISDIR:
                    raise
                await self.fs.rmdir(parent, name)

    async def symlink(self, path: Path, target: Path) -> None:
        """Make a symbolic link that leads to `target`."""
        parent, name = await resolve_parent(self.fs, os.fsencode(path))
        async with self._committed():
            await self.fs.symlink(parent, name, os.fsencode(target), self._caller)

    async def readlink(self, path: Path) -> str:
        """Where a symbolic link leads to."""
        attr = await resolve(self.fs, os.fsencode(path), follow=False)
        return os.fsdecode(await self.fs.readlink(attr.ino))
