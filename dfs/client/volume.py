"""`Volume` and `File`: access to the files of a volume by path.

A path is `str`, `bytes` or a path object. It starts at the root of the volume, with or without a
leading slash. Names are returned as `os.fsdecode` decodes them. New files belong to the user who
runs the program, and get their mode from the umask or a default ACL. The library does not check
permission bits. File system errors are raised as `FsError`, which has an `errno`. Each is also an
instance of the `OSError` subclass for that number, such as `FileNotFoundError`.

A change is *committed* when a majority of the replicas have it on stable storage. Every method of
`Volume` commits before it returns. Changes made through a `File` are committed by `flush`, by
`unlock` and when the file is closed.
"""

import builtins
import contextlib
import errno
import io
import logging
import operator
import os
import posixpath
from collections.abc import AsyncGenerator, AsyncIterator
from typing import BinaryIO, NamedTuple

import trio

from dfs.base.buffers import byte_view
from dfs.base.codec import Buffer
from dfs.client.chunks.client import ChunkClient
from dfs.client.data.filelocks import LockSpec
from dfs.client.filesystem import FileSystem
from dfs.client.history.restore import LiveCopy, RestoreProgress
from dfs.client.history.restored_permissions import RestoreRule, like_replaced
from dfs.client.oserrors import as_os_error, os_errors
from dfs.client.paths import (
    MAX_LINKS,
    exists,
    list_directory,
    make_directories,
    resolve,
    resolve_parent,
    walk,
)
from dfs.client.posix.attributes import Attr, fs_error
from dfs.client.posix.namespace import Caller
from dfs.client.session.view.fixed import FixedSession
from dfs.client.treeremoval import remove_tree
from dfs.client.watch.events import WatchEvent
from dfs.client.watch.stream import watch_path
from dfs.errors import AlreadyExists, FsError, InvalidArgument
from dfs.system.forkguard import ForkGuard
from dfs.system.umask import current_umask
from dfs.volume.grants.locks import END

log = logging.getLogger(__name__)

Path = str | bytes | os.PathLike[str] | os.PathLike[bytes]

BLOCK = 4 << 20  # bytes read or written at once
MODES = ("rb", "r+b", "wb", "w+b", "xb", "x+b", "ab", "a+b")
MAX_ID = (1 << 32) - 2  # of a user or a group
MAX_POSITION = (1 << 63) - 1


class ClosedFile(FsError, ValueError):
    """The file is closed. `io` raises `ValueError` for this, and the kernel returns EBADF."""


class WrongFileMode(FsError, io.UnsupportedOperation):  # type: ignore[misc]  # both have `errno`
    """The mode of the file does not allow the operation."""

    __new__ = io.UnsupportedOperation.__new__  # type: ignore[assignment]  # as in `oserrors`


def binary_mode(mode: str) -> str:
    """Return the member of `MODES` that a mode such as "rb+" or "w" stands for."""
    for known in MODES:
        if sorted(known) in (sorted(mode), sorted(f"{mode}b")):
            return known
    raise InvalidArgument(f"unknown mode {mode!r}; the modes are {', '.join(MODES)}")


class DirEntry(NamedTuple):
    """An entry of a directory. For a symbolic link, `attr` describes the link itself."""

    name: str
    path: str
    attr: Attr


