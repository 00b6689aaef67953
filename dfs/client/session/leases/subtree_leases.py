"""The messages of subtree leases: request, renewal, recall and return.

The view's table of leases says what the session holds, so a lease begins and ends with a journal
entry. Replies to `vol.tail` renew all of them, and carry the requests of other sessions. The commit
task sends `request` and `give_back`, between two commits.
"""

import logging
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from typing import NamedTuple

import trio

from dfs.base.ids import ROOT_INO, Ino
from dfs.client.session.commit.write_lease import MAX_SLACK, WriteLeaseKind
from dfs.client.session.leases.buffer_recalls import BufferRecalls
from dfs.client.session.leases.lease_planner import (
    BUSY,
    PAUSE_MIN,
    WRITE_AFTER,
    AnyWish,
    SharedWish,
    Wish,
    is_shared_file,
    rival_roots,
)
from dfs.client.session.leases.own_leases import FileLeaseUse, LeasePhase, OwnLease
from dfs.client.session.router import ATTEMPT_TIMEOUT
from dfs.client.session.state import SessionState
from dfs.client.session.view.follower import JournalFollower
from dfs.errors import DfsError, Fenced, InvalidArgument, UnknownMethod
from dfs.volume.grants.coverage import ancestry
from dfs.volume.grants.leases import MAX_LEASES, NO_ROOT, Lease, LeaseNeed, LeaseStep
from dfs.volume.items import inode_key
from dfs.volume.trees.tree import Missing
from dfs.wire.methods import lease_rpc, watch_rpc

log = logging.getLogger(__name__)

IDLE_TIMEOUT = 12.0  # seconds without use after which a lease is returned
SHARED_IDLE_TIMEOUT = 3.0  # the same for a shared lease, which keeps others from better ones
UNSUPPORTED = 10.0  # seconds until a leader of an older release is asked again
SLOW_READS = 40  # round trips in which a busy reader gets through `READ_AFTER` reads
UNCONTESTED_AFTER = 2.0  # seconds without a recall after which a `FileLeaseUse.TURN` is over
WHOLE_VOLUME = Wish(ROOT_INO, True)


class _FileWish(NamedTuple):
    use: FileLeaseUse
    answered: trio.Event


