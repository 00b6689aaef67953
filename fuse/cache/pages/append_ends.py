"""Finding out whether the write(2) of a split append has ended.

The kernel does not mark the last part of a write, and a writer can stall between two parts for any
time. A commit in that pause would let another client's append land inside the write.

The writer holds the inode's lock throughout. Any other request that the kernel sends under that
lock therefore proves the end. If none arrives within 0.25 s, a helper process causes one: the
SETATTR of `dfs.fuse.cache.pages.kept_pages`, which changes nothing. While the mount delays its
reply to that request, no append can begin.
"""

import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import NamedTuple

import trio

from dfs.client.data.openfile import OpenFile
from dfs.client.filesystem import FileSystem
from dfs.errors import DfsError
from dfs.fuse.cache.outdated import OutdatedInodes
from dfs.fuse.cache.pages.appends import AppendTracker
from dfs.fuse.cache.pages.kept_pages import DELIVERY_ATIME, HELPER_IDLE
from dfs.fuse.processes.prober import StatProber

log = logging.getLogger(__name__)

COMMIT_HEAD_START = 0.001  # seconds; any sleep lets a task that is already awake run first


class _Pause(NamedTuple):
    began: trio.Event
    ended: trio.Event


class AppendEnds:
    """The split appends for whose end a commit is waiting."""

    def __init__(self, fs: FileSystem, appends: AppendTracker, outdated: OutdatedInodes) -> None:
        """`outdated` knows the paths of inodes."""
        self._fs = fs
        self._appends = appends
        self._outdated = outdated
        self._wanted: dict[OpenFile, None] = {}  # oldest first
        self._became_wanted = trio.Event()
        self._pauses: dict[int, list[_Pause]] = {}  # that have yet to begin, by inode
        self.awaits_helper = False  # Its requests must then be served.

    def has_unfinished(self) -> bool:
        """Return whether an append to any file may have a further part."""
        return any(file.append_rest is not None for file in self._fs.files.dirty.files.values())

    def inode_locked(self, ino: int) -> bool:
        """Note a request whose caller has the inode's lock. Return whether that ends an append.

        Each such request that may wait for a commit must call this, because it blocks the helper.
        """
        file = self._fs.files.dirty.files.get(ino)
        if file is None or file.append_rest is None:
            return False
        file.end_append()
        return True

    @asynccontextmanager
    async def paused(self, ino: int) -> AsyncIterator[None]:
        """Keep this mount's programs from writing an open file, if the helper can lock it."""
        pause = _Pause(began=trio.Event(), ended=trio.Event())
        file = self._fs.files.table.files.get(ino)
        try:
            if file is not None and self._fs.files.commits.find_append_end is not None:
                self._pauses.setdefault(ino, []).append(pause)
                self._want(file)
                await pause.began.wait()
            yield
        finally:
            pause.ended.set()

    async def serve_pauses(self, ino: int) -> None:
        """Delay a request of the helper, which has the inode's lock, for the pauses that wait."""
        pauses = self._pauses.pop(ino, [])
        for pause in pauses:
            pause.began.set()
        for pause in pauses:
            await pause.ended.wait()

    async def run(self, helper: StatProber, device: str) -> None:
        """Serve the commits until cancelled. `device` is the mount's, as MAJOR:MINOR."""
        commits = self._fs.files.commits
        commits.find_append_end = self._want
        try:
            while True:
                with trio.move_on_after(HELPER_IDLE):
                    await self._became_wanted.wait()
                if not self._wanted:
                    helper.close()
                    await self._became_wanted.wait()
                self.awaits_helper = True
                while self._wanted:
                    file = next(iter(self._wanted))
                    del self._wanted[file]
                    pauses = [*self._pauses.get(file.ino, ())]
                    await self._probe(file, helper, device)
                    if pauses and not pauses[0].began.is_set():  # The file is out of reach.
                        await self.serve_pauses(file.ino)
                self.awaits_helper = False
                self._became_wanted = trio.Event()
        finally:
            commits.find_append_end = None
            helper.close()

    def _want(self, file: OpenFile) -> None:
        self._wanted[file] = None
        self._became_wanted.set()

    async def _probe(self, file: OpenFile, helper: StatProber, device: str) -> None:
        if file.append_rest is None and file.ino not in self._pauses:
            return
        try:
            path = await self._outdated.path_of(file.ino)
        except DfsError as e:  # The helper has other ways to the file.
            log.debug("path of inode %x: %s", file.ino, e)
            path = b""
        await helper.wait_started()
        if not self._fs.files.is_open(file.ino):  # The helper alone would keep the mount busy.
            file.end_append()
            return
        rest = file.append_rest
        # The writer's descriptor spares a lookup, for which a waiting rename may have the lock.
        pid = self._appends.writer_of(file.ino)
        is_reached = await helper.pass_inode_lock(file.ino, path, pid, device, DELIVERY_ATIME)
        # The kernel may have refused the SETATTR by itself, but only after taking the lock. That
        # proves nothing about a part that has arrived since, which may begin the next write.
        if file.append_rest is rest or not is_reached:
            file.end_append()