class File:
    """An open binary file with a position. `Volume.open` creates it."""

    def __init__(
        self,
        fs: FileSystem,
        handle: int,
        ino: int,
        *,
        appends: bool,
        writable: bool = True,
        path: Path | None = None,
        readable: bool = True,
    ) -> None:
        self._guard = ForkGuard()
        self._filesystem = fs
        self._handle = handle
        self._ino = ino
        self._appends = appends
        self._writable = writable
        self._readable = readable
        self._path = path
        self._closed = False
        self._at = 0

    @property
    def _fs(self) -> FileSystem:
        self._guard.check()
        return self._filesystem

    def _check(self, use: str = "", *, allowed: bool = True) -> None:
        """Raise EBADF unless the file is open and its mode has `allowed` this use."""
        if self._closed:
            raise as_os_error(ClosedFile("I/O operation on closed file", errno.EBADF), self._path)
        if not allowed:
            error = WrongFileMode(f"the file is not open for {use}", errno.EBADF)
            raise as_os_error(error, self._path)

    def _position(self, number: int) -> int:
        if not 0 <= (number := operator.index(number)) <= MAX_POSITION:
            raise as_os_error(fs_error(errno.EINVAL, f"position {number}"), self._path)
        return number

    async def read(self, size: int | None = -1) -> bytes:
        """Read `size` bytes, or the rest of the file. The result is shorter only at end of file."""
        size = -1 if size is None else operator.index(size)
        self._check("reading", allowed=self._readable)
        with os_errors(self._path):
            if size < 0:
                size = max(0, await self.size() - self._at)
            parts: list[Buffer] = []
            while size > 0 and (
                data := await self._fs.read(self._handle, self._at, min(size, BLOCK))
            ):
                parts.append(data)
                self._at += len(data)
                size -= len(data)
            return b"".join(parts)

    async def write(self, data: Buffer) -> int:
        """Write the whole buffer and return the number of bytes.

        The caller may reuse the buffer afterwards. The data is committed by `flush` or when the
        file is closed.
        """
        with os_errors(self._path):
            view = byte_view(data)
            self._check("writing", allowed=self._writable)
            for start in range(0, len(view), BLOCK):
                part = view[start : start + BLOCK]
                if self._appends:
                    self._at = await self._fs.append(self._handle, part)
                else:
                    await self._fs.write(self._handle, self._at, part)
                self._at += len(part)
            return len(view)

    async def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        """Set the position and return it. A position before the start raises EINVAL."""
        self._check()
        if whence not in (os.SEEK_SET, os.SEEK_CUR, os.SEEK_END):
            raise ValueError(f"whence must be 0, 1 or 2, not {whence}")
        start = {os.SEEK_SET: 0, os.SEEK_CUR: self._at}.get(whence)
        self.seek_nowait(offset + (await self.size() if start is None else start))
        return self._at

    def tell(self) -> int:
        """Return the current position."""
        return self._at

    def seek_nowait(self, position: int) -> None:
        """Set the position, counted from the start of the file."""
        self._at = self._position(position)

    async def stat(self) -> Attr:
        """Return the attributes, including the effects of writes that are not committed yet."""
        with os_errors(self._path):
            return await self._fs.getattr(self._ino)

    async def size(self) -> int:
        """Return the size in bytes, including writes that are not committed yet."""
        return (await self.stat()).size

    async def truncate(self, size: int | None = None) -> int:
        """Shrink or extend the file to `size` (default: the position) and return the new size."""
        with os_errors(self._path):
            self._check("writing", allowed=self._writable)
            size = self._at if size is None else self._position(size)
            await self._fs.setattr(self._ino, size=size)
            return size

    async def flush(self) -> None:
        """Commit the writes. Other clients see them when they next open the file."""
        with os_errors(self._path):
            self._check()
            await self._fs.fsync(self._handle)

    async def sync(self) -> None:
        """Commit the writes, like `flush`."""
        await self.flush()

    async def lock(
        self, start: int = 0, length: int = 0, *, shared: bool = False, wait: bool = True
    ) -> None:
        """Take an fcntl(2) lock on `length` bytes from `start`. It applies to all clients.

        A length of 0 locks everything from `start` on. With `wait=False`, a conflicting lock raises
        `FsError` with EAGAIN. Closing the file releases its locks.
        """
        with os_errors(self._path):
            spec = LockSpec(self._handle, start=start, end=start + length - 1 if length else END)
            await self._fs.lock(self._handle, spec, shared=shared, wait=wait)

    async def unlock(self, start: int = 0, length: int = 0) -> None:
        """Commit the writes and release the lock on a byte range."""
        with os_errors(self._path):
            end = start + length - 1 if length else END
            await self._fs.unlock(self._handle, LockSpec(self._handle, start=start, end=end))
            await self._fs.session.sync()

    @contextlib.asynccontextmanager
    async def locked(self, *, shared: bool = False) -> AsyncIterator[None]:
        """Hold a lock on the whole file for the duration of a `with` block."""
        await self.lock(shared=shared)
        try:
            yield
        finally:
            await self.unlock()

    async def close(self) -> None:
        """Commit the writes and release the locks. The file is closed even if the commit fails."""
        with os_errors(self._path):
            if self._closed:
                return
            try:
                await (self.flush() if self._writable else self._fs.flush(self._handle))
            except BaseException as e:
                await self.close_after(e)
                raise
            self._closed = True
            await self._fs.release(self._handle)

    async def close_after(self, error: BaseException) -> None:
        """Close the file while `error` propagates. A failed commit is logged, not raised."""
        if self._closed:
            return
        self._closed = True
        await self._fs.release(self._handle)
        if self._writable and isinstance(error, Exception | KeyboardInterrupt | SystemExit):
            try:
                await self._fs.session.sync()
            except FsError as e:
                name = os.fsdecode(self._path or "a file")
                log.warning("data written to %s is not committed yet: %s", name, e)