class SubtreeLeases:
    """Acquires, renews and returns subtree leases, and keeps the wish for the next lease."""

    def __init__(
        self,
        state: SessionState,
        follower: JournalFollower,
        wake: Callable[[], object],
        *,
        ask: bool,
    ) -> None:
        """`wake` wakes the commit task. Leases are requested only if `ask` is true."""
        self.wish: AnyWish | None = None
        self.echo: tuple[int, ...] = ()  # the answer to the leader's last notice
        self.file_wishes: dict[Ino, _FileWish] = {}  # for which writers wait, oldest first
        self.buffers = BufferRecalls(state, self._answer_ticket)
        self._state = state
        self._own_leases = state.own_leases
        self._follower = follower
        self._wake = wake
        self._ask = ask and not state.exclusive
        self._now = state.clock.monotonic
        self._request_at = self._unsupported_until = float("-inf")
        self._share_at = float("-inf")  # no shared lease is requested before this time
        self._requested: SharedWish | None = None  # while its request is in flight
        self._shared: set[Ino] = set()  # the directories of all shared leases in the table
        self._unplanned = 0  # round trips since the planner was last consulted
        state.hooks.leases_changed.append(self._on_table_changed)
        state.hooks.fenced.append(self._on_fenced)

    # ------------------------------------------------------------------ the table

    @property
    def own(self) -> dict[Ino, OwnLease]:
        """The session's subtree leases by root."""
        return self._own_leases.subtrees

    def _on_table_changed(self) -> None:
        state = self._state
        pending = self._state.pending
        table = self._state.lease_table
        if not state.active:
            return
        rows = table.of(state.sid) if table.partitioned else []
        known = {each.row: each for each in self.own.values()}
        now = self._now()
        self._own_leases.subtrees = {row.root: known.get(row) or self._new(row) for row in rows}
        state.planner.file_leases = sum(own.use is not None for own in self.own.values())
        self._resume_sharing(now)
        if any(row.shared and row not in rows for row in known):
            state.oplocks.clear()
        elif any(row.shared and row not in known for row in rows):
            state.oplocks.distrust()
        pending.slack = min(1 + 2 * len(table.writers.keys() - {state.sid}), MAX_SLACK)
        epoch = table.writers.get(state.sid, 0) if table.partitioned else 0
        if pending.lease_kind is WriteLeaseKind.SUBTREES and epoch != pending.epoch:
            if pending.batches:
                state.lose("its write lease was revoked")
                return
            pending.end()
        if epoch and pending.lease_kind is WriteLeaseKind.NONE:
            pending.grant(epoch, partial=True)
        pending.notify_change()

    def _new(self, row: Lease) -> OwnLease:
        wish = self.file_wishes.get(row.root) if row.write else None
        return OwnLease(row, self._now(), None if wish is None else wish.use)

    def _resume_sharing(self, now: float) -> None:
        """End the pauses for the directories that other sessions have just begun to share.

        A paused session would recall their leases. They would then pause and do the same to it.
        """
        planner = self._state.planner
        shared = set(self._state.lease_table.shared)
        for wish in map(SharedWish, shared - self._shared):
            if planner.is_paused(wish, now):
                planner.postpone(wish, now)
        self._shared = shared

    def _on_fenced(self, _discard: bool, _inos: set[int]) -> None:
        if not self._state.active:
            self._own_leases.subtrees = {}
            self.wish = None
            self.echo = ()
            self._state.planner.file_leases = 0
            self._state.oplocks.clear()

    def shares(self, directory: Ino) -> bool:
        """Whether a shared lease on this directory may serve an operation now."""
        own = self._own_leases.subtrees.get(directory)
        if own is None or own.stopped or not own.row.shared:
            return False
        return self._now() <= self._own_leases.valid_until

    def below(self, ino: Ino) -> list[OwnLease]:
        """The usable leases whose path leads through this directory."""
        if self._now() > self._own_leases.valid_until:
            return []
        found = []
        for root, own in self._own_leases.subtrees.items():
            own.path = own.path or self._ancestry(root)
            if not own.stopped and ino in own.path:
                found.append(own)
        return found

    # ------------------------------------------------------------------ renewal and recall

    def renew(self, asked_at: float) -> None:
        """Record a confirmed reply that recalled nothing, to a request sent at `asked_at`."""
        # Only a reply that names the holder of `/` renews that lease.
        if self._state.pending.lease_kind is not WriteLeaseKind.VOLUME:
            self._own_leases.renew(asked_at)

    def note_reply(
        self, asked_at: float, notice: watch_rpc.LeaseNotice, give_up: Callable[[], None]
    ) -> None:
        """Act on a reply to `vol.tail`. `give_up` returns the write lease on `/` voluntarily."""
        state = self._state
        now = self._now()
        ticket = notice.ticket
        if all(need != LeaseNeed.RECALL for _, _, need in notice.needs):
            self.renew(asked_at)
        if not state.recovery.redone:
            return  # The predecessor's acknowledged changes are not in the view yet.
        if ticket and self.echo[:1] != (ticket,):
            files = [want for root, want, _ in notice.needs if root == NO_ROOT]
            self.buffers.note_ticket(ticket, files)
        for root, want, need in notice.needs:
            own = self.own.get(root)
            whole = root == ROOT_INO and state.pending.lease_kind is WriteLeaseKind.VOLUME
            if not (whole or (own is not None and own.held)):
                continue
            path = (root, *self._ancestry(want))
            if need == LeaseNeed.RECALL:
                state.planner.note_contended(path, now, True, False)
                if root in state.lease_table.shared:
                    state.planner.pause([SharedWish(root)], now)
            elif state.pending.recently_changed(now).isdisjoint(path[1:] or path):
                state.planner.note_contended(path, now, True)
            else:
                continue  # A smaller lease would not cover this session's own work.
            if own is not None:
                self._own_leases.release(own)
            elif need == LeaseNeed.SHARE:
                give_up()
        for own in self.own.values():
            timeout = SHARED_IDLE_TIMEOUT if own.row.shared else IDLE_TIMEOUT
            if now - own.used_at > timeout and not self._reads_alone:
                self._own_leases.release(own)
            elif own.use is FileLeaseUse.TURN and now - own.granted_at > UNCONTESTED_AFTER:
                own.use = FileLeaseUse.WRITES
                own.enter(own.phase)

    def _answer_ticket(self, ticket: int) -> None:
        state = self._state
        state.oplocks.note_ticket(self._now())
        self.echo = ticket, state.pending.hurry()
        self._wake()

    def answer(self) -> tuple[int, ...]:
        """The `echo` of the next `vol.tail`, with the release of oplocks."""
        if self._state.sid not in self._state.lease_table.sharers:
            return self.echo
        return *(self.echo or (0, 0)), *self._state.oplocks.report(self._now())

    def _ancestry(self, ino: Ino) -> tuple[Ino, ...]:
        with suppress(Missing):  # The next recall then narrows the lease further.
            return ancestry(self._state.view, ino) if ino else ()
        return ()

    def due_returns(self) -> list[Lease]:
        """The leases that the commit task should return now."""
        stopped = [own.row for own in self._own_leases.subtrees.values() if own.stopped]
        if self._state.locks_on_loan:  # The leader must first learn of the locks.
            return [row for row in stopped if not row.write]
        return stopped

    async def give_back(self, rows: Collection[Lease]) -> None:
        """Return leases whose changes are all in the journal; retries until the view shows it."""
        state = self._state
        generation = state.generation
        roots = tuple(row.root for row in rows)
        epochs = tuple(row.epoch for row in rows)
        for own in self.own.values():
            if own.row in rows:
                own.enter(LeasePhase.RETURNING)
        attempt = 0
        while state.is_current(generation) and any(own.row in rows for own in self.own.values()):
            try:
                await self._send(LeaseStep.RETURN, roots, epochs)
            except DfsError as e:
                log.debug("returning leases of volume %s: %s", state.volume.hex(), e)
                attempt += 1
                await state.router.back_off(attempt)

    # ------------------------------------------------------------------ requests

    @property
    def plans(self) -> bool:
        """Whether the planner chooses the next lease; otherwise a writer requests all of `/`."""
        state = self._state
        shares = state.mode == "ro" or state.open_sessions.has_peers(state.sid)
        supported = state.leases_known and self._now() >= self._unsupported_until
        return self._ask and shares and supported and state.lease_table.holder != state.sid

    def note_unsupported(self) -> None:
        """COMPAT(0.2): record that a replica does not know subtree leases."""
        self._unsupported_until = self._now() + UNSUPPORTED

    @property
    def _reads_alone(self) -> bool:
        """Whether this is a read-only session whose read lease would be in no other's way."""
        state = self._state
        return state.mode == "ro" and not state.open_sessions.has_peers(state.sid)

    def note_demand(self, inos: Iterable[Ino], *, wrote: bool, passing: bool = False) -> None:
        """Record an operation that needed the leader, and decide whether to request a lease."""
        if not self.plans:
            return
        state = self._state
        now = self._now()
        if not (state.planner.is_demand(now, passing=passing) or self._reads_alone):
            return
        state.planner.note_demand(state.view, inos, now, wrote=wrote)
        self._unplanned += 1
        if self._unplanned < WRITE_AFTER or now < self._request_at or self.wish is not None:
            return
        self._unplanned = 0
        try:
            self.wish = self._choose(now)
        except Missing as e:  # No operation may ever read the inodes that other sessions work in.
            self._follower.prefetch(sorted({e.hashes[0], *self._unread_roots()}))
            self._unplanned = WRITE_AFTER
        if self.wish == WHOLE_VOLUME:  # Their batches would keep the commit task from that request.
            self._release_shared()
        if self.wish is not None:
            self._wake()

    def _choose(self, now: float) -> Wish | None:
        """The planner's wish, except that the only writer beside idle readers acts as if alone.

        Its first change would otherwise end the read lease, and with it the kernel's caches.
        """
        state = self._state
        planner = self._state.planner
        wish = planner.choose(state.view, state.sid, now, self.busy_window)
        alone = wish == Wish(ROOT_INO, False) and state.open_sessions.is_only_writer(state.sid)
        if alone and planner.is_volume_free(state.view, state.sid, now):
            return WHOLE_VOLUME
        return wish

    def _unread_roots(self) -> set[bytes]:
        """What the view lacks to find the paths of all leases, as far as one fetch can tell."""
        lacking: set[bytes] = set()
        for root in self._state.lease_table.by_root:
            try:
                ancestry(self._state.view, root)
            except Missing as e:
                lacking.add(e.hashes[0])
        return lacking

    @property
    def busy_window(self) -> float:
        """The seconds within which `READ_AFTER` reads make a busy reader."""
        if self._reads_alone:
            return float("inf")
        return max(BUSY, SLOW_READS * self._state.router.latency)

    def may_share(self, directory: Ino) -> bool:
        """Whether the session may request a shared lease on this directory."""
        state = self._state
        now = self._now()
        has_room = len(self.own) - state.planner.file_leases < MAX_LEASES
        able = self.plans and state.mode == "rw" and has_room
        paused = state.planner.is_paused(SharedWish(directory), now)
        return able and now >= self._share_at and not paused

    def stop_sharing(self, seconds: float) -> None:
        """Return the shared leases, and request none for this long."""
        self._share_at = self._now() + seconds
        self._release_shared()

    def _release_shared(self) -> None:
        for own in self.own.values():
            if own.row.shared:
                self._own_leases.release(own)

    def wish_for(self, wish: SharedWish) -> None:
        """Let the commit task request a lease, unless it has another wish."""
        if self.wish is None and self._requested != wish:
            self.wish = wish
            self._wake()

    async def join(self, directory: Ino) -> None:
        """Wait for one request of a shared lease that other sessions already hold."""
        wish = SharedWish(directory)
        if isinstance(self.wish, Wish):
            self.wish = None
        self.wish_for(wish)
        with trio.move_on_after(ATTEMPT_TIMEOUT):
            await self._state.pending.wait_change()

    def may_request_file(self) -> bool:
        """Whether the leader may grant a lease on a file, as far as this session knows."""
        now = self._now()
        is_expected = now >= max(self._unsupported_until, self._request_at)
        return self._ask and self._state.leases_known and is_expected

    async def wish_for_file(self, file: Ino, use: FileLeaseUse) -> None:
        """Wait for one request of a write lease on a file."""
        wish = self.file_wishes.setdefault(file, _FileWish(use, trio.Event()))
        self._wake()
        await wish.answered.wait()

    async def request_file(self) -> None:
        """Serve the oldest call of `wish_for_file`."""
        state = self._state
        file, wish = next(iter(self.file_wishes.items()))
        try:
            is_free = self._own_leases.volume is None and not self._overlapping(file)
            if is_free and (keys := self._proof(Wish(file, True))):
                wait = await self._send(LeaseStep.WRITE, (file,), keys)
                if wait > PAUSE_MIN:
                    self._request_at = self._now() + wait
        except UnknownMethod:
            self.note_unsupported()
        except Missing as e:
            await self._fetch_quietly({e.hashes[0], *self._unread_roots()})
        except DfsError as e:  # If the leader did grant it, the journal will say so.
            log.debug("lease on inode %x of volume %s: %s", file, state.volume.hex(), e)
        finally:
            del self.file_wishes[file]
            wish.answered.set()

    async def _fetch_quietly(self, hashes: Collection[bytes]) -> None:
        try:
            await self._follower.fetch(sorted(hashes))
        except DfsError as e:
            log.debug("paths of the leases of volume %s: %s", self._state.volume.hex(), e)

    def make_room(self, root: Ino) -> bool:
        """Start to return the own leases that overlap `root`; False if there are none.

        Raises `Missing`.
        """
        found = self._overlapping(root)
        for own in found:
            self._own_leases.release(own)
        return bool(found)

    def _overlapping(self, root: Ino) -> list[OwnLease]:
        if not self.own:
            return []
        view = self._state.view
        above = [ino for ino in ancestry(view, root) if ino not in self._state.lease_table.shared]
        return [own for at, own in self.own.items() if at in above or root in ancestry(view, at)]

    def wish_is_due(self) -> bool:
        """Whether the commit task should call `request`; the wish may first end other leases."""
        if self.wish is None or self.wish == WHOLE_VOLUME:
            return False
        if isinstance(self.wish, SharedWish):  # The session's commit first recalls a lease on `/`.
            return not self._state.lease_table.holder
        try:
            return not self.make_room(self.wish.root)
        except Missing:
            self.wish = None
            return False

    async def request(self) -> None:
        """Request the lease that is wished for, once."""
        state = self._state
        wish = self.wish
        self.wish = None
        if isinstance(wish, SharedWish):
            await self._request_shared(wish)
            return
        try:
            keys = wish and self._proof(wish)
            if wish and keys:
                step = LeaseStep.WRITE if wish.write else LeaseStep.READ
                if wait := await self._send(step, (wish.root,), keys):
                    state.planner.postpone(wish, self._now() + wait)
                if wait > PAUSE_MIN:  # A short wait concerns only this root.
                    self._request_at = self._now() + wait
                if wish.root in self.own:
                    state.planner.forget_demands()
                    log.debug("volume %s: acquired %s", state.volume.hex(), self.own[wish.root].row)
                else:  # Usually another grant came first, so the next round trip asks again.
                    self._unplanned = WRITE_AFTER
        except UnknownMethod:
            self.note_unsupported()
        except (DfsError, Missing) as e:
            # If the leader did grant it, the journal will say so.
            log.debug("lease on a part of volume %s: %s", state.volume.hex(), e)
            self._request_at = self._now() + ATTEMPT_TIMEOUT

    async def _request_shared(self, wish: SharedWish) -> None:
        """Unless another grant came first, a refusal pauses the wish, so that `join` ends."""
        state = self._state
        table = self._state.lease_table
        self._requested = wish
        wait = PAUSE_MIN
        version = table.version
        try:
            path = await self._fetch_ancestry(wish.root)
            free = path[:1] == (wish.root,) and table.by_root.keys().isdisjoint(path)
            if free and state.leases_known and wish.root not in self.own:
                wait = await self._send(LeaseStep.SHARED, path[:1], tuple(map(inode_key, path)))
        except DfsError as e:  # COMPAT(0.3): this includes a leader that does not know the step.
            log.debug("shared lease in volume %s: %s", state.volume.hex(), e)
            wait = UNSUPPORTED if isinstance(e, InvalidArgument | UnknownMethod) else PAUSE_MIN
        if wait > PAUSE_MIN:
            self._share_at = max(self._share_at, self._now() + wait)
        elif wish.root not in self.own and (wait or table.version == version):
            state.planner.postpone(wish, self._now() + PAUSE_MIN)
        self._requested = None
        state.pending.notify_change()

    async def _fetch_ancestry(self, ino: Ino) -> tuple[Ino, ...]:
        while True:
            try:
                return ancestry(self._state.view, ino)
            except Missing as e:
                await self._follower.fetch(e.hashes)

    def _proof(self, wish: Wish) -> tuple[bytes, ...]:
        """The items that show that the lease overlaps no conflicting one; () if it does."""
        state = self._state
        path = ancestry(state.view, wish.root)
        if not state.leases_known or path[:1] != (wish.root,):
            return ()
        above_shared = any(
            wish.root in ancestry(state.view, ino) for ino in state.lease_table.shared
        )
        if above_shared or is_shared_file(state.lease_table, state.view, wish.root):
            return ()
        read = dict.fromkeys(path)
        for rival in rival_roots(state.lease_table, state.sid, write=wish.write):
            other = ancestry(state.view, rival)
            if rival in path or wish.root in other:
                return ()
            # A leased root cannot move, and its holder may change its other fields all the time.
            read.update(dict.fromkeys(other[1:]))
        return tuple(map(inode_key, read))

    async def _send(
        self, step: LeaseStep, roots: tuple[Ino, ...], proof: tuple[bytes | int, ...]
    ) -> float:
        """Send `vol.lease` and advance the view to its outcome; returns the reply's `wait`."""
        state = self._state
        generation = self._state.generation
        request = lease_rpc.LeaseRequest(
            volume=state.volume,
            sid=state.sid,
            have=state.view.seq,
            step=int(step),
            roots=roots,
            proof=proof,
        )
        try:
            reply = await state.router.ask(lease_rpc.LEASE, request, timeout=ATTEMPT_TIMEOUT)
        except Fenced as e:
            state.lose(str(e), generation)
            raise
        state.router.note_leader(reply.leader)
        if state.is_current(generation):
            await self._follower.absorb(reply.entries)
        if state.is_current(generation) and (
            state.view.seq < reply.seq or self._now() > self._own_leases.valid_until
        ):
            await state.freshness.request_refresh().wait()
        return float(reply.wait)
