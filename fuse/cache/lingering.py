"""Files without a name that the kernel still refers to: they keep their content until it stops.

A bind mount of a file and an O_PATH descriptor refer to an inode without opening it, and a program
may open the file through them long after it was replaced or removed. The mount cannot see such a
reference. It only sees that the kernel has not sent FORGET. So a file that loses its last name
counts as open until FORGET, which normally follows at once, and is purged then.

When another client removes the name, the kernel keeps the inode in its cache although nothing uses
it. FUSE_NOTIFY_PRUNE makes it drop exactly such inodes. Before Linux 6.18 no notification does that
without harm (see `dfs.fuse.cache.invalidator`), so there only this mount's own removals linger.
"""

import logging
from collections import deque
from collections.abc import Awaitable, Callable
from typing import NamedTuple

import trio

from dfs.client.data.openfile import OpenFile
from dfs.client.filesystem import FileSystem
from dfs.errors import DfsError
from dfs.fuse.cache.inodes import InodeTable
from dfs.fuse.cache.invalidator import Invalidator

log = logging.getLogger(__name__)

PAUSE = 0.02  # seconds between two purges, so that many removals share one turn of the task
PROMPT = 0.1  # seconds after a removal in which the FORGET of an unused inode is waited for
BRIEF = 0.5  # seconds of holding a file that do not delay its purge by the client that removed it
AGAIN = 1.0  # seconds between requests to the kernel to drop the inodes that it no longer uses


class _Held(NamedTuple):
    file: OpenFile
    since: float
    ours: bool  # this mount has removed it, or created it without a name


class LingeringFiles:
    """Holds such files open; call from the loop."""

    def __init__(
        self,
        fs: FileSystem,
        inodes: InodeTable,
        invalidator: Invalidator,
        on_pin: Callable[[int, OpenFile | None], None] | None = None,
    ) -> None:
        """Nothing is held, and nothing is purged before `run`."""
        self._fs = fs
        self._inodes = inodes
        self._invalidator = invalidator
        self._held: dict[int, _Held] = {}
        self._due: deque[tuple[OpenFile, bool]] = (
            deque()
        )  # to be closed, and whether to be purged here
        self._closing = trio.Lock()
        self._closed = 0
        self._wake = trio.Event()
        self._make_room: Callable[[], Awaitable[bool]] | None = None
        self._on_pin = on_pin

    def __contains__(self, ino: object) -> bool:
        """Whether an inode is held."""
        return ino in self._held

    def pin(self, ino: int) -> None:
        """Hold an inode of the kernel that has no name, or is about to lose one on this mount."""
        if ino and ino not in self._held:
            self._add(self._fs.files.open(ino), ours=True)

    def release_if_linked(self, ino: int) -> None:
        """A change of its names has ended: release the inode unless it is a file without any."""
        held = self._held.get(ino)
        if held is not None and not held.file.orphan:
            self.release(ino)

    def removed_elsewhere(self, ino: int) -> None:
        """Another client has removed the last name of a file."""
        if ino not in self._held and self._invalidator.can_prune and self._in_kernel(ino):
            self._add(self._fs.files.open_orphan(ino), ours=False)
            self._invalidator.prune([ino])

    def _add(self, file: OpenFile, *, ours: bool) -> None:
        self._held[file.ino] = _Held(file, trio.current_time(), ours)
        if self._on_pin:
            self._on_pin(file.ino, file)
        self._wake.set()

    def _in_kernel(self, ino: int) -> bool:
        """Whether FORGET will come; only the kernel knows that of an earlier process's inodes."""
        if self._inodes.name_of(ino) is not None:
            return True
        return self._inodes.partial and self._invalidator.expire_attributes(ino)

    def release(self, ino: int) -> None:
        """The kernel has forgotten the inode, or it needs no holding."""
        held = self._held.pop(ino, None)
        if held is not None:
            if self._on_pin:
                self._on_pin(ino, None)
            self._due.append((held.file, held.ours or trio.current_time() > held.since + BRIEF))
            self._wake.set()

    async def run(self) -> None:
        """Purge the files that are released; until cancelled."""
        quota = self._fs.quota
        self._make_room, quota.make_room = quota.make_room, self._reclaim
        ask_at = trio.current_time() + AGAIN
        try:
            while True:
                with trio.move_on_after(AGAIN if self._held else float("inf")):
                    await self._wake.wait()
                await trio.sleep(PAUSE)
                self._wake = trio.Event()
                if trio.current_time() >= ask_at:
                    ask_at = trio.current_time() + AGAIN
                    self._ask()
                await self._close()
        finally:
            quota.make_room = self._make_room

    def _ask(self) -> None:
        """Have the kernel drop the inodes that only a stale name in its cache keeps."""
        prunes = self._invalidator.can_prune
        for ino, held in list(self._held.items()):
            if not (held.ours or prunes) or not self._in_kernel(ino):
                self.release(ino)
        if unused := [ino for ino, held in self._held.items() if held.file.handles == 1]:
            self._invalidator.prune(unused)

    async def _close(self) -> None:
        async with self._closing:
            while self._due:
                file, purge = self._due.popleft()
                try:
                    await self._fs.files.close(file, purge=purge)
                except DfsError as e:  # an orphan that stays is purged by another session
                    log.warning("inode %x was not closed cleanly: %s", file.ino, e)
                self._closed += 1

    async def catch_up(self) -> None:
        """Purge what was just removed, so that the volume's usage is right.

        A request that a program makes after unlink(2) can overtake the FORGET.
        """
        recent = trio.current_time() - PROMPT
        for ino, held in list(self._held.items()):
            if held.ours and held.since > recent and held.file.handles == 1:
                with trio.move_on_at(held.since + PROMPT):
                    while ino in self._held:  # noqa: ASYNC110 - rare, and an event would cost each removal
                        await trio.sleep(PAUSE / 20)
        if self._due or self._closing.locked():
            await self._close()

    async def _reclaim(self) -> bool:
        """The quota is used up: whether removed files that still counted are gone now."""
        before = self._closed
        await self.catch_up()
        freed = self._closed > before
        return (self._make_room is not None and await self._make_room()) or freed

    async def release_all(self) -> None:
        """Release everything: the kernel sends no FORGET when it unmounts."""
        for ino in list(self._held):
            self.release(ino)
        await self._close()
