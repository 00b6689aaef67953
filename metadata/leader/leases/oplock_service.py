"""Waiting for the owners of oplocks, during one term; see ../OPLOCKS.md.

An *oplock* is the exclusive right to one name or file in a directory with shared leases. A session
gives each request for oplocks a `serial` number, by which it later releases them. Serial 0 asks for
no oplock, but only for a *flush*: the owners commit the operations that they have acknowledged. The
leader asks a holder to flush with a *ticket* (`notices.py`).

The sessions in `table.unknown` may own any oplock, from an earlier leader or from a predecessor. No
other session gets an oplock until they have released those.
"""

from collections.abc import Collection, Sequence

from dfs.base.clock import Clock
from dfs.base.ids import NO_SESSION, Ino, SessionId
from dfs.errors import InvalidArgument
from dfs.metadata.leader.core import LeaderCore
from dfs.metadata.leader.leases.oplock_table import OplockTable
from dfs.metadata.leader.leases.recall import RECALL_WAIT, LeaseRecall
from dfs.volume.grants.leases import ANY_FILE
from dfs.volume.grants.sharing import EVERYTHING, MAX_KEYS
from dfs.volume.items import GROUP_SIZE

# A key is empty, which stands for all oplocks, or is that of an inode or of a directory entry.
_KEY_SIZES = frozenset((len(EVERYTHING), GROUP_SIZE, GROUP_SIZE + 8))


class _Flushes:
    """The flushes that one request has asked for."""

    def __init__(self, core: LeaderCore, recall: LeaseRecall, files: Collection[Ino]) -> None:
        """The holders also commit the buffered writes of `files`."""
        self._files = files
        self._core = core
        self._recall = recall
        self._tickets: dict[SessionId, int] = {}
        self._due: dict[SessionId, int] = {}  # the operation up to which a holder must commit

    def is_done(self, holder: SessionId) -> bool:
        """Whether the holder has flushed since the first call, which asks it to."""
        if holder not in self._tickets:
            self.ask(holder)
        if holder not in self._due:
            self._due |= self._recall.notices.answer(holder, self._tickets[holder])
        return holder in self._due and self._core.sessions[holder].no >= self._due[holder]

    def ask(self, holder: SessionId) -> None:
        """Ask the holder for a new flush."""
        self._tickets[holder] = self._recall.post_ticket(holder, files=self._files)
        self._due.pop(holder, None)