class Volume:
    """An open volume. `open_volume` creates it.

    The attribute `chunks` is the `ChunkClient` that stores the file data.
    """

    def __init__(self, fs: FileSystem, chunks: ChunkClient) -> None:
        self._guard = ForkGuard()
        self._filesystem = fs
        self.chunks = chunks
        self._caller = Caller(os.geteuid(), os.getegid())

    @property
    def fs(self) -> FileSystem:
        """The underlying `FileSystem`, which works with inodes and file handles."""
        self._guard.check()
        return self._filesystem

    @contextlib.asynccontextmanager
    async def _committed(self) -> AsyncIterator[None]:
        """Commit the changes made in the block; under the write lease they are only local."""
        report = self.fs.files.errors.report
        losses = report.count
        yield
        await self.fs.session.sync()
        if report.count != losses:
            raise FsError("the session was lost: check whether the change took effect", errno.EIO)

    @contextlib.asynccontextmanager
    async def open(self, path: Path, mode: str = "rb") -> AsyncIterator[File]:
        """Open a file for the duration of a `with` block. Leaving the block commits the writes.

        `mode` is a mode of Python's `open`. The file is always binary.
        """
        file = await self.open_file(path, mode)
        try:
            yield file
        except BaseException as e:
            await file.close_after(e)
            raise
        await file.close()

    async def open_file(self, path: Path, mode: str = "rb") -> File:
        """Like `open`, for a file that outlives a block. The caller must call `File.close`."""
        with os_errors(path):
            kind = binary_mode(mode).removesuffix("b")
            readable = "r" in kind or "+" in kind
            if "r" in kind:
                attr = await resolve(self.fs, os.fsencode(path))
                handle = await self.fs.open(attr.ino, writable="+" in kind)
            else:
                create = self._create_exclusively if "x" in kind else self._create
                attr, handle = await create(os.fsencode(path), kind)
            file = File(
                self.fs,
                handle,
                attr.ino,
                appends="a" in kind,
                writable=kind != "r",
                path=path,
                readable=readable,
            )
            if kind == "a":  # COMPAT(0.3): "a+" starts to read at the beginning, as documented.
                file.seek_nowait(attr.size)
            return file

    async def _create_exclusively(self, path: bytes, kind: str) -> tuple[Attr, int]:
        """`_create`, and wait until no other client can create the same file."""
        names = self.fs.session.exclusive_names
        await names.prepare()
        attr, handle = await self._create(path, kind)
        try:
            await names.confirm()
        except BaseException:
            with trio.CancelScope(shield=True):
                await self.fs.release(handle)
            raise
        return attr, handle

    async def _create(self, path: bytes, kind: str) -> tuple[Attr, int]:
        """Open or create a file, also at the end of a symbolic link that may be dangling."""
        for _ in range(MAX_LINKS + 1):
            parent, name = await resolve_parent(self.fs, path)
            try:
                return await self.fs.create(
                    parent,
                    name,
                    0o666,
                    self._caller,
                    exclusive="x" in kind,
                    truncate="w" in kind,
                    readable="+" in kind,
                    umask=current_umask(),
                )
            except FsError as e:
                if e.errno != errno.ELOOP:
                    raise
            if (link := await self.fs.find(parent, name)) is not None and link.is_symlink:
                directory = posixpath.dirname(path.rstrip(b"/"))
                path = posixpath.join(directory, await self.fs.readlink(link.ino))
        raise fs_error(errno.ELOOP, repr(path))

    async def read_bytes(self, path: Path) -> bytes:
        """Return the content of a file."""
        async with self.open(path) as file:
            return await file.read()

    async def write_bytes(self, path: Path, data: Buffer) -> None:
        """Create a file with this content, or overwrite an existing one."""
        view = byte_view(data)  # A wrong type must fail before the file is emptied.
        async with self.open(path, "wb") as file:
            await file.write(view)

    async def read_text(self, path: Path) -> str:
        """Return the content of a file, decoded as UTF-8."""
        return (await self.read_bytes(path)).decode()

    async def write_text(self, path: Path, text: str) -> None:
        """Create or overwrite a file with this text, encoded as UTF-8."""
        await self.write_bytes(path, text.encode())

    async def copy_in(self, source: BinaryIO, path: Path) -> int:
        """Copy an open binary file into the volume and return the number of bytes."""
        total = 0
        async with self.open(path, "wb") as file:
            while data := source.read(BLOCK):
                total += await file.write(data)
        return total

    async def copy_out(self, path: Path, sink: BinaryIO) -> int:
        """Copy a file of the volume to an open binary file and return the number of bytes."""
        total = 0
        async with self.open(path) as file:
            while data := await file.read(BLOCK):
                sink.write(data)
                total += len(data)
        return total

    async def stat(self, path: Path, *, follow: bool = True) -> Attr:
        """Return the attributes of a file. `follow=False` describes a symbolic link itself."""
        with os_errors(path):
            return await resolve(self.fs, os.fsencode(path), follow=follow)

    async def exists(self, path: Path) -> bool:
        """Return whether the path exists. A dangling symbolic link counts as existing."""
        with os_errors(path):
            return await exists(self.fs, os.fsencode(path))

    async def list(self, path: Path = "/") -> builtins.list[str]:
        """Return the sorted names in a directory."""
        with os_errors(path):
            directory = await resolve(self.fs, os.fsencode(path))
            return sorted(
                [os.fsdecode(name) async for name, _ in list_directory(self.fs, directory.ino)]
            )

    async def scandir(self, path: Path = "/") -> AsyncGenerator[DirEntry]:
        """Yield the entries of a directory with their attributes, in no particular order.

        The listing has everything that was committed before it began, and is read page by page.
        """
        with os_errors(path):
            directory = await self._resolve(path)
            prefix = os.fsdecode(path)
            async with contextlib.aclosing(list_directory(self.fs, directory.ino)) as entries:
                async for encoded, attr in entries:
                    name = os.fsdecode(encoded)
                    yield DirEntry(name, posixpath.join(prefix, name), attr)

    async def walk(self, path: Path = "/") -> AsyncGenerator[tuple[str, Attr]]:
        """Yield (path, attributes) for `path` and everything below it, parents first."""
        with os_errors(path):
            place = os.fsencode(path)
            attr = await resolve(self.fs, place, follow=False)
            async with contextlib.aclosing(walk(self.fs, place, attr)) as found:
                async for below, entry in found:
                    yield os.fsdecode(below), entry

    async def watch(
        self,
        path: Path = "/",
        *,
        since: str | None = None,
        settle: float = 0.0,
        list_files: bool = False,
    ) -> AsyncGenerator[WatchEvent]:
        """Yield the changes at and below `path` as they are committed, without end.

        The watch begins with the first iteration, and reports all changes after the event "ready".
        `since` is the cursor of an earlier event of the same path. `settle` holds back the events
        of a file until it has not changed for so many seconds. `list_files` reports all existing
        paths as created, at the start and after each "rescan". A running watch waits out outages.
        """
        session = self.fs.session
        if isinstance(session, FixedSession):
            raise InvalidArgument("a restore point never changes: open the volume without `at`")
        events = watch_path(
            session.cluster,
            session.volume,
            os.fsencode(path),
            since=since,
            settle=settle,
            list_files=list_files,
            deadline=session.deadline,
        )
        with os_errors(path):
            async with contextlib.aclosing(events):
                async for event in events:
                    yield event

    async def mkdir(self, path: Path, *, parents: bool = False) -> None:
        """Create a directory. `parents=True` works like `mkdir -p`."""
        with os_errors(path):
            await self.fs.session.exclusive_names.prepare()
            async with self._committed():
                if parents:
                    await make_directories(self.fs, os.fsencode(path), caller=self._caller)
                else:
                    parent, name = await resolve_parent(self.fs, os.fsencode(path))
                    await self.fs.mkdir(parent, name, 0o777, self._caller, umask=current_umask())

    async def rename(self, old: Path, new: Path) -> None:
        """Rename a file or directory atomically. An existing file at `new` is replaced."""
        with os_errors(old, new):
            source = await resolve_parent(self.fs, os.fsencode(old))
            target = await resolve_parent(self.fs, os.fsencode(new))
            async with self._committed():
                await self.fs.rename(*source, *target)

    async def remove(self, path: Path, *, recursive: bool = False) -> None:
        """Remove a file or an empty directory. `recursive=True` removes a whole tree."""
        with os_errors(path):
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
        """Create a symbolic link at `path` that points to `target`."""
        with os_errors(path):
            parent, name = await resolve_parent(self.fs, os.fsencode(path))
            await self.fs.session.exclusive_names.prepare()
            async with self._committed():
                await self.fs.symlink(parent, name, os.fsencode(target), self._caller)

    async def readlink(self, path: Path) -> str:
        """Return the target of a symbolic link."""
        with os_errors(path):
            attr = await resolve(self.fs, os.fsencode(path), follow=False)
            return os.fsdecode(await self.fs.readlink(attr.ino))

    async def link(self, path: Path, target: Path) -> None:
        """Create a hard link at `path` to the existing file `target`."""
        with os_errors(path, target):
            attr = await self._resolve(target, follow=False)
            parent, name = await resolve_parent(self.fs, os.fsencode(path))
            await self.fs.session.exclusive_names.prepare()
            async with self._committed():
                await self.fs.link(attr.ino, parent, name)

    async def copy(
        self,
        source: Path,
        target: Path,
        *,
        replace: bool = False,
        follow: bool = True,
        preserve: bool = False,
    ) -> None:
        """Copy a file or a directory tree to the path `target`, without transferring its data.

        The copy appears atomically. Like `cp -a`, it keeps owners, modes, times, extended
        attributes, holes, and the links inside a tree. `replace=True` replaces an existing file,
        but not a directory. That file's owner, mode and ACL stay, unless `preserve` is set.
        `follow=False` copies a symbolic link at `source` itself. A file that changes at the moment
        when it is copied raises `FsError` with EBUSY.
        """
        rule = None if preserve else like_replaced
        await self._copy(source, target, rule, replace=replace, follow=follow)

    async def _copy(
        self, source: Path, target: Path, rule: RestoreRule | None, *, replace: bool, follow: bool
    ) -> None:
        with os_errors(source, target):
            fs = self.fs
            place = os.fsencode(target)
            attr = await self._resolve(source, follow=follow)
            there = await fs.find(*await resolve_parent(fs, place))
            if replace and there is not None and (there.is_dir or attr.is_dir):
                raise fs_error(errno.EISDIR if there.is_dir else errno.ENOTDIR, repr(place))
            job = LiveCopy(fs, fs, self.chunks, RestoreProgress(), unreadable=_fail_copy, rule=rule)
            try:
                async with self._committed():
                    await job.run(attr, place, force=replace)
            except AlreadyExists:
                raise fs_error(errno.EEXIST, repr(place)) from None

    async def chmod(self, path: Path, mode: int) -> None:
        """Set the permission bits."""
        await self._set_attributes(path, follow=True, mode=mode)

    async def chown(self, path: Path, uid: int = -1, gid: int = -1, *, follow: bool = True) -> None:
        """Set the owner and the group. -1 leaves an ID unchanged."""
        with os_errors(path):
            ids = {name: value for name, value in (("uid", uid), ("gid", gid)) if value != -1}
            for name, value in ids.items():
                if not 0 <= value <= MAX_ID:
                    raise FsError(f"{name} {value} is not between 0 and {MAX_ID}", errno.EINVAL)
            await self._set_attributes(path, follow=follow, **ids)

    async def utime(
        self, path: Path, *, atime: int | None = None, mtime: int | None = None, follow: bool = True
    ) -> None:
        """Set the given times, in nanoseconds since 1970. Without any, set both to now."""
        if atime is None and mtime is None:
            atime = mtime = self.fs.session.cluster.clock.time_ns()
        await self._set_attributes(path, follow=follow, atime=atime, mtime=mtime)

    async def _set_attributes(self, path: Path, *, follow: bool, **fields: int | None) -> None:
        # A float would be stored as it is, and mounts could not report it.
        integers = {name: operator.index(v) for name, v in fields.items() if v is not None}
        with os_errors(path):
            attr = await self._resolve(path, follow=follow)
            async with self._committed():
                await self.fs.setattr(attr.ino, **integers)

    async def getxattr(self, path: Path, name: str | bytes, *, follow: bool = True) -> bytes:
        """Return an extended attribute. A missing one raises `FsError` with ENODATA."""
        with os_errors(path):
            attr = await self._resolve(path, follow=follow)
            return await self.fs.getxattr(attr.ino, os.fsencode(name))

    async def listxattr(self, path: Path, *, follow: bool = True) -> builtins.list[str]:
        """Return the sorted names of the extended attributes."""
        with os_errors(path):
            attr = await self._resolve(path, follow=follow)
            return [os.fsdecode(name) for name in await self.fs.listxattr(attr.ino)]

    async def setxattr(
        self, path: Path, name: str | bytes, value: bytes, flags: int = 0, *, follow: bool = True
    ) -> None:
        """Set an extended attribute, such as `user.origin`. `flags` are those of `os.setxattr`."""
        with os_errors(path):
            if b"\0" in (key := os.fsencode(name)):
                raise fs_error(errno.EINVAL, f"extended attribute {key!r}")
            attr = await self._resolve(path, follow=follow)
            async with self._committed():
                await self.fs.setxattr(attr.ino, key, value, flags)

    async def removexattr(self, path: Path, name: str | bytes, *, follow: bool = True) -> None:
        """Remove an extended attribute. A missing one raises `FsError` with ENODATA."""
        with os_errors(path):
            attr = await self._resolve(path, follow=follow)
            async with self._committed():
                await self.fs.removexattr(attr.ino, os.fsencode(name))

    async def _resolve(self, path: Path, *, follow: bool = True) -> Attr:
        return await resolve(self.fs, os.fsencode(path), follow=follow)


def _fail_copy(path: bytes, error: FsError) -> None:
    raise FsError(f"{path[1:]!r} cannot be copied: {error.__cause__}", error.errno) from error
