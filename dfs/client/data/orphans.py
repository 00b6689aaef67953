"""Purging orphans: files without a name that nobody has open any more.

An orphan does not say who has it open.  While no other session is open it is purged with its last
close.  Else it waits, together with others, until the home says that all have read of its removal
and who has it open (`Session.ask_held`): one question and one transaction for hundreds.

Whoever removes a file, or closes it last, sees to it that it is purged.  What clients left that are
gone is looked for when a session ends, and now and then: a client that was killed ends no session.
"""

import logging
import math
from collections.abc import Iterable, Sequence
from functools import partial

import trio

from dfs.client.data.files import Files
from dfs.client.posix.namespace import Namespace
from dfs.client.session.session import Session
from dfs.errors import FsError
from dfs.volume import items
from dfs.volume.view import Txn

log = logging.getLogger(__name__)

GRACE = 5.0  # seconds between the end of a session and the look for what it left
MOMENT = 1.0  # seconds that orphans wait for company; by then others have read of them
REST = 30.0  # seconds between questions about those that somebody has open, and between looks
BLIND = 600.0  # seconds after which an orphan is purged if the home cannot tell who has it open
AT_ONCE = 200  # orphans in one transaction
MOST = 20_000  # that are remembered; the others are found when there is room
PATIENCE = 2.0  # seconds that who needs room waits for others to read of what was removed


class _Left:
    """An orphan that nobody has open here."""

    __slots__ = ("ours", "since")

    def __init__(self, since: float, *, ours: bool) -> None:
        """`ours`: it was removed or closed here, so it is known not to be an older program's."""
        self.since = since
        self.ours = ours


