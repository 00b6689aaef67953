"""The hidden directory `.snapshots`, through which a mount shows the restore points of its volume.

It lists snapshots by name and other restore points by time. The root's listing omits it, so
programs that walk the tree do not enter it. A real entry of that name takes precedence.

On a subdirectory mount, each entry shows only that directory, which is identified by its inode.
Restore points that lack the directory are omitted.

Inode numbers and handles from `HISTORY_INO` upwards belong to restore points. `FileSystem` handles
all others, and refuses changes to these.
"""

import errno
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Unpack

import trio

from dfs.base.codec import Buffer
from dfs.base.ids import HISTORY_INO, ROOT_INO
from dfs.client.chunks.store import ChunkStore
from dfs.client.data.filelocks import LockSpec
from dfs.client.data.handles import DirHandle, FileHandle
from dfs.client.data.openfile import OpenFile
from dfs.client.filesystem import SCAN, Caller, FileSystem
from dfs.client.history.inode_numbers import HistoryInode, HistoryInodeNumbers
from dfs.client.history.pool import OpenRestorePoint, RestorePointPool
from dfs.client.options import FileSystemOptions
from dfs.client.posix.attributes import Attr, fs_error
from dfs.client.posix.listing import Entry, Name
from dfs.client.session.session import Session
from dfs.client.states import State
from dfs.errors import FsError
from dfs.volume.grants.locks import RangeLock
from dfs.volume.items import DIR, FIRST_HASH, Inode, inode_key

NAME = b".snapshots"
TOP = HISTORY_INO  # its inode number


class _Handle:
    """An open file or directory of a restore point. `place` is None for `.snapshots` itself."""

    __slots__ = ("inner", "opened", "place")

    def __init__(
        self, place: HistoryInode | None, opened: OpenRestorePoint | None = None, inner: int = 0
    ) -> None:
        self.place = place
        self.opened = opened
        self.inner = inner  # handle of its file system


