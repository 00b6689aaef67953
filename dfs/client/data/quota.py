"""`Quota`: the limits of a volume as one client keeps to them, and what it holds of them already.

A write is acknowledged before it is committed, so the bytes by which it makes its file longer are
*held* from then on: a write that does not fit is refused with EDQUOT, and the commit of one that
was accepted never is.  So the bytes are exact where one client writes, and several may exceed the
limit together by what they have accepted and not committed: `files.MAX_DIRTY` and a second of
writing each, at most.  Inodes are exact up to what is on its way to the home at one moment.
"""

import errno
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

import trio

from dfs.client.posix.attributes import fs_error
from dfs.client.posix.limits import Get, VolumeLimits, limits_of
from dfs.errors import FsError
from dfs.volume import items
from dfs.volume.items import Inode
from dfs.volume.tree import Missing

if TYPE_CHECKING:
    from dfs.client.data.openfile import OpenFile
    from dfs.client.session.session import Session
    from dfs.volume.view import Txn

T = TypeVar("T")
SMALL = 4 << 10  # bytes of a file that need no chunkserver, see `dfs.client.data.contents`
ROOM_PATIENCE = 60.0  # seconds that a write waits while the collector makes room
ROOM_NEWS = (
    2.5  # seconds after which it is known that disks are full: they are looked at each second
)


class Quota(VolumeLimits):
    """The limits of the volume of a session, and the files that hold some of them."""

    __slots__ = ("_holders", "_news", "_session", "look", "make_room", "tell_freed")

    def __init__(self, params: dict[str, Any], session: "Session") -> None:
        """Of a volume with these genesis parameters; follows the session's view."""
        super().__init__(params)
        self._session = session
        self._news = trio.Event()  # the cluster has room or not since then
        self.look: Callable[[], None] | None = None  # have somebody find out whether it has
        self.tell_freed: Callable[[], None] | None = None  # and that it may have more now
        self.make_room: Callable[[], Awaitable[bool]] | None = None  # purge what was removed
        self._holders: dict[int, OpenFile] = {}
        session.on_change(self._on_change)

    def _on_change(self, keys: Sequence[bytes] | None) -> None:
        if keys is None or items.QUOTA_KEY in keys:
            self.limited = True

    def refuse(self, full: str, full_of_data: str, *, coming: bool = False) -> None:
        """See `VolumeLimits.refuse`."""
        super().refuse(full, full_of_data, coming=coming)
        self._news.set()
        self._news = trio.Event()

    def freed(self) -> None:
        """Something is deleted: whoever finds no room now waits for it."""
        missed = self.full or self.full_of_data
        if missed and not self.space_coming and self.tell_freed is not None:
            self.tell_freed()

    def recount_held(self) -> None:
        """Hold no more than is still needed."""
        for file in list(self._holders.values()):
            self.recount(file)

    async def hold(self, file: "OpenFile", end: int) -> None:
        """Take what a write up to `end` makes the file longer; raises EDQUOT, ENOSPC.

        While the collector makes room, the write waits for it.
        """
        if self.full or (self.full_of_data and end > SMALL):
            await self.wait_room()
        if self.full or (self.full_of_data and end > SMALL):
            raise fs_error(errno.ENOSPC, self.full or self.full_of_data)
        await self.reserve(file, end)

    async def wait_room(self) -> None:
        """Until there is room, none is coming, or somebody has waited for long enough."""
        with trio.move_on_after(ROOM_PATIENCE):
            while self.space_coming and (self.full or self.full_of_data):
                await self._news.wait()

    async def notice(self) -> bool:
        """A server had no room for a chunk: find out what that means; whether to try again."""
        if self.look is None:
            return False
        self.look()
        with trio.move_on_after(ROOM_NEWS):
            while not (self.full or self.full_of_data):
                await self._news.wait()
        if not self.space_coming:
            return False
        await self.wait_room()
        return not (self.full or self.full_of_data)

    async def reserve(self, file: "OpenFile", end: int) -> None:
        """`hold` for what needs no chunkserver."""
        tried = False
        while True:
            try:
                self._hold(file, end, self._session.view.get)
            except Missing as e:
                await self._session.fetch(e.hashes)
            except FsError as e:
                if tried or e.errno != errno.EDQUOT or not await self.reclaim():
                    raise
                tried = True
            else:
                return

    async def reclaim(self) -> bool:
        """After EDQUOT: whether files that were removed, and counted still, are gone now."""
        return self.make_room is not None and await self.make_room()

    async def with_room(self, work: Callable[[], Awaitable[T]]) -> T:
        """Do `work`; after EDQUOT do it once more if `reclaim` has made room."""
        try:
            return await work()
        except FsError as e:
            if e.errno != errno.EDQUOT or not await self.reclaim():
                raise
        return await work()

    def _hold(self, file: "OpenFile", end: int, get: Get) -> None:
        if file.size < 0:
            value = get(items.inode_key(file.ino))
            file.size = 0 if value is None else Inode.decode(value).size
        more = end - (file.size if file.cut < 0 else file.counted) - file.held
        if more > 0:
            self.admit(get, more, 0)
            if self.limited:
                self.regain(file, more)

    def committed(self, file: "OpenFile", size: int) -> None:
        """The file has `size` bytes committed: hold no more than what its buffer adds to that."""
        self.regain(file, min(0, max(0, file.buffer.end - size) - file.held))

    def recount(self, file: "OpenFile") -> None:
        """Settle with the size that is committed as far as the view knows.

        The view has a commit a while before who asked for it goes on; until then what it added is
        used and held.
        """
        if file.cut >= 0:
            return
        value = self._session.view.get(items.inode_key(file.ino))
        file.size, file.span = -1 if value is None else Inode.decode(value).size, None
        self.committed(file, max(0, file.size))

    def release(self, file: "OpenFile") -> int:
        """Hold nothing for a file; returns what was held, for `regain`."""
        held = file.held
        self.regain(file, -held)
        return held

    def regain(self, file: "OpenFile", held: int) -> None:
        """Hold again what was released: what it was for is still there."""
        file.held += held
        self.reserved += held
        if file.held:
            self._holders[file.ino] = file
        else:
            self._holders.pop(file.ino, None)


async def read_limits(session: "Session") -> tuple[int, int]:
    """(bytes, inodes) of the volume of a session, 0 = no limit."""
    value = await session.read(lambda txn: txn.get(items.QUOTA_KEY))
    return limits_of(session.params, value)


async def read_usage(session: "Session") -> tuple[int, int]:
    """(bytes, inodes) that the volume of a session holds."""
    value = await session.read(lambda txn: txn.get(items.USAGE_KEY))
    return items.decode_usage(value) if value is not None else (0, 0)


async def set_limits(
    session: "Session", size: int | None = None, inodes: int | None = None
) -> tuple[int, int]:
    """Change one limit or both, 0 = no limit; returns what they are then.

    A limit may be less than what is used: then nothing is added until enough is deleted.
    """

    def change(txn: "Txn") -> tuple[int, int]:
        before = limits_of(session.params, txn.get(items.QUOTA_KEY))
        after = before[0] if size is None else size, before[1] if inodes is None else inodes
        txn.put(items.QUOTA_KEY, items.encode_quota(*after))
        return after

    return await session.transact(change)