class OrphanPurger:
    """Purges what was left here and what was left by others; see the module's docstring."""

    def __init__(self, session: Session, namespace: Namespace, files: Files) -> None:
        """Compose; nothing happens before `run`, except for who has the volume to itself."""
        self._session = session
        self._namespace = namespace
        self._files = files
        self._clock = session.cluster.clock
        self._random = session.cluster.random
        self._new: dict[int, _Left] = {}
        self._waiting: dict[int, _Left] = {}  # known to the journal by entry `_seq`
        self._seq = 0
        self._look_at = float("-inf")  # when to look for what others left
        self._wanted = True  # to look, though nobody else is there
        self._after = b""  # the key up to which the last look came, b"" for all
        self._ask_at = math.inf
        self._pause = MOMENT
        self._vain_until = float("-inf")  # nobody who needs room waits before
        self._changed = trio.Event()
        self._one = trio.Lock()
        files.leave = self.leave
        session.on_closed(self._on_closed)

    def _on_closed(self, _sids: Sequence[int]) -> None:
        # All that are left hear of it: the first to look finds something, the others nothing.
        self._look_at = self._clock.monotonic() + GRACE * self._random.uniform(1.0, 1.4)
        self._wanted = True
        self._changed.set()

    async def leave(self, ino: int) -> None:
        """An orphan is closed here, or was not open: purge it, some time."""
        now = self._clock.monotonic()
        if not self._session.company:
            try:
                await self._purge([ino])
            except FsError as e:
                log.warning("orphan inode %x cannot be removed yet: %s", ino, e)
            else:
                return
        if len(self._new) + len(self._waiting) < MOST:
            self._new[ino] = _Left(now, ours=True)
        else:
            self._wanted = True
        self._pause, self._vain_until = MOMENT, float("-inf")
        if self._ask_at > now + MOMENT:
            self._ask_at = now + MOMENT
            self._changed.set()

    async def run(self, after: trio.Event | None = None) -> None:
        """Until cancelled; begins when `after` is set.

        A client that redoes the uncommitted work of a killed one must do that first: the work may
        give a name to a file that is an orphan in the journal.
        """
        if after is not None:
            await after.wait()
        while True:
            now = self._clock.monotonic()
            due = min(self._look_at, self._ask_at)
            if due > now:
                self._changed = trio.Event()
                with trio.move_on_after(due - now):
                    await self._changed.wait()
                continue
            try:
                if now >= self._look_at:
                    self._look_at = now + REST * self._random.uniform(1.0, 1.4)
                    if self._wanted or self._session.company:
                        self._wanted = False
                        await self.look()
                if await self.purge() and (self._after or self._wanted):
                    self._look_at, self._wanted = now, True
            except FsError as e:
                log.info(
                    "orphan inodes of volume %s cannot be removed yet: %s",
                    self._session.volume.hex(),
                    e,
                )
                self._ask_at = self._clock.monotonic() + REST

    async def look(self) -> int:
        """Find the orphans that there are, or as many; returns how many are not open here."""
        group, after = items.group(items.ADMIN_INO, items.ORPHAN), self._after
        room = max(1, MOST - len(self._new) - len(self._waiting))
        keys = [
            key for key, _ in await self._session.read(lambda txn: txn.scan(group, after, room))
        ]
        self._after = keys[-1] if len(keys) == room else b""
        found = [i for i in map(items.suffix_u64, keys) if not self._files.is_open(i)]
        now = self._clock.monotonic()
        for ino in found:
            if ino not in self._waiting:
                self._new.setdefault(ino, _Left(now, ours=False))
        return len(found)

    async def purge(self) -> int:
        """Remove what may be removed now; returns how many."""
        async with self._one:
            purged = await self._purge(await self._free())
            if self._gather() or purged:
                self._pause = MOMENT
            waits = bool(self._new or self._waiting)
            self._ask_at = self._clock.monotonic() + self._pause if waits else math.inf
            self._pause = min(2 * self._pause, REST)
            return purged

    def _gather(self) -> bool:
        """Those that are in the journal by now can be asked for, the next time; whether any."""
        view = self._session.view
        ready = [ino for ino in self._new if view.journaled(items.orphan_key(ino))]
        if ready:
            self._seq = view.seq
        for ino in ready:
            self._waiting[ino] = self._new.pop(ino)
        return bool(ready)

    async def _free(self) -> list[int]:
        """Those that nobody has open."""
        session, is_open = self._session, self._files.is_open
        if not session.company:
            self._waiting.update(self._new)
            self._new.clear()
        for ino in [ino for ino in self._waiting if is_open(ino)]:
            del self._waiting[ino]  # its last close will say so
        if not self._waiting:
            return []
        if not session.company:
            return [ino for ino, left in self._waiting.items() if left.ours or session.last]
        held = await session.ask_held(self._seq)
        if held is None:
            before = self._clock.monotonic() - BLIND
            return [i for i, left in self._waiting.items() if left.ours and left.since < before]
        for ino in held.inos:  # who closes it last will see to it, or it will be found
            self._waiting.pop(ino, None)
        free = [ino for ino in self._waiting if held.allows_deleting(ino)]
        return free if held.all_writers_report else [ino for ino in free if self._waiting[ino].ours]

    async def _purge(self, inos: Iterable[int]) -> int:
        """Remove orphans for good; returns how many there were."""
        purged, left = 0, list(inos)
        while left:
            part, left = left[:AT_ONCE], left[AT_ONCE:]
            purged += await self._session.transact(partial(self._remove, part))
            for ino in part:
                self._waiting.pop(ino, None)
        return purged

    def _remove(self, inos: Sequence[int], txn: Txn) -> int:
        return sum([self._namespace.purge(txn, ino) for ino in inos])

    async def make_room(self) -> bool:
        """The volume's quota is used up: purge what can be purged now; whether anything was."""
        now = self._clock.monotonic()
        if now < self._vain_until or not await self.look():
            return False
        self._gather()
        while not await self.purge():
            if self._clock.monotonic() > now + PATIENCE:
                self._vain_until = self._clock.monotonic() + REST
                return False
            await trio.sleep(PATIENCE / 10)
            await self.look()  # other mounts hold a removed file for a moment, and `purge` skips it
        return True