class BrowsingFileSystem(FileSystem):
    """A `FileSystem` that adds the directory `.snapshots` to the root."""

    _name: bytes | None = NAME

    def __init__(
        self, session: Session, chunks: ChunkStore, **options: Unpack[FileSystemOptions]
    ) -> None:
        super().__init__(session, chunks, **options)
        self.mount_root = ROOT_INO  # the directory that has `.snapshots`, and that it shows
        self.numbers = HistoryInodeNumbers(self.namespace.salt, errno.ESTALE)
        self.restore_points = RestorePointPool(session, chunks)
        self._past_handles: dict[int, _Handle] = {}

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """See `FileSystem.run`."""
        async with trio.open_nursery() as nursery:
            await nursery.start(self.restore_points.run)
            await nursery.start(super().run)
            task_status.started()

    # ------------------------------------------------------------------ attributes and names

    def _top(self) -> Attr:
        """Return the attributes of `.snapshots`. A link count of 1 means "not counted"."""
        made = self.session.params["created"]
        return Attr(TOP, Inode(DIR, 0o555, nlink=1, atime=made, mtime=made, ctime=made, btime=made))

    def _renumbered(self, attr: Attr, place: HistoryInode) -> Attr:
        attr.ino = self.numbers.of(place._replace(ino=attr.ino))
        return attr

    async def _at[T](self, ino: int, work: Callable[[FileSystem, int], Awaitable[T]]) -> T:
        """Run `work` on an inode's restore point, with the inode's original number."""
        if ino == TOP:
            raise fs_error(errno.EINVAL)
        place = self.numbers.resolve(ino)
        async with self.restore_points.reading(place.state) as fs:
            return await work(fs, place.ino)

    async def getattr(self, ino: int) -> Attr:
        """See `FileSystem.getattr`."""
        if ino < HISTORY_INO:
            return await super().getattr(ino)
        if ino == TOP:
            return self._top()
        attr = await self._at(ino, FileSystem.getattr)
        attr.ino = ino
        return attr

    async def find(self, parent: int, name: bytes) -> Attr | None:
        """See `FileSystem.find`."""
        if parent < HISTORY_INO:
            attr = await super().find(parent, name)
            is_top = attr is None and (parent, name) == (self.mount_root, self._name)
            return self._top() if is_top else attr
        if parent == TOP:
            return await self._find_state(name)
        place = self.numbers.resolve(parent)
        if name == b".." and place.ino == self.mount_root:
            return self._top()
        attr = await self._at(parent, lambda fs, ino: fs.find(ino, name))
        self.numbers.prune()
        return None if attr is None else self._renumbered(attr, place)

    async def _find_state(self, name: bytes) -> Attr | None:
        if name == b".":
            return self._top()
        if name == b"..":
            return await super().getattr(self.mount_root)
        state = (await self.restore_points.states(name)).get(name)
        if state is None or (attr := await self._root_of(state)) is None:
            return None
        self.numbers.prune()
        return self._renumbered(attr, HistoryInode(name, state, attr.ino))

    async def _root_of(self, state: State) -> Attr | None:
        """Return the mount's root directory as it was in a restore point, if it existed."""
        key = inode_key(self.mount_root)
        value = await self.restore_points.session(state).read(lambda txn: txn.get(key))
        return None if value is None else Attr.decode(self.mount_root, value)

    async def find_held(self, parent: int, name: bytes) -> tuple[Attr | None, OpenFile | None]:
        """See `FileSystem.find_held`. A file in a restore point is never removed."""
        if parent < HISTORY_INO:
            return await super().find_held(parent, name)
        return await self.find(parent, name), None

    async def _refuse_snapshots_dir(self, parent: int, name: bytes) -> None:
        """Raise EROFS for `.snapshots`, unless the root has a real entry of that name.

        Commands, the library and mounts without `.snapshots` can create such an entry.
        """
        is_reserved = (parent, name) == (self.mount_root, self._name)
        if is_reserved and await super().find(parent, name) is None:
            raise fs_error(errno.EROFS)

    async def rmdir(self, parent: int, name: bytes) -> Attr:
        """See `FileSystem.rmdir`."""
        await self._refuse_snapshots_dir(parent, name)
        return await super().rmdir(parent, name)

    async def rename(
        self,
        parent: int,
        name: bytes,
        new_parent: int,
        new_name: bytes,
        flags: int = 0,
        known: tuple[int, int] = (0, 0),
        whiteout: tuple[int, Caller] | None = None,
    ) -> tuple[int, int]:
        """See `FileSystem.rename`."""
        await self._refuse_snapshots_dir(parent, name)
        await self._refuse_snapshots_dir(new_parent, new_name)
        return await super().rename(parent, name, new_parent, new_name, flags, known, whiteout)

    async def readlink(self, ino: int) -> bytes:
        """See `FileSystem.readlink`."""
        if ino < HISTORY_INO:
            return await super().readlink(ino)
        return await self._at(ino, FileSystem.readlink)

    async def getxattr(self, ino: int, name: bytes) -> bytes:
        """See `FileSystem.getxattr`."""
        if ino < HISTORY_INO:
            return await super().getxattr(ino, name)
        if ino == TOP:
            raise fs_error(errno.ENODATA)
        return await self._at(ino, lambda fs, inner: fs.getxattr(inner, name))

    async def listxattr(self, ino: int) -> list[bytes]:
        """See `FileSystem.listxattr`."""
        if ino < HISTORY_INO:
            return await super().listxattr(ino)
        return [] if ino == TOP else await self._at(ino, FileSystem.listxattr)

    # ------------------------------------------------------------------ handles

    async def _open_historic(
        self, ino: int, work: Callable[[FileSystem, int], Awaitable[int]]
    ) -> int:
        """Open an inode of a restore point, whose file system stays open until `release`."""
        if ino == TOP:
            handle = _Handle(None)
        else:
            place = self.numbers.resolve(ino)
            opened = await self.restore_points.acquire(place.state)
            try:
                handle = _Handle(place, opened, await work(opened.fs, place.ino))
            except BaseException:
                self.restore_points.release(opened)
                raise
        number = HISTORY_INO | self.handles.reserve()
        self._past_handles[number] = handle
        return number

    async def resume(self, handle: int, place: HistoryInode | None, *, directory: bool) -> None:
        """Take over a handle that an earlier process of the same mount gave out.

        `place` is None for the directory of states.  Nothing is read, so this succeeds even if the
        state is gone; then using the handle fails.
        """
        if place is None:
            self._past_handles[handle] = _Handle(None)
            return
        opened = await self.restore_points.acquire(place.state)
        fs = opened.fs
        if directory:
            inner = fs.handles.add(DirHandle(place.ino))
        else:
            file = fs.files.open(place.ino)
            inner = fs.handles.add(FileHandle(file, readable=True, writable=False))
        self._past_handles[handle] = _Handle(place, opened, inner)

    def _past(self, handle: int) -> _Handle:
        held = self._past_handles.get(handle)
        if held is None:
            raise fs_error(errno.EBADF, f"handle {handle:x}")
        return held

    def _inner(self, handle: int) -> tuple[FileSystem, int, HistoryInode]:
        """Return (file system, its own handle, inode) for a handle in a restore point."""
        held = self._past(handle)
        if held.opened is None or held.place is None:
            raise fs_error(errno.EBADF, f"handle {handle:x}")
        return held.opened.fs, held.inner, held.place

    def open_file(self, handle: int) -> tuple[Session, FileHandle]:
        """See `FileSystem.open_file`; each past state has a session of its own."""
        if handle < HISTORY_INO:
            return super().open_file(handle)
        fs, inner, _ = self._inner(handle)
        return fs.open_file(inner)

    async def open(
        self,
        ino: int,
        *,
        readable: bool = True,
        writable: bool = False,
        truncate: bool = False,
        refreshed: bool = False,
    ) -> int:
        """See `FileSystem.open`."""
        if ino < HISTORY_INO:
            return await super().open(
                ino, readable=readable, writable=writable, truncate=truncate, refreshed=refreshed
            )
        if writable or truncate:
            self._require_writable(ino)
        return await self._open_historic(ino, FileSystem.open)

    async def read(self, handle: int, offset: int, length: int) -> Buffer:
        """See `FileSystem.read`."""
        if handle < HISTORY_INO:
            return await super().read(handle, offset, length)
        fs, inner, _ = self._inner(handle)
        return await fs.read(inner, offset, length)

    def read_with_callback(
        self, handle: int, offset: int, length: int, then: Callable[[Buffer | None], None]
    ) -> bool:
        """See `FileSystem.read_with_callback`. A past state takes the general path."""
        return handle < HISTORY_INO and super().read_with_callback(handle, offset, length, then)

    def read_whole_nowait(self, handle: int, limit: int, held: int = 0) -> Buffer | None:
        """See `FileSystem.read_whole_nowait`."""
        if handle < HISTORY_INO:
            return super().read_whole_nowait(handle, limit, held)
        fs, inner, _ = self._inner(handle)
        return fs.read_whole_nowait(inner, limit, held)

    async def flush(self, handle: int, *, owner: int | None = None) -> None:
        """See `FileSystem.flush`."""
        if handle < HISTORY_INO:
            await super().flush(handle, owner=owner)
        elif owner is not None:
            fs, inner, _ = self._inner(handle)
            await fs.flush(inner, owner=owner)

    async def lock(
        self, handle: int, claim: LockSpec, *, shared: bool = False, wait: bool = True
    ) -> None:
        """See `FileSystem.lock`. Locks in a restore point are local to this client."""
        if handle < HISTORY_INO:
            await super().lock(handle, claim, shared=shared, wait=wait)
        else:
            fs, inner, _ = self._inner(handle)
            await fs.lock(inner, claim, shared=shared, wait=wait)

    def unlock_nowait(self, handle: int, claim: LockSpec) -> bool:
        """See `FileSystem.unlock_nowait`."""
        if handle < HISTORY_INO:
            return super().unlock_nowait(handle, claim)
        fs, inner, _ = self._inner(handle)
        return fs.unlock_nowait(inner, claim)

    async def unlock(self, handle: int, claim: LockSpec) -> None:
        """See `FileSystem.unlock`."""
        if handle < HISTORY_INO:
            await super().unlock(handle, claim)
        else:
            fs, inner, _ = self._inner(handle)
            await fs.unlock(inner, claim)

    async def find_lock(
        self, handle: int, claim: LockSpec, *, shared: bool = False
    ) -> RangeLock | None:
        """See `FileSystem.find_lock`."""
        if handle < HISTORY_INO:
            return await super().find_lock(handle, claim, shared=shared)
        fs, inner, _ = self._inner(handle)
        return await fs.find_lock(inner, claim, shared=shared)

    async def copy(self, source: int, start: int, handle: int, at: int, length: int) -> int:
        """See `FileSystem.copy`. The chunks of a restore point may expire, so it is no source."""
        if source >= HISTORY_INO:
            raise fs_error(errno.EOPNOTSUPP)
        return await super().copy(source, start, handle, at, length)

    async def find_data(self, handle: int, start: int) -> int:
        """See `FileSystem.find_data`."""
        if handle < HISTORY_INO:
            return await super().find_data(handle, start)
        fs, inner, _ = self._inner(handle)
        return await fs.find_data(inner, start)

    async def find_hole(self, handle: int, start: int) -> int:
        """See `FileSystem.find_hole`."""
        if handle < HISTORY_INO:
            return await super().find_hole(handle, start)
        fs, inner, _ = self._inner(handle)
        return await fs.find_hole(inner, start)

    def fsync_with_callback(self, handle: int, then: Callable[[bool], None]) -> bool:
        """See `FileSystem.fsync_with_callback`."""
        return handle < HISTORY_INO and super().fsync_with_callback(handle, then)

    async def fsync(self, handle: int) -> None:
        """See `FileSystem.fsync`."""
        if handle < HISTORY_INO:
            await super().fsync(handle)

    async def release(self, handle: int) -> None:
        """See `FileSystem.release`."""
        if handle < HISTORY_INO:
            await super().release(handle)
            return
        held = self._past_handles.pop(handle, None)
        if held is not None and held.opened is not None:
            try:
                await held.opened.fs.release(held.inner)
            finally:
                self.restore_points.release(held.opened)

    # ------------------------------------------------------------------ directories

    async def opendir(self, ino: int) -> int:
        """See `FileSystem.opendir`."""
        if ino < HISTORY_INO:
            return await super().opendir(ino)
        return await self._open_historic(ino, FileSystem.opendir)

    async def releasedir(self, handle: int) -> None:
        """See `FileSystem.releasedir`."""
        if handle < HISTORY_INO:
            await super().releasedir(handle)
        else:
            await self.release(handle)

    async def fsyncdir(self, handle: int) -> None:
        """See `FileSystem.fsyncdir`."""
        if handle < HISTORY_INO:
            await super().fsyncdir(handle)

    async def readdir(self, handle: int, cookie: int = 0, limit: int = SCAN) -> list[Entry]:
        """See `FileSystem.readdir`."""
        if handle < HISTORY_INO:
            return await super().readdir(handle, cookie, limit)
        if self._past(handle).opened is None:
            return await self._list_states(cookie, limit)
        fs, inner, place = self._inner(handle)
        entries = await fs.readdir(inner, cookie, limit)
        self.numbers.prune()
        return [(name, at, self._renumbered(attr, place)) for name, at, attr in entries]

    async def _list_states(self, cookie: int, limit: int) -> list[Entry]:
        """List the restore points after a cookie, omitting those that have nothing to show."""
        is_first_page = cookie < FIRST_HASH
        known = await self.restore_points.states(fresh=is_first_page)
        order = self.namespace.cookie
        names = sorted((at, name) for name in known if (at := order(name)) > cookie)
        for start in range(0, len(names), limit):  # An empty page would end the listing.
            if page := await self._describe_states(known, names[start : start + limit]):
                return page
        return []

    async def _describe_states(
        self, known: dict[bytes, State], names: Sequence[tuple[int, bytes]]
    ) -> list[Entry]:
        found: dict[bytes, Attr] = {}
        failed: list[FsError] = []

        async def look(name: bytes) -> None:
            try:
                if (attr := await self._root_of(known[name])) is not None:
                    found[name] = attr
            except FsError as e:
                if e.errno != errno.ESTALE:
                    failed.append(e)

        async with trio.open_nursery() as nursery:
            for _, name in names:
                nursery.start_soon(look, name)
        if failed:
            raise failed[0]
        self.numbers.prune()
        root = self.mount_root
        return [
            (name, at, self._renumbered(found[name], HistoryInode(name, known[name], root)))
            for at, name in names
            if name in found
        ]

    async def readdir_names(self, handle: int, cookie: int = 0, limit: int = SCAN) -> list[Name]:
        """See `FileSystem.readdir_names`."""
        if handle < HISTORY_INO:
            return await super().readdir_names(handle, cookie, limit)
        fs, inner, place = self._inner(handle)
        names = await fs.readdir_names(inner, cookie, limit)
        self.numbers.prune()
        number = self.numbers.of
        return [(name, at, number(place._replace(ino=ino)), kind) for name, at, ino, kind in names]

    def returned(self, handle: int, name: bytes, cookie: int) -> None:
        """See `FileSystem.returned`."""
        if handle < HISTORY_INO:
            super().returned(handle, name, cookie)
        elif self._past(handle).opened is not None:
            fs, inner, _ = self._inner(handle)
            fs.returned(inner, name, cookie)

    async def list(
        self, ino: int, cookie: int = 0, limit: int = SCAN, taken: Collection[bytes] = ()
    ) -> list[Entry]:
        """See `FileSystem.list`."""
        if ino < HISTORY_INO:
            return await super().list(ino, cookie, limit, taken)
        if ino == TOP:
            return await self._list_states(cookie, limit)
        place = self.numbers.resolve(ino)
        entries = await self._at(ino, lambda fs, inner: fs.list(inner, cookie, limit, taken))
        self.numbers.prune()
        return [(name, at, self._renumbered(attr, place)) for name, at, attr in entries]


class UnreachableHistoryFileSystem(BrowsingFileSystem):
    """Has no name `.snapshots`, but serves the files below it that programs already have open.

    COMPAT(0.7): that release provides the directory by default, and its mounts can be upgraded.
    """

    _name: bytes | None = None
