"""The local file system as a `FileTree`."""

import contextlib
import errno
import logging
import os
import stat
import tempfile
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from itertools import groupby

import trio

from dfs.base.codec import Buffer
from dfs.client.posix import acl
from dfs.client.posix.attributes import fs_error
from dfs.client.posix.namespace import Caller
from dfs.client.transfer import in_place
from dfs.client.transfer.download.partial_files import (
    PartialFile,
    make_durable,
    partial_file,
    remove_leftovers,
)
from dfs.client.transfer.preserve import keeps_xattr
from dfs.client.transfer.staging import staged_locally
from dfs.client.transfer.tree import (
    TEMPORARY,
    FileDraft,
    FileTree,
    TreeEntry,
    TreeListing,
    TreeSlot,
    Xattrs,
    target_exists,
)
from dfs.errors import FsError
from dfs.system.scratch import Scratch, ScratchSet, ScratchSorter
from dfs.system.vfs.mountinfo import KIND, mounts

log = logging.getLogger(__name__)

SMALL = 256 << 10  # bytes up to which a read or write is cheaper than a thread
_Sync = Callable[[int], Awaitable[None]]  # see `make_durable`


class LocalTree:
    """See `FileTree` for the methods."""

    def __init__(
        self, top: bytes, temporary: bytes = TEMPORARY, *, operands: Iterable[bytes] = ()
    ) -> None:
        """Read-only directories at and below `top` are made writable while they are changed.

        `temporary` is the prefix of incomplete files. Messages spell the `operands` as given.
        """
        self._temporary = temporary
        self._spellings = {real_path(path): path.rstrip(b"/") for path in operands}
        self._tops = [os.path.join(real_path(top), b"")]
        self._new_links = ScratchSet[bytes](Scratch())  # the symbolic links made here
        self._swept = b""  # the last directory of `make_room`
        mounted = mounts()
        self._mount_points = {os.fsencode(mount.point) for mount in mounted}
        self._mounts = {  # the names of volumes by device number
            os.makedev(*map(int, mount.device.split(":"))): _volume_name(mount.source)
            for mount in mounted
            if mount.kind == KIND
        }
        self._writers: Counter[bytes] = Counter()  # by read-only directory

    def describe(self, path: bytes) -> str:
        top = path
        while top and top not in self._spellings:
            top = top.rpartition(b"/")[0]
        return os.fsdecode(self._spellings.get(top, b"") + path[len(top) :] or path)

    def volume_of(self, entry: TreeEntry) -> str | None:
        return self._mounts.get(entry.device)

    async def resolve(self, path: bytes) -> TreeEntry:
        return _entry(real_path(path), os.stat(reachable(path)))

    def enter_link(self, link: TreeEntry) -> TreeEntry | None:
        """Return the directory behind a link, unless this tree has made a link on the way to it."""
        path = reachable(link.path)
        if not os.path.isdir(path) or self._crosses_new_link(path):
            return None
        directory = _entry(real_path(path), os.stat(path))
        self._tops.append(os.path.join(directory.path, b""))
        return directory

    def _crosses_new_link(self, path: bytes) -> bool:
        above = b"/" if path.startswith(b"/") else b"."
        for name in path.split(b"/"):
            found = os.lstat(step := os.path.join(above, name))
            if stat.S_ISLNK(found.st_mode) and (
                _entry(step, found).key in self._new_links
                or self._crosses_new_link(os.path.join(above, os.readlink(step)))
            ):
                return True
            above = reachable(real_path(step))
        return False

    def make_room(self, directory: TreeEntry) -> bool:
        """Remove the partial files that downloads have left. Return whether there were any."""
        if directory.path == self._swept:  # On a full disk, each of its files comes here.
            return False
        self._swept = directory.path
        try:
            return remove_leftovers(reachable(directory.path)) > 0
        except OSError as e:
            log.debug("the partial files in %r stay: %s", directory.path, e)
            return False

    def free_bytes(self, directory: TreeEntry) -> int:
        """Return the free space of a directory's file system, including root's reserve."""
        usage = os.statvfs(reachable(directory.path))
        return usage.f_bfree * usage.f_frsize

    async def find(self, slot: TreeSlot) -> TreeEntry | None:
        try:
            return _entry(slot.path, os.lstat(reachable(slot.path)))
        except FileNotFoundError:
            return None

    async def refresh(self, entry: TreeEntry) -> TreeEntry:
        return _entry(entry.path, os.lstat(reachable(entry.path)))

    async def list(self, directory: TreeEntry) -> dict[bytes, TreeEntry]:
        return dict(await self.listing(directory))  # COMPAT(0.3)

    async def listing(self, directory: TreeEntry) -> TreeListing:
        return await trio.to_thread.run_sync(_list, directory.path)

    async def readlink(self, entry: TreeEntry) -> bytes:
        return os.readlink(reachable(entry.path))

    async def xattrs(self, entry: TreeEntry) -> Xattrs:
        path = reachable(entry.path)
        try:
            names = map(os.fsencode, os.listxattr(path, follow_symlinks=False))
        except OSError as e:
            if e.errno != errno.ENOTSUP:
                raise
            return {}
        return {
            name: os.getxattr(path, name, follow_symlinks=False)
            for name in names
            if keeps_xattr(name)
        }

    @contextlib.asynccontextmanager
    async def open(self, entry: TreeEntry) -> AsyncIterator[_Content]:
        with _opened(entry.path, os.O_RDONLY | os.O_NONBLOCK) as descriptor:  # it may be a pipe now
            now = _entry(entry.path, os.fstat(descriptor))
            if (now.st_mode, now.owner) != (entry.st_mode, entry.owner) and now.ino != entry.ino:
                raise FsError(
                    "it was replaced during the copy: run the command again", errno.ESTALE
                )
            yield _Content(descriptor)

    @contextlib.asynccontextmanager
    async def draft(self, slot: TreeSlot, *, replace: bool) -> AsyncIterator[_Draft]:
        with (
            self._changing(slot) as path,
            staged_locally(path, self._temporary, slot.path) as temporary,
        ):
            yield _Draft(temporary, slot._replace(name=os.path.basename(temporary)).path)
            if not replace and os.path.lexists(path):
                raise target_exists()
            if stat.S_ISLNK((made := os.lstat(temporary)).st_mode):
                self._new_links.add(_entry(path, made).key)

    @contextlib.asynccontextmanager
    async def resume(
        self, slot: TreeSlot, *, replace: bool, sync: _Sync = make_durable
    ) -> AsyncIterator[tuple[FileDraft, Sequence[int]]]:
        """Like `draft`, for a regular file whose incomplete content is kept for the next run.

        Also yields the descriptors of the files that may hold some of the content already.
        """
        present = await self.find(slot)
        with (
            self.basis(present) as old,
            self._changing(slot) as path,
            partial_file(path) as partial,
        ):
            if partial is None:
                async with self.draft(slot, replace=replace) as draft:
                    draft.is_synced = True
                    yield draft, old
                return
            staged = slot._replace(name=os.path.basename(partial.path))
            yield _ResumedDraft(partial, staged.path, sync), [partial.descriptor, *old]
            if not replace and os.path.lexists(path):
                raise target_exists()

    def must_overwrite(self, slot: TreeSlot, present: TreeEntry) -> bool:
        """Whether a regular file can be changed only in place, because no rename can replace it.

        A file in a volume is never overwritten, since it may be the source itself.
        """
        if present.kind != stat.S_IFREG or self.volume_of(present) is not None:
            return False
        if slot.path in self._mount_points:
            return True
        directory = slot.directory
        is_foreign = directory.owner.uid != os.geteuid()  # `_changing` unlocks an own one.
        return is_foreign and not os.access(reachable(directory.path), os.W_OK, effective_ids=True)

    async def overwrite(
        self,
        file: TreeEntry,
        pieces: AsyncIterator[tuple[int, Buffer]],
        prepare: Callable[[], Awaitable[None]],
    ) -> int:
        """Replace the content of a file in place, and return its size.

        The file keeps its content until all pieces are in a temporary file, and have room in it.
        `prepare` runs then, before the first byte changes.
        """
        with (
            _opened(file.path, os.O_WRONLY | os.O_NONBLOCK) as descriptor,
            tempfile.TemporaryFile() as spool,
        ):
            if _entry(file.path, os.fstat(descriptor)).identity != file.identity:
                raise FsError(
                    "it was replaced during the copy: run the command again", errno.ESTALE
                )
            size = 0
            async for offset, data in pieces:
                try:
                    await write_at(spool.fileno(), offset, data)
                except OSError as e:
                    raise FsError(
                        f"its temporary copy cannot be written to {tempfile.gettempdir()}"
                        f" ({e.strerror}): set TMPDIR to a directory with room for it",
                        e.errno,
                    ) from e
                size = offset + len(data)
            os.ftruncate(spool.fileno(), size)
            with trio.CancelScope(shield=True):  # An interruption would leave neither version.
                await trio.to_thread.run_sync(in_place.reserve, spool.fileno(), descriptor)
                await prepare()
                await trio.to_thread.run_sync(in_place.copy_over, spool.fileno(), descriptor)
            await make_durable(descriptor)
        return size

    @contextlib.contextmanager
    def basis(self, entry: TreeEntry | None) -> Iterator[Sequence[int]]:
        """Yield the descriptor of an older copy, unless it is unreadable or itself in a volume."""
        descriptors = []
        with contextlib.ExitStack() as stack:
            if entry and entry.kind == stat.S_IFREG and self.volume_of(entry) is None:
                opened = _opened(entry.path, os.O_RDONLY | os.O_NONBLOCK)
                try:
                    descriptors.append(stack.enter_context(opened))
                except (FsError, OSError) as e:
                    log.debug("%r is not reused: %s", entry.path, e)
            yield descriptors

    async def mkdir(self, slot: TreeSlot, mode: int, owner: Caller) -> TreeEntry:
        with self._changing(slot) as path:
            os.mkdir(path, stat.S_IRWXU)
            return _entry(slot.path, os.lstat(path))

    async def make_directory(
        self, slot: TreeSlot, mode: int, owner: Caller | None, xattrs: Xattrs
    ) -> TreeEntry:
        """See `make_directory_with`."""
        with self._changing(slot) as path:
            with staged_locally(path, self._temporary, slot.path) as temporary:
                os.mkdir(temporary, stat.S_IRWXU)
                staged = slot._replace(name=os.path.basename(temporary))
                made = _entry(staged.path, os.lstat(temporary))
                await self.set_attributes(made, mode, owner or made.owner, made.mtime, xattrs)
                if os.path.lexists(path):
                    raise fs_error(errno.EEXIST)
            return _entry(slot.path, os.lstat(path))

    async def remove(self, slot: TreeSlot, entry: TreeEntry) -> None:
        with self._changing(slot) as path:
            (os.rmdir if entry.is_dir else os.unlink)(path)

    async def set_attributes(
        self,
        entry: TreeEntry,
        mode: int,
        owner: Caller,
        mtime: int,
        xattrs: Xattrs | None,
        atime: int | None = None,
    ) -> None:
        has_mode = entry.kind != stat.S_IFLNK
        with _pinned(entry.path) as path:
            if owner != entry.owner:  # first, because it clears set-ID bits and capabilities
                _change_owner(path, entry, owner)
            if xattrs is not None and xattrs != (present := await self.xattrs(entry)):
                with _writable(path) if has_mode else contextlib.nullcontext():
                    _replace_xattrs(path, present, xattrs, mode)
            if has_mode and stat.S_IMODE(os.stat(path).st_mode) != mode:
                os.chmod(path, mode)
            os.utime(path, ns=(os.stat(path).st_atime_ns if atime is None else atime, mtime))

    @contextlib.contextmanager
    def _changing(self, slot: TreeSlot) -> Iterator[bytes]:
        """Yield a path for creating or removing a name, even in a read-only directory."""
        directory = slot.directory
        unlock = (
            not directory.mode & stat.S_IWUSR
            and directory.owner.uid == os.geteuid()
            and slot.path.startswith(tuple(self._tops))
        )
        with _pinned(directory.path) as path:
            if unlock:
                os.chmod(path, directory.mode | stat.S_IWUSR)
                self._writers[directory.path] += 1
            try:
                yield path + b"/" + slot.name
            finally:
                if unlock:
                    self._writers[directory.path] -= 1
                    if not self._writers[directory.path]:
                        del self._writers[directory.path]
                        os.chmod(path, directory.mode)


