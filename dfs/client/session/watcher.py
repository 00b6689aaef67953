"""Watcher: opens a client's sessions at a volume, and follows the volume through them.

A *watch* is a long poll: it brings the entries of others, and is the session's beat.  A *look* is
a watch that does not wait, for who must know what is so now.  Both are answered with a confirmation
by a majority, so both keep the view fresh.

When the leader is slow, watches cannot keep the view fresh anyway, and those of idle sessions take
the CPU time that working ones need.  The session then sends fewer and longer watches, and an
operation that finds the view too old asks for a look.
"""

import logging
from typing import Any, NamedTuple

import trio

from dfs.client.session import closing
from dfs.client.session.feed import Entries
from dfs.client.session.lease_holder import NO_LEASE, LeaseHolder
from dfs.client.session.router import ATTEMPT_TIMEOUT, blocker_is_alive
from dfs.client.session.stall import wait_until_disks_full
from dfs.client.session.state import SessionState
from dfs.errors import (
    DeadlineExceeded,
    DfsError,
    Fenced,
    Forbidden,
    FsError,
    InUse,
    InvalidArgument,
    NotFound,
    UnknownMethod,
    VolumeDeleted,
)
from dfs.rpc.latency import SLOW
from dfs.volume import entries

log = logging.getLogger(__name__)

WATCH_WAIT = 0.5  # seconds the home may hold a watch
LONG_WAIT = (
    3.0  # seconds the home may hold a watch while it is slow; two of them fit well into a lease
)
VERY_SLOW = 1.0  # seconds of latency from which there are pauses between watches without news
FRAME = 0.02  # seconds between watches while there is news
REFUSED = 3.0  # seconds until who was refused asks again
PLAIN = 10.0  # seconds for which a home that knows no `vol.follow` is not asked so again
QUIET = 0.05  # seconds between watches that bring nothing new