class OplockService:
    """Grants oplocks, and makes their owners flush. Its waits raise `Busy` after a second."""

    def __init__(self, core: LeaderCore, recall: LeaseRecall, clock: Clock) -> None:
        self.table = OplockTable(core.leases.sharers)
        self._core = core
        self._leases = core.leases
        self._recall = recall
        self._now = clock.monotonic
        self._queue: dict[_Flushes, frozenset[bytes]] = {}  # waiting requests, the oldest first

    def succeeded(self, successor: SessionId) -> None:
        """Record a successor, which redoes the operations under its predecessor's oplocks."""
        if successor in self._leases.sharers:
            self.table.unknown[successor] = None

    def note_release(self, sid: SessionId, have: int, serial: int, upto: int, *kept: int) -> None:
        """Apply the release in a `vol.tail`, after its answer to a ticket.

        The session releases its requests up to the serial number `upto`, except those in `kept`.
        `serial` is its newest request, and `have` is the last journal entry that it has.
        """
        if have > self._core.seq:  # A newer leader has the changes that this one would not send.
            return
        if self._recall.notices.answer(sid, 1):  # It has answered some ticket of this term.
            self.table.note_answer(sid, serial)
        self.table.release(sid, upto, set(kept))
        if self._queue:
            self._recall.wake()

    def acquire_nowait(self, sid: SessionId, serial: int, keys: Sequence[bytes]) -> bool:
        """Grant oplocks if `serial` is not 0, no other session owns one, and no request waits."""
        if len(keys) > MAX_KEYS or not _KEY_SIZES.issuperset(map(len, keys)):
            raise InvalidArgument(f"a request names at most {MAX_KEYS} keys of entries or inodes")
        if not serial or self._queue or self.table.owners(keys) - {sid}:
            return False
        return self._may_grant(sid) and self.table.grant(sid, serial, keys)

    async def serve(self, sid: SessionId, serial: int, keys: Sequence[bytes]) -> bool:
        """Grant oplocks if `serial` is not 0. False means that their owners have only flushed."""
        if self.acquire_nowait(sid, serial, keys):
            return True
        deadline = self._now() + RECALL_WAIT
        if serial and await self._acquire_oplocks(sid, serial, keys, deadline):
            return True
        # The sessions in `table.unknown` release no oplock of a file with buffered writes.
        await self._flush(sid, keys, (ANY_FILE,) if serial else _inodes_of(keys), deadline)
        return False

    def _may_grant(self, sid: SessionId) -> bool:
        return sid in self._leases.sharers and self.table.unknown.keys() <= {sid}

    async def _acquire_oplocks(
        self, sid: SessionId, serial: int, keys: Sequence[bytes], deadline: float
    ) -> bool:
        """Wait in line for the keys. Return False if `sid` may not get oplocks now."""
        # Only the sessions that own one of the keys during the whole wait are recalled.
        stuck = self.table.owners(keys) - {sid}
        # A name may have been granted together with any file.
        flushes = _Flushes(self._core, self._recall, (ANY_FILE,))
        self._queue[flushes] = frozenset(keys)
        try:
            while self._may_grant(sid):
                owners = self.table.owners(keys) - {sid}
                if not (owners or self._is_behind(sid, flushes)):
                    return self.table.grant(sid, serial, keys)
                for owner in owners:
                    if flushes.is_done(owner):  # The answer to the next ticket has the release.
                        flushes.ask(owner)
                stuck &= owners
                await self._wait(sid, stuck, deadline)
            return False
        finally:
            if self._queue.pop(flushes) and self._queue:
                self._recall.wake()

    def _is_behind(self, sid: SessionId, request: _Flushes) -> bool:
        """Whether an earlier request wants one of the keys, and is not itself waiting for `sid`."""
        keys = self._queue[request]
        for earlier, wanted in self._queue.items():
            if earlier is request:
                break
            if not keys.isdisjoint(wanted) and sid not in self.table.owners(wanted):
                return True
        return False

    def _writers_of(self, keys: Sequence[bytes]) -> set[SessionId]:
        """The sessions that may have changed these items, or anything in these directories."""
        found = self.table.owners(keys)
        leases = self._leases
        for key in keys:
            # This selects the empty key and the keys of inodes, which begin with the inode number.
            if len(key) <= GROUP_SIZE:
                holders = leases.shared.get(int.from_bytes(key[:8]), ()) if key else leases.sharers
                found.update(filter(self.table.has_oplocks, holders))
        return found

    async def _flush(
        self, sid: SessionId, keys: Sequence[bytes], files: Collection[Ino], deadline: float
    ) -> None:
        """Wait until the journal has what the owners had acknowledged when the request arrived."""
        flushes = _Flushes(self._core, self._recall, files)
        writers = self._writers_of(keys)
        while writers or self.table.unknown:
            writers &= self._writers_of(keys)  # A release also proves that the journal has it.
            holders = writers.union(self.table.unknown) - {sid}
            if not (pending := [holder for holder in holders if not flushes.is_done(holder)]):
                return
            await self._wait(sid, pending, deadline)

    async def _wait(self, sid: SessionId, stuck: Collection[SessionId], deadline: float) -> None:
        """Wait for news. At the deadline, recall the `stuck` holders, which revokes dead ones."""
        if self._now() >= deadline:
            self._recall.recall_shared(stuck, sid)
            raise self._recall.busy_error(next(iter(stuck), NO_SESSION))
        await self._recall.wait_for_change(deadline)


def _inodes_of(keys: Sequence[bytes]) -> list[Ino]:
    return [int.from_bytes(key[:8]) for key in keys if len(key) == GROUP_SIZE]