class _Content:
    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._opened = os.fstat(descriptor)
        self.size = self._opened.st_size

    async def changed(self) -> bool:
        now = os.fstat(self._descriptor)  # the ctime would also count a rename or a new link
        return (now.st_size, now.st_mtime_ns) != (self.size, self._opened.st_mtime_ns)

    async def next_data(self, offset: int) -> tuple[int, int]:
        try:
            start = os.lseek(self._descriptor, offset, os.SEEK_DATA)
            end = os.lseek(self._descriptor, start, os.SEEK_HOLE)
        except OSError as e:
            if e.errno not in (errno.ENXIO, errno.EINVAL, errno.ESPIPE):
                raise
            only_holes = e.errno == errno.ENXIO and os.fstat(self._descriptor).st_size >= self.size
            return self.size if only_holes else offset, self.size
        return min(start, self.size), min(end, self.size)

    async def read(self, offset: int, length: int) -> Buffer:
        if length <= SMALL:
            return os.pread(self._descriptor, length, offset)
        return await trio.to_thread.run_sync(os.pread, self._descriptor, length, offset)


class _Draft:
    def __init__(self, pinned: bytes, path: bytes) -> None:
        self._pinned = pinned
        self._path = path
        self.is_synced = False  # whether `write` waits for the disk

    async def write(self, size: int, pieces: AsyncIterator[tuple[int, Buffer]]) -> TreeEntry:
        descriptor = os.open(self._pinned, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            end = 0
            async for offset, data in pieces:
                await write_at(descriptor, offset, data)
                size, end = max(size, offset), offset + len(data) if data else end
            if end < size:
                os.ftruncate(descriptor, size)
            if self.is_synced:
                await make_durable(descriptor)
        finally:
            os.close(descriptor)
        return self._created()

    async def share(self, tree: FileTree, original: TreeEntry) -> TreeEntry | None:
        return None

    async def link(self, entry: TreeEntry) -> None:
        above, name = os.path.split(entry.path)
        with _opened(above, os.O_PATH) as directory:
            os.link(name, self._pinned, src_dir_fd=directory, follow_symlinks=False)

    async def symlink(self, target: bytes) -> TreeEntry:
        os.symlink(target, self._pinned)
        return self._created()

    async def mknod(self, kind: int, rdev: int) -> TreeEntry:
        os.mknod(self._pinned, kind | 0o600, rdev)
        return self._created()

    def _created(self) -> TreeEntry:
        return _entry(self._path, os.lstat(self._pinned))


class _ResumedDraft(_Draft):
    """Writes over whatever an earlier run has left, so that a download needs its room only once."""

    def __init__(self, partial: PartialFile, path: bytes, sync: _Sync) -> None:
        super().__init__(partial.path, path)
        self._sync = sync
        self._descriptor = partial.descriptor
        self._left = _Content(partial.descriptor)

    async def write(self, size: int, pieces: AsyncIterator[tuple[int, Buffer]]) -> TreeEntry:
        end = 0
        async for offset, data in pieces:
            await self._clear(end, offset)
            await self._update(offset, data)
            end = offset + len(data)
        await self._clear(end, size)
        size = max(size, end)
        if os.fstat(self._descriptor).st_size != size:
            os.ftruncate(self._descriptor, size)
        await self._sync(self._descriptor)
        return self._created()

    async def _update(self, offset: int, data: Buffer) -> None:
        if offset >= self._left.size or await self._left.read(offset, len(data)) != bytes(data):
            await write_at(self._descriptor, offset, data)

    async def _clear(self, start: int, end: int) -> None:
        """Zero old data where the source has a hole."""
        while start < min(end, self._left.size):
            first, stop = await self._left.next_data(start)
            start = min(stop, end)
            for at in range(first, start, SMALL):
                await self._update(at, bytes(min(SMALL, start - at)))
                await trio.lowlevel.checkpoint()


async def write_at(descriptor: int, offset: int, data: Buffer) -> None:
    """Write all of the data to a regular file."""
    view = memoryview(data)
    while view:
        if len(view) <= SMALL:
            written = os.pwrite(descriptor, view, offset)
        else:
            written = await trio.to_thread.run_sync(os.pwrite, descriptor, view, offset)
        view = view[written:]
        offset = offset + written


def reachable(path: bytes) -> bytes:
    """Make a path relative if a directory above the current one bars the way, as after `su`."""
    try:
        os.lstat(path)
    except OSError as e:  # The caller meets any other error itself.
        if e.errno == errno.EACCES and b".." not in path.split(b"/"):
            return os.path.relpath(path)
    return path


def real_path(path: bytes) -> bytes:
    """As `os.path.realpath`, which leaves links unresolved if the way from `/` is barred."""
    if path.startswith(b"/") or os.access(os.getcwdb(), os.X_OK, effective_ids=True):
        return os.path.realpath(path)
    try:
        descriptor = os.open(path or b".", os.O_PATH)
    except OSError:  # The caller meets the error itself, or creates the file.
        parent, name = os.path.split(path.rstrip(b"/"))
        return os.path.realpath(os.path.join(real_path(parent), name) if parent else path)
    try:
        return os.readlink(b"/proc/self/fd/%d" % descriptor)
    finally:
        os.close(descriptor)


@contextlib.contextmanager
def _opened(path: bytes, flags: int) -> Iterator[int]:
    """Open a path, and fail if a symbolic link has taken the place of one of its directories."""
    descriptor = os.open(reachable(path), flags | os.O_NOFOLLOW)
    try:
        if os.readlink(b"/proc/self/fd/%d" % descriptor) != path:
            raise FsError("it was moved during the copy: run the command again", errno.ESTALE)
        yield descriptor
    finally:
        os.close(descriptor)


@contextlib.contextmanager
def _pinned(path: bytes) -> Iterator[bytes]:
    """Yield a path to the same inode that no later rename or symbolic link can redirect."""
    with _opened(path, os.O_PATH) as descriptor:
        yield b"/proc/self/fd/%d" % descriptor


def _volume_name(source: str) -> str:
    return source.removeprefix("dfs:").partition(":")[0]


def _list(path: bytes) -> TreeListing:
    names = ScratchSorter[bytes](Scratch())
    entries = TreeListing(Scratch())
    with _opened(path, os.O_RDONLY | os.O_DIRECTORY) as directory, os.scandir(directory) as found:
        for entry in found:
            trio.from_thread.check_cancelled()
            names.add(os.fsencode(entry.name))
        for name, _ in groupby(names):  # A name that is replaced meanwhile may appear twice.
            trio.from_thread.check_cancelled()
            with contextlib.suppress(FileNotFoundError):  # removed since it was listed
                status = os.lstat(name, dir_fd=directory)
                entries.add((name, _entry(os.path.join(path, name), status)))
    return entries


def _change_owner(path: bytes, entry: TreeEntry, owner: Caller) -> None:
    """Close a file to its group first, because the old mode is not meant for the new group."""
    closes = entry.kind != stat.S_IFLNK and owner.gid != entry.owner.gid and entry.mode & 0o077
    if closes:
        os.chmod(path, entry.mode & ~0o077)
    try:
        os.chown(path, *owner)
    except OSError:
        if closes:
            os.chmod(path, entry.mode)
        raise


@contextlib.contextmanager
def _writable(path: bytes) -> Iterator[None]:
    """Let the owner change `user.*` attributes. The caller sets the final mode."""
    mode = stat.S_IMODE(os.stat(path).st_mode)
    if mode & stat.S_IWUSR or os.geteuid() == 0:
        yield
        return
    os.chmod(path, mode | stat.S_IWUSR)
    try:
        yield
    except BaseException:
        os.chmod(path, mode)
        raise


def _replace_xattrs(path: bytes, present: Xattrs, wanted: Xattrs, mode: int) -> None:
    """Set the access ACL last, because it may take away the permission to write.

    Setting it also sets the mode, so a kill leaves either the old permissions or the new ones. An
    ACL that only repeats the mode removes the present one in the same way.
    """
    try:
        for name in present.keys() - wanted.keys() - {acl.ACCESS}:
            os.removexattr(path, name)
        for name, value in sorted(wanted.items() - present.items()):
            if name != acl.ACCESS:
                os.setxattr(path, name, value)
        if wanted.get(acl.ACCESS) != present.get(acl.ACCESS):
            os.setxattr(path, acl.ACCESS, wanted.get(acl.ACCESS) or acl.encode(acl.from_mode(mode)))
    except OSError as e:
        raise FsError(
            f"cannot set its extended attributes ({e.strerror}): --no-xattrs leaves them out",
            e.errno,
        ) from e


def _entry(path: bytes, s: os.stat_result) -> TreeEntry:
    return TreeEntry(
        path, s.st_dev, s.st_ino, s.st_mode, Caller(s.st_uid, s.st_gid), s.st_size, s.st_mtime_ns,
        s.st_ctime_ns, s.st_nlink, s.st_rdev,
    )  # fmt: skip
