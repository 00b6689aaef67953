"""Locks on files, of the programs of one client: asked for at the volume's home, or answered here.

The home knows what all sessions have (`dfs.metadata.leader.lock_service`).  This side keeps what its own
programs were granted, because a home that takes over knows nothing and asks.  Who holds the
volume's delegation is lent the table when nobody else has a lock: then nothing is sent.  So it is,
too, where the homes are of a version that knows no locks: those hold on this machine only.

Requests are numbered and one is under way at a time; what is asked for meanwhile goes into the
next.  An answer is sure to be the last word on what it is about, as `Committer` has it for commits.
Who waits for his turn is told by a long poll beside them.  What its answers say counts unless all
our locks were told since it began, or are being told: the home forgets what we do not name.

Whoever is told that he has a lock sees all that was committed before.  To unlock waits for nothing:
what was written under the lock was committed before (`dfs.client.data.filelocks`).

When the session is lost, others may have what was locked.  It is remembered (`lost`) until whoever
had it unlocks or closes, and his files refuse him until then.
"""

import errno
import logging
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Any

import trio

from dfs.client.session.feed import Entries
from dfs.client.session.local_locks import LocalLocks, PendingLockRequest
from dfs.client.session.router import ATTEMPT_TIMEOUT
from dfs.client.session.state import SessionState
from dfs.errors import DfsError, Fenced, FsError, UnknownMethod
from dfs.volume.lock_requests import (
    DONE,
    FREE,
    HAVE,
    LEAVE,
    MAX_REQUESTS,
    QUEUED,
    TEST,
    LockResult,
    make_request,
    parts,
)
from dfs.volume.locks import LockTable, LockTarget, RangeLock

log = logging.getLogger(__name__)

POLL = 0.5  # seconds that the home may hold a question
APART = 10.0  # seconds after which homes that knew no locks are asked again


