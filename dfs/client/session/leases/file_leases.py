"""The right to buffer the bytes of a file, and the request for it; see `metadata/leader/LEASES.md`.

Any write lease on the file gives that right, and so does its oplock in a shared directory. A writer
that has neither takes a write lease on the file alone, without waiting for the planner.
"""

from collections.abc import Callable
from math import inf

import trio

from dfs.base.ids import Ino
from dfs.client.session.leases.lease_guard import LeaseGuard
from dfs.client.session.leases.lease_holder import LeaseHolder
from dfs.client.session.leases.lease_planner import PAUSE_MIN, Wish
from dfs.client.session.leases.own_leases import FileLeaseUse
from dfs.client.session.state import SessionState
from dfs.client.session.watcher import Watcher
from dfs.volume.grants.leases import MAX_FILE_LEASES
from dfs.volume.items import inode_key
from dfs.volume.trees.tree import Missing

ATTEMPTS = 4  # Another session's commit or grant can come between a recall and the request.
REQUEST_WAIT = 1.0  # seconds that a writer waits for the commit task
SPARE_AFTER = 1.0  # seconds without use after which a lease makes room for that of another file


class FileLeases:
    """Answers whether a session may buffer writes, and gets it that right."""

    def __init__(
        self,
        state: SessionState,
        holder: LeaseHolder,
        guard: LeaseGuard,
        watcher: Watcher,
        check_disks: Callable[[], None],
    ) -> None:
        """`check_disks` raises if full disks make a wait pointless."""
        self._state = state
        self._own_leases = state.own_leases
        self._subtrees = holder.subtrees
        self._guard = guard
        self._watcher = watcher
        self._check_disks = check_disks
        self._now = state.clock.monotonic
        self._refused: dict[Ino, float] = {}  # file -> until when it is not requested again

    def may_buffer(self, ino: Ino) -> bool:
        """Whether another session's use of the file would first make this one commit it."""
        own_leases = self._own_leases
        if (own := own_leases.volume) is not None:
            return own.takes_bytes and self._now() <= own_leases.valid_until
        for own in self._guard.protectors((ino,)):
            return own.takes_bytes
        if not self._state.lease_table.shared or self._subtrees.buffers.is_handing_over(ino):
            return False
        # The return of one shared lease ends the oplocks in all directories.
        leases = own_leases.subtrees.values()
        is_stable = all(own.takes_bytes for own in leases if own.row.shared)
        return is_stable and self._guard.oplocks.holds_file(ino)

    async def acquire(self, ino: Ino) -> None:
        """Try to get the right of `may_buffer`. Raises `FsError` if the leader does not answer."""
        state = self._state
        if self._now() < self._refused.get(ino, -inf):
            return
        give_up = self._now() + state.deadline
        attempts = 0
        while not self.may_buffer(ino):
            if attempts == ATTEMPTS or not self._may_request(ino):
                now = self._now()
                self._refused = {file: at for file, at in self._refused.items() if at > now}
                self._refused[ino] = now + PAUSE_MIN
                return
            try:
                await self._attempt(ino, give_up, is_repeated=attempts > 0)
                attempts += 1
            except Missing as e:
                await self._watcher.follower.fetch(e.hashes)

    async def _attempt(self, ino: Ino, give_up: float, *, is_repeated: bool) -> None:
        """Raises `Missing`."""
        state = self._state
        if (own := self._own_leases.volume) is not None:  # It is being returned, or has expired.
            with state.grace.limit(give_up):
                while self._own_leases.volume is own and not own.takes_bytes:
                    self._check_disks()
                    await state.pending.wait_change()
            await state.wait_fresh(give_up)
            return
        if directory := self._guard.oplocks.directory_of(ino):
            await self._attempt_oplock(ino, directory, give_up)
            return
        obstacles = dict.fromkeys(self._guard.roots(ino) or (), ino)
        is_contested = ino in obstacles or state.planner.is_paused(Wish(ino, True), self._now())
        queues = any(sid != state.sid for sid in state.lease_table.at(ino))
        if obstacles:
            await self._guard.clear(obstacles, give_up, self._check_disks)
        if (is_contested or is_repeated) and not queues:  # Others may be waiting for the file.
            await self._watcher.look(self._guard.recall_of(ino, ino))
        use = FileLeaseUse.TURN if is_contested else FileLeaseUse.WRITES
        with trio.move_on_after(REQUEST_WAIT):
            await self._subtrees.wish_for_file(ino, use)

    async def _attempt_oplock(self, ino: Ino, directory: Ino, give_up: float) -> None:
        """Do what a validated commit would: get the oplock, join the others, or recall them."""
        guard = self._guard
        own = self._subtrees.own.get(directory)
        if own is not None and own.takes_bytes:
            await self._subtrees.buffers.wait_answered(REQUEST_WAIT)
            await guard.oplocks.request((inode_key(ino),), acquire=True, keep=True)
        elif own is None and guard.shared.may_use(directory):
            await self._subtrees.join(directory)
        else:
            await guard.clear({directory: 0}, give_up, self._check_disks)

    def _may_request(self, ino: Ino) -> bool:
        may_share = self._guard.oplocks.may_acquire(ino)
        return may_share or (self._subtrees.may_request_file() and self._has_room())

    def _has_room(self) -> bool:
        """Whether the session may have another file's lease. If not, it returns the idle ones."""
        files = [own for own in self._subtrees.own.values() if own.use is not None]
        if len(files) < MAX_FILE_LEASES:
            return True
        idle_since = self._now() - SPARE_AFTER
        for own in files:
            if own.used_at < idle_since:
                self._own_leases.release(own)
        return False
