"""Names that are replaced or removed while somebody opens them.

open(2) is two requests: LOOKUP answers with an inode, OPEN opens that inode. If a rename over the
name or an unlink comes in between, the inode is gone. The answer is ESTALE then, upon which the
kernel looks the name up once more and opens what it finds; if that is gone, too, it hands ESTALE to
the program, which has never heard of it.

So after an open has failed like that, what is looked up is *held* for a moment: as if it were open,
it outlives the removal of its name, and the second attempt succeeds. So is what is looked up by who
was sent back for another reason (`dfs.fuse.cache.stale_sizes`). Nobody else pays for that as long
as no open fails.
"""

import errno
import logging
import math
from collections import deque
from collections.abc import Callable

import trio

from dfs.client.data.openfile import OpenFile
from dfs.client.filesystem import Attr, FileSystem
from dfs.errors import DfsError, FsError

log = logging.getLogger(__name__)

PIN_SECONDS = 1.0  # seconds in which the kernel tries again, and for which an inode is held
LATE = 0.25  # seconds by which this process is late if it has stood still
MAX_PINS = 1000  # inodes at most; then those that were held first are let go


class OpenRetryPins:
    """Holds inodes for opens that are tried again."""

    __slots__ = ("_fs", "_held", "_names", "_on_pin", "_until", "_wake")

    def __init__(self, fs: FileSystem, on_pin: Callable[[int, bool], None] | None = None) -> None:
        """Nothing is held."""
        self._fs = fs
        self._until = 0.0  # what is looked up before this (trio's clock) is held
        self._held: deque[tuple[float, OpenFile]] = deque()  # (when to let go, file), in this order
        self._names: dict[int, tuple[int, bytes]] = {}  # (parent, name) it was found by last
        self._wake = trio.Event()
        self._on_pin = on_pin

    @property
    def active(self) -> bool:
        """Whether an open failed a moment ago; to be asked for each LOOKUP."""
        return self._until > 0.0 and self._still_active()

    def _still_active(self) -> bool:
        if trio.current_time() < self._until:
            return True
        self._until = 0.0
        return False

    def open_failed(self) -> None:
        """An open found that what was looked up is gone: it will be tried again."""
        self._until = trio.current_time() + PIN_SECONDS

    async def look_up(self, parent: int, name: bytes) -> Attr | None:
        """What a name stands for, which is held for a moment if it is a file; else None."""
        attr, file = await self._fs.find_held(parent, name)
        if file is not None:
            self._names[file.ino] = parent, name
            self._hold(file)
        return attr

    def pin(self, ino: int) -> None:
        """Hold a file for a moment that may have no name any more."""
        self._hold(self._fs.files.open(ino))

    def _hold(self, file: OpenFile) -> None:
        if self._on_pin:
            self._on_pin(file.ino, True)
        self._held.append((trio.current_time() + PIN_SECONDS, file))
        if len(self._held) in {1, MAX_PINS + 1}:
            self._wake.set()

    def pin_count(self, ino: int) -> int:
        """How many times an inode is held."""
        return sum(file.ino == ino for _, file in self._held)

    async def name_is_gone(self, ino: int) -> bool:
        """Whether a held inode, which somebody else removed, had a name that is nobody's now.

        Then the kernel need not look again, which it would not: the second attempt has failed.
        """
        place = self._names.get(ino)
        if place is None:
            return False
        try:
            return await self._fs.find(*place) is None
        except FsError as e:
            return e.errno == errno.ENOENT  # nor is there a directory any more

    async def run(self) -> None:
        """Let go what is held; until cancelled.

        While this process stands still, for want of a processor or stopped, nobody can open what he
        has looked up: he has a moment from when it goes on.
        """
        held, least = self._held, 0.0
        while True:
            while len(held) <= MAX_PINS:
                self._wake = trio.Event()
                until = max(held[0][0], least) if held else math.inf
                with trio.move_on_at(until) as scope:
                    await self._wake.wait()
                if scope.cancelled_caught:
                    if (now := trio.current_time()) <= until + LATE:
                        break
                    least = now + PIN_SECONDS
            await self._let_go()

    async def unpin_all(self) -> None:
        """Let go everything, before the mount ends."""
        while self._held:
            await self._let_go()

    async def _let_go(self) -> None:
        _, file = self._held.popleft()
        self._names.pop(file.ino, None)
        if self._on_pin and not self.pin_count(file.ino):
            self._on_pin(file.ino, False)
        try:
            await self._fs.files.close(file)
        except DfsError as e:  # an orphan that stays is purged by another session
            log.warning("inode %x was not closed cleanly: %s", file.ino, e)