class LockClient:
    """See the module's docstring."""

    def __init__(self, standing: SessionState) -> None:
        """Nothing is locked."""
        self.lost = LockTable()
        self._standing = standing
        self._clock = standing.clock
        self._here = LocalLocks()  # its table has what programs were granted, whoever did it
        self._asks: deque[PendingLockRequest] = deque()  # to be sent
        self._sent: list[PendingLockRequest] = []
        self._waits: dict[int, PendingLockRequest] = {}  # queued at the home
        self._lent = 0  # epoch of the delegation under which the table is ours
        self._apart = float("-inf")  # until when there is no use in asking the homes
        self._known = True  # whether the home knows what we have
        self._wanted = False  # whether it wants to, or has to
        self._no = self._tickets = 0  # of the last request, and what was asked for last
        self._told = 0  # how often all was told
        self._book = 1  # what the home calls the book that it is told for
        self._work = trio.lowlevel.ParkingLot()
        self._queued = trio.lowlevel.ParkingLot()
        self._poll = trio.CancelScope()
        standing.on_opened.append(self._opened)
        standing.on_fenced.append(self._fenced)
        standing.on_asked.append(self._asked)

    # ------------------------------------------------------------------ for files

    async def request(self, what: int, place: LockTarget, lock: RangeLock) -> LockResult:
        """TAKE, WAIT for or TEST a lock; outcomes are those of `dfs.volume.lock_requests`.

        Whoever is cancelled has not got it.  Raises `FsError` EIO without an answer of a majority.
        """
        self._standing.check()
        if what != TEST and self.answers_locally and self._here.take(place, lock):
            return DONE
        wish = self._wish(what, place, lock)
        self._begin(wish)
        try:
            await wish.wait()
        except trio.Cancelled:
            self._withdraw(wish)
            raise
        return wish.outcome

    def unlock(self, place: LockTarget, lock: RangeLock) -> None:
        """Unlock a range; the home hears of it in time."""
        if self.lost:
            self.lost.free(place, lock)
        if self.answers_locally:
            self._here.free(place, lock)
            return
        self._here.table.drop(place, lock)  # what is told before it is sent must not have it
        self._begin(self._wish(FREE, place, lock))

    def keep_local(self) -> None:
        """No home is ever asked: locks hold among the users of this session."""
        self._apart = float("inf")

    def __bool__(self) -> bool:
        """Whether anybody here has a lock or waits for one."""
        return bool(self._here.table or self._waits or self._asks or self._sent)

    def holds(self, place: LockTarget, owner: int) -> bool:
        """Whether an owner has a lock."""
        return owner in [lock.owner[1] for lock in self._here.table.at(place)]

    def locks_on(self, ino: int) -> list[tuple[LockTarget, RangeLock]]:
        """What is locked of a file, by whomever here."""
        table = self._here.table
        return [
            (p, lock)
            for p in (LockTarget(ino, False), LockTarget(ino, True))
            for lock in table.at(p)
        ]

    def adopt(self, held: Sequence[tuple[LockTarget, RangeLock]]) -> None:
        """The programs of the session before are ours, and this is what they have locked."""
        for place, lock in held:
            self._here.table.put(place, lock)
        if self._apart < float("inf"):  # else no home is ever asked
            self._known, self._wanted = False, bool(held)

    def wake(self) -> None:
        """The home may hear of us from now on."""
        self._work.unpark_all()

    # ------------------------------------------------------------------ asking

    def _wish(self, what: int, place: LockTarget, lock: RangeLock) -> PendingLockRequest:
        self._tickets += 1
        return PendingLockRequest(make_request(what, self._tickets, place, lock))

    def _begin(self, wish: PendingLockRequest) -> None:
        if self.answers_locally:
            self._here.do(wish)
        else:
            self._asks.append(wish)
            self._work.unpark_all()

    def _again(self, wishes: Iterable[PendingLockRequest]) -> None:
        """Ask for these first, but for those that nobody waits for any more."""
        left = [w for w in wishes if w.asked[0] == FREE or not w.abandoned]
        self._asks.extendleft(reversed(left))

    @property
    def answers_locally(self) -> bool:
        """Whether what is asked now is answered here, at once."""
        if self._asks or self._wanted:
            return False
        return (self._is_lent and self._standing.freshness.now) or self._is_apart

    @property
    def _is_lent(self) -> bool:
        held = self._standing.lease
        return self._lent > 0 and held.epoch == self._lent and not held.recalled

    @property
    def _is_apart(self) -> bool:
        return self._clock.monotonic() < self._apart

    def _withdraw(self, wish: PendingLockRequest) -> None:
        """Who asked was cancelled."""
        if self._here.withdraw(wish):
            return
        if wish in self._asks:
            self._asks.remove(wish)
        elif self._waits.pop(wish.asked[1], None) is not None:
            self._leave(wish)
        # else it is under way, and its answer finds nobody

    def _leave(self, wish: PendingLockRequest) -> None:
        """Take a wish out of the home's queue."""
        self._asks.append(PendingLockRequest((LEAVE, *wish.asked[1:])))
        self._work.unpark_all()

    # ------------------------------------------------------------------ sessions

    def _opened(self) -> None:
        self._work.unpark_all()
        self._queued.unpark_all()

    def _asked(self) -> None:
        """The home wants to know what we have."""
        self._known, self._wanted = False, True
        self._work.unpark_all()

    def _fenced(self, _held: bool, _inos: set[int]) -> None:
        """What we had is gone; who waits without having lost anything goes on waiting."""
        for place, lock in [*self._here.table.held()]:
            self.lost.put(place, lock)
        waiting = [*self._here.drain(), *self._sent, *self._waits.values(), *self._asks]
        waiting.sort(key=lambda wish: wish.asked[1])
        self._here = LocalLocks()
        self._asks.clear()
        self._sent, self._waits = [], {}
        self._lent, self._known, self._wanted = 0, True, False
        self._poll.cancel()
        ended = self._standing.ended
        for wish in waiting:
            place, lock = parts(0, wish.asked)
            if ended or any(other.owner == lock.owner for other in self.lost.at(place)):
                wish.resolve(
                    FsError(ended or "the session was lost, and its locks were released", errno.EIO)
                )
            elif not wish.abandoned:
                self._asks.append(wish)

    # ------------------------------------------------------------------ the requests

    async def run(self) -> None:
        """Send what is asked for; until cancelled."""
        standing = self._standing
        while True:
            idle = not (self._asks or self._wanted)
            if standing.over or idle or not standing.recovery.recovered:
                await self._work.park()
            elif self._is_lent or (self._is_apart and not self._wanted):
                try:
                    if self._is_lent and not standing.freshness.now:
                        await standing.wait_fresh(self._clock.monotonic() + standing.deadline)
                        continue
                except FsError as e:
                    self._refuse(e)
                self._wanted = False
                while self._asks:
                    self._here.do(self._asks.popleft())
            else:
                await self._send()

    async def _send(self) -> None:
        """One request, until it is answered."""
        standing = self._standing
        if self._lent or self._apart > float("-inf"):  # others may have locks from now on
            self._lent, self._apart, self._known = 0, float("-inf"), False
            self._again(self._here.drain())
        whole = not self._known
        if whole:
            self._told += 1
            self._wanted = False
            asks = tuple(make_request(HAVE, 0, *held) for held in self._here.table.held())
        else:
            self._wanted = False
            self._sent = [self._asks.popleft() for _ in range(min(MAX_REQUESTS, len(self._asks)))]
            asks = tuple(wish.asked for wish in self._sent)
            if not asks:
                return
        self._no += 1
        book = self._book if whole else 0
        generation, give_up, attempt = standing.generation, self._clock.monotonic(), 0
        give_up += standing.deadline
        while generation == standing.generation and not standing.over:
            request = (standing.volume, standing.sid, self._no, standing.view.seq, book, asks)
            try:
                outcomes, epoch, seq, news, owner = await standing.router.ask(
                    "vol.lock", request, timeout=ATTEMPT_TIMEOUT
                )
                standing.router.note_leader(owner)
                if not await self._see(seq, news, generation):
                    return
            except Fenced as e:
                standing.lose(str(e), generation)
            except UnknownMethod:
                self._go_apart()
                return
            except DfsError as e:
                log.debug("locks of volume %s: %s", standing.volume.hex(), e)
                if self._clock.monotonic() > give_up:
                    self._known, self._wanted = False, True  # who knows what became of it
                    self._refuse(standing.router.no_quorum(standing.deadline, e))
                    return
                attempt += 1
                await standing.router.back_off(attempt)
            else:
                self._landed(outcomes, epoch, whole=whole)
                return

    async def _see(self, seq: int, news: Entries, generation: int) -> bool:
        """Until the view has what was committed by then; whether the session is still that one."""
        standing = self._standing
        if generation == standing.generation and not standing.over:
            await standing.absorb(news)
        while generation == standing.generation and not standing.over:
            if standing.view.seq >= seq:
                return True
            await standing.freshness.look().wait()
        return False

    def _landed(self, outcomes: tuple[LockResult, ...] | None, epoch: int, *, whole: bool) -> None:
        sent, self._sent = self._sent, []
        if outcomes is None:
            self._known, self._wanted, self._book = False, True, epoch
            self._again(sent)
            return
        if whole:  # it knows nobody who waits
            self._known = True
            waits, self._waits = self._waits, {}
            self._again(waits.values())
            return
        for wish, outcome in zip(sent, outcomes, strict=True):
            self._answered(wish, outcome)
        if epoch and self._waits:  # one of them has his turn, and was not told: so ask again
            self._asked()
        else:
            self._lent = epoch

    def _answered(self, wish: PendingLockRequest, outcome: LockResult) -> None:
        what, ticket = wish.asked[:2]
        place, lock = parts(0, wish.asked)
        table = self._here.table
        if what == FREE:
            table.drop(place, lock)
        elif what == LEAVE:
            if outcome != DONE:  # it was granted meanwhile
                self._asked()
        elif what == TEST or outcome not in (DONE, QUEUED):
            if place.flock and what != TEST:
                table.drop(place, lock)
            wish.decide(outcome)
        elif outcome == QUEUED:
            if place.flock:
                table.drop(place, lock)
            if wish.abandoned:
                self._leave(wish)
                return
            self._waits[ticket] = wish
            self._poll.cancel()
            self._queued.unpark_all()
        elif wish.abandoned:
            self._asked()
        else:
            table.put(place, lock)
            wish.decide(DONE)

    def _go_apart(self) -> None:
        """The homes know no locks: they hold on this machine, as they did before."""
        self._apart = self._clock.monotonic() + APART
        self._known, self._wanted = False, False
        waits, self._waits = self._waits, {}
        sent, self._sent = self._sent, []
        self._again([*waits.values(), *sent])

    def _refuse(self, error: FsError) -> None:
        """Nobody can tell: whoever asked is told so."""
        for wish in (*self._sent, *self._asks):
            wish.resolve(error)
        self._sent = []
        self._asks.clear()

    # ------------------------------------------------------------------ turns

    async def follow(self) -> None:
        """Ask whose turn it is, as long as somebody waits; until cancelled."""
        standing = self._standing
        attempt = 0
        while True:
            if standing.over or not self._waits or not self._known:
                await self._queued.park()
                continue
            generation = standing.generation
            with trio.CancelScope() as self._poll:  # until somebody else waits, too
                try:
                    await self._take_turns()
                    attempt = 0
                except Fenced as e:
                    standing.lose(str(e), generation)
                except DfsError as e:
                    log.debug("locks of volume %s: %s", standing.volume.hex(), e)
                    if isinstance(e, UnknownMethod):
                        self._asked()
                    attempt += 1
                    await standing.router.back_off(attempt)

    async def _take_turns(self) -> None:
        standing, generation, told = self._standing, self._standing.generation, self._told
        question: tuple[Any, ...] = (standing.volume, standing.sid, standing.view.seq)
        question += (tuple(self._waits), POLL)
        found, seq, news, owner = await standing.router.ask(
            "vol.granted", question, timeout=POLL + ATTEMPT_TIMEOUT
        )
        standing.router.note_leader(owner)
        if found is None and told == self._told:
            self._asked()
            await standing.router.back_off(8)
        if not found or not await self._see(seq, news, generation):
            return
        if told != self._told or not self._known:
            return  # what we tell, or have told since, has it no more
        for ticket, granted in found:
            wish = self._waits.pop(ticket, None)
            if wish is not None and granted:
                self._here.table.put(*parts(0, wish.asked))
            if wish is not None:
                wish.decide(DONE if granted else errno.EDEADLK)