class Watcher:
    """The tasks that keep a standing up; nobody else opens a session."""

    def __init__(
        self, standing: SessionState, holder: LeaseHolder, name: str, *, force: bool = False
    ) -> None:
        """`name`: who uses the volume, as the homes tell others.  `force`: as of `Session`."""
        self.seldom = False  # whether the watches are too far apart to keep the view fresh
        self._force = force
        self._standing = standing
        self._holder = holder
        self._name = name
        self._mode = "rwx" if standing.exclusive else standing.mode
        self._clock = standing.clock
        self._nonce = b""  # of an open that was sent, as long as its outcome is not known
        self._plain_until = float("-inf")  # a home does not know `vol.follow`: ask as before

    # ------------------------------------------------------------------ opening

    async def open(self) -> None:
        """Open a session, or raise why it cannot be: that is known soon if disks are full."""
        standing = self._standing
        give_up = self._clock.monotonic() + standing.deadline
        answer: tuple[float, Any] | DfsError

        async def ask(scope: trio.CancelScope) -> None:
            nonlocal answer
            try:
                answer = await self._ask_open(give_up)
            except DfsError as e:
                answer = e
            scope.cancel()

        async def look(scope: trio.CancelScope) -> None:
            nonlocal answer
            answer = await wait_until_disks_full(standing.cluster, standing.volume, standing.router)
            scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask, nursery.cancel_scope)
            nursery.start_soon(look, nursery.cancel_scope)
        if isinstance(answer, NotFound | InUse | InvalidArgument | Forbidden | Fenced):
            self._nonce = b""  # refused
        if isinstance(answer, DfsError):
            raise answer
        asked_at, (sid, seq, base, root, tail, owner, params, *outcomes) = answer
        standing.fates.update(zip(standing.recovery.predecessors, *outcomes or [()], strict=False))
        standing.nonce, standing.doubtful, self._nonce = self._nonce, b"", b""
        standing.recovery.after_open(*outcomes or [()])
        standing.begin(sid, root, base, dict(params))
        # Before anything is waited for: the session is open, even if its tree cannot be read yet.
        for opened in standing.on_opened:
            opened()
        if standing.generation > 1:
            for changed in standing.on_change:
                changed(None)
        await standing.absorb(tail)
        if standing.view.seq >= seq:
            self._holder.heard(asked_at, owner, NO_LEASE)
        else:  # a long tail comes in parts: `watch` fetches the rest, then we are up to date
            standing.router.note_leader(owner)

    async def withdraw(self) -> None:
        """End the session that an open without an answer may have made.

        Not if it succeeds a dead process: then it may hold what the next successor has to know.
        """
        standing = self._standing
        if self._nonce and (standing.generation or not standing.recovery.predecessors):
            await closing.withdraw(standing.router, standing.volume, self._mode, self._nonce)

    async def _ask_open(self, give_up: float) -> tuple[float, Any]:
        """(when the question was asked that was answered, the answer)."""
        standing, homes = self._standing, self._standing.router
        if not self._nonce:  # else the last open may have made a session: this one will find it
            prefix = entries.REPORTS_LOCKS
            self._nonce = prefix + standing.cluster.random.randbytes(16 - len(prefix))
            standing.recovery.before_open(self._nonce)
        nonce, mode = self._nonce, self._mode
        if standing.doubtful and standing.over and not standing.recovery.predecessors:
            # What became of its last request is known as long as it is open.
            standing.recovery.predecessors = (standing.doubtful,)
        args: tuple[Any, ...]
        method, args = "vol.open", (standing.volume, mode, nonce, self._name)
        if self._force:
            method, args = "vol.take", (standing.volume, nonce, self._name)
        elif before := standing.recovery.predecessors:
            method, args = "vol.succeed", (*args, before)
        attempt, began = 0, self._clock.monotonic()
        while True:
            asked_at = self._clock.monotonic()
            try:
                return asked_at, await homes.ask_any(method, args, timeout=2 * ATTEMPT_TIMEOUT)
            except (NotFound, InvalidArgument, Fenced):
                raise
            except DfsError as e:
                if isinstance(e, UnknownMethod) and method == "vol.succeed":
                    method, args = "vol.open", args[:-1]  # which waits until the dead were silent
                    continue
                if self._force and isinstance(e, UnknownMethod):
                    raise
                if isinstance(e, Forbidden) and homes.access_denied:
                    raise
                late = self._clock.monotonic() > give_up
                if isinstance(e, InUse) and (
                    late or blocker_is_alive(e, began, self._clock.monotonic())
                ):
                    raise
                if late:
                    raise homes.no_quorum(standing.deadline, e) from e
                attempt += 1
                await homes.back_off(attempt)

    # ------------------------------------------------------------------ following

    async def watch(self) -> None:
        """Follow the volume, and open the next session when one is over; until cancelled."""
        standing = self._standing
        attempt, timed_out = 0, False
        while True:
            if standing.over:
                if standing.ended or standing.closing:
                    await trio.sleep_forever()
                try:
                    await self.open()
                except VolumeDeleted as e:
                    standing.deleted(e)
                except DfsError as e:
                    volume = standing.volume.hex()
                    log.warning("volume %s cannot be opened again: %s", volume, e)
                    await trio.sleep(REFUSED if self._refused(e) else 1)
                continue
            generation = standing.generation
            try:
                await self._watch_once(long=timed_out and attempt > 1)
                attempt = 0
            except Fenced as e:
                standing.lose(str(e), generation)
            except DfsError as e:
                log.debug("watch of volume %s: %s", standing.volume.hex(), e)
                attempt, timed_out = attempt + 1, isinstance(e, DeadlineExceeded)
                if self._refused(e):
                    await trio.sleep(REFUSED)
                await standing.router.back_off(attempt)
                if standing.router.latency > SLOW:
                    await self._stand_back()

    async def _watch_once(self, *, long: bool) -> None:
        """One watch, and the pause after it; `long` also if the home is not known to be slow."""
        standing = self._standing
        latency = standing.router.latency
        self.seldom = latency > SLOW / 2  # it takes two short watches to be fresh again
        if long or latency > SLOW:
            answer = await self._ask(LONG_WAIT, timeout=LONG_WAIT + ATTEMPT_TIMEOUT)
        else:
            answer = await self._ask(WATCH_WAIT, timeout=WATCH_WAIT + 1.0)
        if answer is None:
            return
        # The holder of the delegation keeps watching: it has a lease to renew and recalls to hear.
        spare = not standing.lease.held and standing.view.seq >= answer.seq
        if spare and latency > (SLOW if answer.received else VERY_SLOW):
            await self._stand_back()
        elif answer.received:
            # Frames of news rather than one answer an entry; and our own commits bring
            # all news with their answers, no need to be told twice.
            await trio.sleep(QUIET if answer.known >= answer.seq else FRAME)

    async def _stand_back(self) -> None:
        """Leave a slow home to the requests that programs wait for: 5 s at most.

        The home takes a session for dead after 15 s of silence.
        """
        standing = self._standing
        await trio.sleep(standing.cluster.random.uniform(1, 2) * standing.router.latency)

    def _refused(self, error: DfsError) -> bool:
        """Whether we may not use the volume any more; then whoever waits for news is told."""
        refused = isinstance(error, Forbidden) and self._standing.router.access_denied
        if refused:
            self._standing.freshness.refuse(str(error))
        return refused

    async def sync(self) -> None:
        """Look at the volume for all who want that (`Freshness.look`); until cancelled."""
        standing = self._standing
        while True:
            # Whoever arrives after the request has left needs the next one.
            waiting = await standing.freshness.wait_looks()
            error = await self._sync(self._clock.monotonic() + standing.deadline)
            for waiter in waiting:
                waiter.resolve(error or True)

    async def _sync(self, give_up: float) -> FsError | None:
        """Until the view has all that there is now; or why it cannot."""
        standing = self._standing
        attempt = 0
        while True:
            try:
                if standing.over or standing.freshness.refused:
                    await standing.wait_fresh(give_up)
                generation = standing.generation
                answer = await self._ask(0.0, timeout=ATTEMPT_TIMEOUT)
                if answer is not None and standing.view.seq >= answer.seq:
                    return None
            except FsError as e:
                return e
            except DfsError as e:
                log.debug("sync of volume %s: %s", standing.volume.hex(), e)
                if self._refused(e):
                    continue
                if self._clock.monotonic() > give_up:
                    return standing.router.no_quorum(standing.deadline, e)
                if isinstance(e, Fenced):
                    standing.lose(str(e), generation)
                attempt += 1
                await standing.router.back_off(attempt)

    async def _ask(self, wait: float, *, timeout: float) -> "_Answer | None":
        """Send a watch and take what it brings; None if it was to a session that is over by now."""
        standing = self._standing
        generation, asked_at = standing.generation, self._clock.monotonic()
        seq, received, reset, owner, state = await self._follow(wait, timeout)
        if generation != standing.generation or standing.over:
            return None
        known = standing.view.seq
        if reset is not None and reset[0] > known:
            standing.jump(reset[1], reset[0])
        await standing.absorb(received)
        if standing.view.seq >= seq:
            self._holder.heard(asked_at, owner, state)
        return _Answer(seq, known, received)

    async def _follow(self, wait: float, timeout: float) -> Any:
        """Ask for news; where others have files open, tell what we hold of those without a name.

        What is held is told together with how far we have read, so there is no await in between.
        """
        standing, homes = self._standing, self._standing.router
        ask = homes.ask if wait else homes.ask_any  # somebody waits for a look
        if standing.company and self._clock.monotonic() >= self._plain_until:
            held = standing.holding() if standing.recovery.recovered else (0,)  # any
            told = (standing.volume, standing.sid, standing.view.seq, wait, held)
            try:
                return await ask("vol.follow", told, timeout=timeout, waits=wait)
            except UnknownMethod:
                self._plain_until = self._clock.monotonic() + PLAIN
        request = (standing.volume, standing.sid, standing.view.seq, wait)
        return await ask("vol.watch", request, timeout=timeout, waits=wait)


class _Answer(NamedTuple):
    """What a watch brought: `seq` is the volume's newest entry, `known` was the view's before."""

    seq: int
    known: int
    received: Entries
