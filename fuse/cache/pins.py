"""Short pins that let a retried open succeed while other clients replace or remove the name.

open(2) is two requests: LOOKUP returns an inode, and OPEN opens it. If the inode is removed in
between, OPEN gets ESTALE and the kernel retries once. A second ESTALE would reach the program.

For a moment after such a failure, each file that is looked up is therefore pinned. Like an open
file it outlives its last name, so the retry succeeds. The lookups of other retries (see
`dfs.fuse.cache.pages.stale_sizes`) are pinned too. While no open fails, this costs nothing.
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

PIN_SECONDS = 1.0  # the lifetime of a pin, within which the kernel retries
STALL_THRESHOLD = 0.25  # seconds of timer delay that indicate a pause of this process
MAX_PINS = 1000  # beyond this, the oldest pins are released early


class OpenRetryPins:
    """The files that are pinned between the LOOKUP and the OPEN of a retry."""

    __slots__ = ("_fs", "_names", "_on_pin", "_pins", "_until", "_wake")

    def __init__(self, fs: FileSystem, on_pin: Callable[[int, bool], None] | None = None) -> None:
        """`on_pin` receives an inode with True for each pin, and with False after its last."""
        self._fs = fs
        self._until = 0.0  # lookups pin their files until this time on trio's clock
        self._pins: deque[tuple[float, OpenFile]] = deque()  # (expiry, file), oldest first
        self._names: dict[int, tuple[int, bytes]] = {}  # inode -> its last (parent, name)
        self._wake = trio.Event()
        self._on_pin = on_pin

    @property
    def active(self) -> bool:
        """Whether an open has just failed, so that lookups must pin."""
        return self._until > 0.0 and self._still_active()

    def _still_active(self) -> bool:
        if trio.current_time() < self._until:
            return True
        self._until = 0.0
        return False

    def open_failed(self) -> None:
        """Note that an OPEN found its inode gone, and will be retried."""
        self._until = trio.current_time() + PIN_SECONDS

    async def look_up(self, parent: int, name: bytes) -> Attr | None:
        """Return a name's attributes, or None if it is absent; pin it if it is a file."""
        attr, file = await self._fs.find_held(parent, name)
        if file is not None:
            self._names[file.ino] = parent, name
            self._pin(file)
        return attr

    def pin(self, ino: int) -> None:
        """Pin a file that may have no name any more."""
        self._pin(self._fs.files.open(ino))

    def _pin(self, file: OpenFile) -> None:
        if self._on_pin:
            self._on_pin(file.ino, True)
        self._pins.append((trio.current_time() + PIN_SECONDS, file))
        if len(self._pins) in {1, MAX_PINS + 1}:
            self._wake.set()

    def pin_count(self, ino: int) -> int:
        """Return the number of pins on an inode."""
        return sum(file.ino == ino for _, file in self._pins)

    async def name_is_gone(self, ino: int) -> bool:
        """Return whether the name by which a pinned inode was found no longer exists.

        The retry can then get ENOENT instead of a second ESTALE.
        """
        place = self._names.get(ino)
        if place is None:
            return False
        try:
            return await self._fs.find(*place) is None
        except FsError as e:
            return e.errno == errno.ENOENT  # the directory is gone too

    async def run(self) -> None:
        """Release pins as they expire, until cancelled.

        No OPEN is served while this process is stopped or starved of CPU, so after such a pause all
        pins get their full time again.
        """
        pins = self._pins
        least = 0.0
        while True:
            while len(pins) <= MAX_PINS:
                self._wake = trio.Event()
                until = max(pins[0][0], least) if pins else math.inf
                with trio.move_on_at(until) as scope:
                    await self._wake.wait()
                if scope.cancelled_caught:
                    if (now := trio.current_time()) <= until + STALL_THRESHOLD:
                        break
                    least = now + PIN_SECONDS
            await self._unpin_oldest()

    async def unpin_all(self) -> None:
        """Release all pins before the mount ends."""
        while self._pins:
            await self._unpin_oldest()

    async def _unpin_oldest(self) -> None:
        _, file = self._pins.popleft()
        self._names.pop(file.ino, None)
        if self._on_pin and not self.pin_count(file.ino):
            self._on_pin(file.ino, False)
        try:
            await self._fs.files.close(file)
        except DfsError as e:  # an orphan that stays is purged by another session
            log.warning("inode %x was not closed cleanly: %s", file.ino, e)
