"""Removed files that the kernel still refers to, which keep their content until FORGET.

A bind mount or an O_PATH descriptor refers to an inode without opening it, and a program may open
the file through it long after its removal. The mount sees only that the kernel has not sent FORGET.
So a file that loses its last name is pinned as if it were open. FORGET normally follows at once,
and the file is then purged.

After a removal by another client, the kernel keeps the inode cached even if it is unused.
FUSE_NOTIFY_PRUNE evicts exactly such inodes. Before Linux 6.18 no notification does that safely, so
only this mount's own removals linger there.
"""

import logging
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

import trio

from dfs.base.clock import current_clock
from dfs.client.data.openfile import OpenFile
from dfs.client.filesystem import FileSystem
from dfs.errors import DfsError
from dfs.fuse.cache.inodes import InodeTable
from dfs.fuse.cache.invalidator import Invalidator

log = logging.getLogger(__name__)

PURGE_INTERVAL = 0.02  # seconds between purges, so that one wake-up serves many removals
PROMPT = 0.1  # seconds after a removal in which the FORGET of an unused inode is waited for
SHORT_PIN_TIME = 0.5  # seconds of pinning that do not delay the purge by the removing client
# seconds between requests to the kernel to drop the inodes that it no longer uses
PRUNE_INTERVAL = 1.0


class _Pin(NamedTuple):
    file: OpenFile
    since: float
    ours: bool  # this mount has removed it, or created it without a name


class LingeringFiles:
    """The removed files that are pinned for the kernel; use it only from the event loop."""

    def __init__(
        self,
        fs: FileSystem,
        inodes: InodeTable,
        invalidator: Invalidator,
        on_pin: Callable[[int, OpenFile | None], None] | None = None,
    ) -> None:
        """`on_pin` receives each pinned file, and None on release. Only `run` purges files."""
        self._fs = fs
        self._inodes = inodes
        self._invalidator = invalidator
        self._pins: dict[int, _Pin] = {}
        self._due: deque[tuple[OpenFile, bool]] = (
            deque()
        )  # to be closed, and whether to be purged here
        self._closing = trio.Lock()
        self._closed = 0
        self._wake = trio.Event()
        self._on_pin = on_pin
        self._now = current_clock()

    def __contains__(self, ino: object) -> bool:
        return ino in self._pins

    def pin(self, ino: int) -> None:
        """Pin an inode that has no name, or that this mount is about to remove a name of."""
        if ino and ino not in self._pins:
            self._add(self._fs.files.open(ino), ours=True)

    def release_if_linked(self, ino: int) -> None:
        """After a change of its names, release an inode unless it is an orphan."""
        pin = self._pins.get(ino)
        if pin is not None and not pin.file.orphan:
            self.release(ino)

    def removed_elsewhere(self, ino: int) -> None:
        """Another client has removed the last name of a file."""
        if ino not in self._pins and self._invalidator.can_prune and self._in_kernel(ino):
            self._add(self._fs.files.open_orphan(ino), ours=False)
            self._invalidator.prune([ino])

    def _add(self, file: OpenFile, *, ours: bool) -> None:
        self._pins[file.ino] = _Pin(file, self._now(), ours)
        if self._on_pin:
            self._on_pin(file.ino, file)
        self._wake.set()

    def _in_kernel(self, ino: int) -> bool:
        """Return whether a FORGET will come; for inherited inodes, this asks the kernel."""
        if self._inodes.name_of(ino) is not None:
            return True
        return self._inodes.partial and self._invalidator.expire_attributes(ino)

    def release(self, ino: int) -> None:
        """Unpin an inode and queue its file to be closed."""
        pin = self._pins.pop(ino, None)
        if pin is not None:
            if self._on_pin:
                self._on_pin(ino, None)
            self._due.append((pin.file, pin.ours or self._now() > pin.since + SHORT_PIN_TIME))
            self._wake.set()

    async def run(self) -> None:
        """Purge the files that are released; until cancelled."""
        ask_at = self._now() + PRUNE_INTERVAL
        while True:
            with trio.move_on_after(PRUNE_INTERVAL if self._pins else float("inf")):
                await self._wake.wait()
            await trio.sleep(PURGE_INTERVAL)
            self._wake = trio.Event()
            if self._now() >= ask_at:
                ask_at = self._now() + PRUNE_INTERVAL
                self._prune_unused()
            await self._close()

    def _prune_unused(self) -> None:
        """Have the kernel drop the inodes that only a stale name in its cache keeps."""
        prunes = self._invalidator.can_prune
        for ino, pin in list(self._pins.items()):
            if not (pin.ours or prunes) or not self._in_kernel(ino):
                self.release(ino)
        if unused := [ino for ino, pin in self._pins.items() if pin.file.handles == 1]:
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
        recent = self._now() - PROMPT
        for ino, pin in list(self._pins.items()):
            if pin.ours and pin.since > recent and pin.file.handles == 1:
                with trio.move_on_at(pin.since + PROMPT):
                    while ino in self._pins:  # noqa: ASYNC110 - rare, and an event would cost each removal
                        await trio.sleep(PURGE_INTERVAL / 20)
        if self._due or self._closing.locked():
            await self._close()

    async def reclaim(self) -> bool:
        """Purge released files because the quota is exhausted; return whether space was freed."""
        before = self._closed
        await self.catch_up()
        return self._closed > before

    async def release_all(self) -> None:
        """Release everything: the kernel sends no FORGET when it unmounts."""
        for ino in list(self._pins):
            self.release(ino)
        await self._close()
