"""The implementation of `dfs get`, which copies files out of a volume."""

import contextlib
import errno
import os
import stat

import trio

from dfs.cli.common.invocation import warn
from dfs.cli.common.location import VolumeLocation
from dfs.cli.common.lookup import prefix_errors, stat_location
from dfs.cli.display.output import PIECE, OutputStream, shown_path
from dfs.cli.display.problems import ErrorReporter
from dfs.cli.display.progress import ProgressMeter
from dfs.client.filesystem import FileSystem
from dfs.client.paths import resolve, walk
from dfs.client.posix.attributes import Attr
from dfs.client.transfer.local import write_at
from dfs.client.transfer.preserve import SET_ID, apply_locally
from dfs.client.transfer.staging import staged_locally
from dfs.client.transfer.tree import MAY_BE_TORN
from dfs.errors import AlreadyExists, FsError, InvalidArgument

WORKERS = 8  # files copied concurrently
REPLACED = 10  # attempts to copy a file that keeps being replaced


class GetTransfer:
    """One run of `dfs get`.  Afterwards, `files` and `size` say how much it copied."""

    def __init__(
        self,
        fs: FileSystem,
        problems: ErrorReporter,
        *,
        recursive: bool,
        force: bool,
        preserve: bool = False,
    ) -> None:
        """A file that cannot be copied is reported to `problems`, and the copy continues.

        `force` replaces existing local files, each atomically.  For `preserve`, see
        `dfs.client.transfer.preserve`.
        """
        self._fs = fs
        self._problems = problems
        self._recursive = recursive
        self._force = force
        self._preserve = preserve
        self._meter = ProgressMeter("get")
        self._directories: list[tuple[bytes, Attr, int]] = []  # with their final modes

    @property
    def files(self) -> int:
        """Files and symbolic links copied."""
        return self._meter.files

    @property
    def size(self) -> int:
        """Bytes copied."""
        return self._meter.bytes

    async def run_to_stream(self, source: VolumeLocation, outlet: OutputStream) -> None:
        """Write one file to standard output, a pipe or a device."""
        with self._meter, prefix_errors(source):
            attr = await stat_location(self._fs, source)
            if attr.is_dir:
                raise InvalidArgument(f"{source} is a directory: it cannot be written to {outlet}")
            self._meter.expect(attr.size)
            await outlet.write_file(self._fs, attr.ino, self._meter.done)
            self._meter.files += 1

    async def run(self, sources: list[VolumeLocation], target: bytes) -> None:
        """Copy the sources to or into the target; raises only errors that affect all of them."""
        with self._meter:
            into = os.path.isdir(target)
            if not into and (len(sources) > 1 or target.endswith(b"/")):
                raise InvalidArgument(f"{shown_path(target)} is not a directory")
            above = os.path.dirname(target.rstrip(b"/")) or b"."
            if not into and not os.path.isdir(above):
                raise InvalidArgument(f"{shown_path(above)} is not a directory: create it first")
            if self._force and os.path.isfile(target):
                target = os.path.realpath(target)  # write to the link's target, not the link
            try:
                await self._copy_all(sources, target, into=into)
            finally:
                self._finish_directories()

    async def _copy_all(self, sources: list[VolumeLocation], target: bytes, *, into: bool) -> None:
        send, receive = trio.open_memory_channel[tuple[Attr, VolumeLocation, bytes]](WORKERS)
        async with trio.open_nursery() as nursery:
            for _ in range(WORKERS):
                nursery.start_soon(self._work, receive.clone())
            receive.close()
            async with send:
                for source in sources:
                    to = os.path.join(target, source.name) if into and source.name else target
                    with self._problems.reporting():
                        await self._plan(source, to, send)

    def _finish_directories(self) -> None:
        """Set the modes and times that writing into the directories changed, deepest first."""
        for local, attr, mode in reversed(self._directories):
            with self._problems.reporting():
                if stat.S_IMODE(os.stat(local).st_mode) != mode:
                    os.chmod(local, mode)
                apply_locally(local, attr, preserve=self._preserve)

    async def _plan(
        self,
        source: VolumeLocation,
        to: bytes,
        send: "trio.MemorySendChannel[tuple[Attr, VolumeLocation, bytes]]",
    ) -> None:
        """Walk a source, create its directories in order, and queue its files for the workers."""
        with prefix_errors(source):
            attr = await stat_location(self._fs, source)
            if attr.is_dir and not self._recursive:
                raise InvalidArgument(f"{source} is a directory: use -r")
        if not (attr.is_dir or attr.is_file):
            raise InvalidArgument(f"{source} is a device, pipe or socket: it has no content")
        cut = len(source.path.rstrip(b"/"))
        left_out: set[bytes] = set()  # directories that could not be created

        entries = walk(self._fs, source.path, attr, self._problems.below(source))
        async with contextlib.aclosing(entries):
            async for path, entry in entries:
                local = to + path.rstrip(b"/")[cut:]
                place = source._replace(path=path)
                if os.path.dirname(local) in left_out:
                    if entry.is_dir:
                        left_out.add(local)
                elif entry.is_dir:
                    left_out.add(local)
                    with self._problems.reporting():
                        self._directories.append((local, entry, _make_directory(local, entry)))
                        left_out.remove(local)
                elif entry.is_file or entry.is_symlink:
                    self._meter.expect(entry.size if entry.is_file else 0)
                    await send.send((entry, place, local))
                else:
                    warn(f"{place} is a device or pipe, skipped")

    async def _work(
        self, receive: "trio.MemoryReceiveChannel[tuple[Attr, VolumeLocation, bytes]]"
    ) -> None:
        async with receive:
            async for attr, place, local in receive:
                with self._problems.reporting(), prefix_errors(place):
                    await self._fetch_newest(attr, place, local)
                    self._meter.files += 1
                    self._problems.note_progress()

    async def _fetch_newest(self, attr: Attr, place: VolumeLocation, local: bytes) -> None:
        """Copy a file, and start again if another file replaces it meanwhile."""
        for _ in range(REPLACED):
            try:
                await self._fetch(attr, place, local)
            except FsError as e:
                if e.errno != errno.ESTALE:
                    raise
                attr = await resolve(self._fs, place.path, follow=False)
            else:
                return
        raise FsError("it was replaced each time that it was read", errno.EAGAIN)

    async def _fetch(self, attr: Attr, place: VolumeLocation, local: bytes) -> None:
        """Write under a temporary name, so that an incomplete file never has the final name."""
        if not self._force and os.path.lexists(local):
            raise AlreadyExists(f"{shown_path(local)} exists already: -f replaces it")
        if _is_special(local):
            raise AlreadyExists(
                f"{shown_path(local)} is a device, pipe or socket, which dfs get -r does not"
                " replace"
            )
        with staged_locally(local, b".dfs-get-") as part:
            if attr.is_symlink:
                os.symlink(await self._fs.readlink(attr.ino), part)
            else:
                flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
                with open(os.open(part, flags, 0o600), "wb", buffering=0) as out:
                    await self._copy(attr.ino, place, out.fileno())
                    os.fchmod(out.fileno(), attr.mode & ~SET_ID)
            apply_locally(part, attr, preserve=self._preserve)

    async def _copy(self, ino: int, place: VolumeLocation, descriptor: int) -> None:
        handle = await self._fs.open(ino)
        at = 0
        try:
            old = await self._fs.getattr(ino)
            while data := await self._fs.read(handle, at, PIECE):
                await write_at(descriptor, at, data)
                at += len(data)
                self._meter.done(len(data))
            if (await self._fs.getattr(ino)).dataver != old.dataver:
                warn(f"{place} {MAY_BE_TORN}")
        except BaseException:
            self._meter.done(-at)
            raise
        finally:
            await self._fs.release(handle)


def _make_directory(path: bytes, attr: Attr) -> int:
    """Make a directory, or use an existing one, and make it writable; returns its final mode.

    As with `cp -r`, an existing directory keeps its mode, and a new one keeps the set-group-ID bit
    that it inherits.
    """
    try:
        os.mkdir(path, stat.S_IRWXU)
    except FileExistsError:
        if not os.path.isdir(path):
            raise
        found = os.stat(path)
        mode = stat.S_IMODE(found.st_mode)
    else:
        found = os.stat(path)
        mode = attr.mode & ~SET_ID | found.st_mode & stat.S_ISGID
    if found.st_uid == os.geteuid() and found.st_mode & stat.S_IRWXU != stat.S_IRWXU:
        os.chmod(path, stat.S_IMODE(found.st_mode) | stat.S_IRWXU)
    return mode


def _is_special(path: bytes) -> bool:
    """Whether the path is a device, pipe or socket, which a file must not replace."""
    if not os.path.lexists(path):
        return False
    mode = os.lstat(path).st_mode
    return not (stat.S_ISREG(mode) or stat.S_ISLNK(mode) or stat.S_ISDIR(mode))
