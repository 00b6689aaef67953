"""One replica of a volume: follows the journal, takes over as leader, and ends its terms.

The journal calls `_on_chosen` for every chosen entry, in order. The core applies the entry and
answers its requests within that call, so no other task ever sees the core behind the journal.

A *term* is the period in which this node leads the volume. A *take-over* begins one: the node wins
the journal's ballot, and rebuilds the *core*, the leader's state machine, from the local entries.
The *tail* keeps the term's recent entries in memory. A follower has no core and an empty tail.
"""

import logging
from collections.abc import Callable

import trio

from dfs.base.clock import Clock
from dfs.base.ids import NO_SESSION, SessionId
from dfs.errors import Busy, Corrupt, DfsError, NoQuorum
from dfs.metadata.journal.host import JournalHandle, Trimmed
from dfs.metadata.leader.checkpoints.trimming import JournalRetention
from dfs.metadata.leader.commit.replay import Seal
from dfs.metadata.leader.commit.requests import Configure
from dfs.metadata.leader.core import LeaderCore
from dfs.metadata.leader.deletion import client_sessions
from dfs.metadata.leader.leases.support import SHARED_LEASES, ReplicaSupport
from dfs.metadata.leader.term import LeaderTerm, OwnershipLost
from dfs.metadata.leader.view.tail import (
    ANSWER_BYTES,
    JournalTail,
    Numbered,
    checkpoint_in,
    kind_of,
)
from dfs.metadata.leader.view.thin_feed import ThinFeed
from dfs.rpc.latency import Latency
from dfs.system.scheduling.future import ResultWaiter
from dfs.volume import entries
from dfs.volume.records.entry_types import CheckpointEntry

log = logging.getLogger(__name__)

ACQUIRE_TIMEOUT = 1.5  # seconds
TAKE_OVER_WAIT = 1.0  # seconds that a request waits for a take-over
READ_BYTES = 128 << 10  # bytes of entries read without yielding to other tasks: 1 to 2 ms


class _Attempt:
    """A take-over in progress."""

    __slots__ = ("done", "error")

    def __init__(self) -> None:
        self.done = trio.Event()
        self.error: DfsError | None = None


class VolumeReplica:
    """A volume whose journal has a replica on this node. It has a `term` while it is the leader."""

    core_class: type[LeaderCore] = LeaderCore

    def __init__(
        self,
        volume: bytes,
        journal: JournalHandle,
        number: int,
        clock: Clock,
        nursery: trio.Nursery,
        seal: Seal,
        quorum: Latency,
        on_term_began: Callable[[], None],
        support: ReplicaSupport,
    ) -> None:
        """Subscribe to the journal. `number` is this node's; for `quorum` see `LeaderTerm`.

        `on_term_began` is called after each take-over, which need not add an entry to the journal.
        """
        self.volume = volume
        self.journal = journal
        self.number = number
        self.support = support
        self.term: LeaderTerm | None = None
        self.take_overs = 0
        self.tail = JournalTail()  # of this term
        self.checkpoint_at = 0.0  # when the newest checkpoint was chosen, or the term began
        self.control_entry_at = 0.0  # when the last control entry was chosen, or the term began
        self.retention = JournalRetention(journal, clock)
        self._feed: ThinFeed | None = None  # of this term, once a session has needed it
        self._clock = clock
        self._nursery = nursery
        self._seal = seal
        self._quorum = quorum
        self._on_term_began = on_term_began
        self._watchers: dict[ResultWaiter[bool], SessionId] = {}
        self._pausing: dict[ResultWaiter[bool], SessionId] = {}  # watches that no entry wakes
        self._taking: _Attempt | None = None
        self._covered = 0  # by the newest checkpoint seen here
        self._configuring = False
        self._searching = False  # The search of `trim` has begun; it runs only once.
        self._reported_damage = ""
        self._stopped = False
        journal.subscribe(self._on_chosen, self._reset)

    def is_leader(self) -> bool:
        """Whether this node leads the volume, as far as it knows, and has rebuilt the core."""
        if self.term is not None and not self.journal.is_leader:
            self.term.end("the journal has another leader")
        return self.term is not None

    def current_term(self) -> LeaderTerm:
        """Return the current term; raises `OwnershipLost` if this node does not lead."""
        if self.term is None:
            raise OwnershipLost(f"volume {self.volume.hex()} has another leader")
        return self.term

    # ----------------------------------------------------------------------------- the journal

    def _on_chosen(self, seq: int, entry: bytes) -> None:
        """Apply a chosen entry, and wake the sessions that watch the volume."""
        term = self.term
        committing_holder = NO_SESSION  # the lease holder whose commit this entry is, if any
        try:
            if term is not None:
                self.tail.append(seq, entry)
                committing_holder = term.apply_entry(seq, entry)
            kind = kind_of(entry)
            if kind == entries.CHECKPOINT and (checkpoint := checkpoint_in(entry)):
                self._checkpointed(checkpoint)
            elif kind != entries.DATA:  # such as an open or a close
                self.control_entry_at = self._clock.monotonic()
        except DfsError as e:
            # The next leader fails on the same entry, and reports that to the clients.
            log.exception("volume %s: entry %d", self.volume.hex(), seq)
            if term is not None:
                term.end(str(e))
        if self._watchers:
            self._wake_watchers(committing_holder)

    def _reset(self, base: int) -> None:
        """Handle a journal snapshot, which replaced the entries up to `base`."""
        if self.term is not None:
            self.term.end(f"entries up to {base} came as a snapshot")
        self.tail = JournalTail()
        self._wake_watchers()

    def _checkpointed(self, checkpoint: CheckpointEntry) -> None:
        if (covered := checkpoint.covered) <= self._covered:
            return
        self._covered = covered
        self.retention.note(checkpoint)
        self.tail.cover(covered)
        if self._feed is not None:
            self._feed.trim(covered)
        self.checkpoint_at = self._clock.monotonic()
        self.trim()

    def trim(self, *, short_of_space: bool = False) -> None:
        """Start to drop the entries that are no longer needed. Call it from time to time."""
        if self._stopped:
            return
        if not self._searching and self.retention.needs_search(short_of_space=short_of_space):
            self._searching = True
            self._nursery.start_soon(self._search)
        if last := self.retention.advance(short_of_space=short_of_space):
            self._nursery.start_soon(self._trim, last + 1)

    async def _search(self) -> None:
        try:
            await self.retention.search()
        except DfsError as e:
            log.warning("volume %s: cannot read the journal: %s", self.volume.hex(), e)

    async def _trim(self, below: int) -> None:
        try:
            await self.journal.trim(below)
        except DfsError as e:
            log.warning("volume %s: cannot trim the journal: %s", self.volume.hex(), e)

    def entries_after(self, after: int, upto: int) -> tuple[Numbered, ...] | None:
        """`stored_entries`, without those that are kept only for watches.

        A session that is so far behind catches up faster with the newest tree.
        """
        if self.retention.watched and after < self.retention.previous:
            return self.tail.between(after, upto)
        return self.stored_entries(after, upto)

    def stored_entries(self, after: int, upto: int) -> tuple[Numbered, ...] | None:
        """The entries in (after, upto], or the oldest of them; None if some are trimmed."""
        found = self.tail.between(after, upto)
        if found is not None:
            return found
        try:
            # The limit is in bytes. A limit of 1 reads exactly one entry.
            held = self.journal.entries(after, 1 if upto == after + 1 else ANSWER_BYTES)
        except Trimmed:
            return None
        return tuple(item for item in held if item[0] <= upto)

    def entries_for(
        self, sid: SessionId, after: int, upto: int, *, cached: bool = False
    ) -> tuple[Numbered, ...] | None:
        """`entries_after`, thin if the session has asked for that. `cached` reads no disk."""
        read = self.tail.between if cached else self.entries_after
        feed = self._feed
        return read(after, upto) if feed is None else feed.entries_for(sid, after, upto, read)

    def current_feed(self) -> ThinFeed:
        """Return the thin entries of this term; raises `OwnershipLost` like `current_term`."""
        if self._feed is None:
            self._feed = ThinFeed(self.current_term().core, self._entry)
        return self._feed

    @property
    def thin_parts(self) -> int:
        """The number of parts that sessions with thin entries have got since the checkpoint."""
        return 0 if self._feed is None else self._feed.recent_parts

    def _entry(self, seq: int) -> bytes:
        """One chosen entry, or b"" if it is trimmed."""
        try:
            return (self.tail.between(seq - 1, seq) or self.journal.entries(seq - 1, 1))[0][1]
        except Trimmed:
            return b""

    # -------------------------------------------------------------------------------- watching

    async def wait_for_entry(self, sid: SessionId, timeout: float) -> None:
        """Wait up to `timeout` seconds for an entry that is new to `sid`, or for a notice to it."""
        waiter: ResultWaiter[bool] = ResultWaiter()
        self._watchers[waiter] = sid
        with trio.move_on_after(timeout):
            await waiter.wait()
        self._watchers.pop(waiter, None)

    async def wait_for_notice(self, sid: SessionId, timeout: float) -> None:
        """Wait up to `timeout` seconds for a notice to `sid`."""
        waiter: ResultWaiter[bool] = ResultWaiter()
        self._pausing[waiter] = sid
        try:
            with trio.move_on_after(timeout):
                await waiter.wait()
        finally:
            del self._pausing[waiter]

    def _wake_watchers(self, own: SessionId = NO_SESSION) -> None:
        """Wake all watches except those of session `own`, whose commit the new entry is."""
        watchers = self._watchers
        self._watchers = {}
        for waiter, sid in watchers.items():
            if own and sid == own:
                self._watchers[waiter] = sid
            else:
                waiter.set(True)

    def _wake_session(self, sid: SessionId) -> None:
        """Wake the watches of one session."""
        for waiter, watching in (self._watchers | self._pausing).items():
            if watching == sid:
                waiter.set(True)

    # ---------------------------------------------------------------------------------- leadership

    @property
    def is_taking_over(self) -> bool:
        """Whether an attempt of `take_over` is in progress."""
        return self._taking is not None

    async def take_over(self, *, prepared: bool = False, wait: float = TAKE_OVER_WAIT) -> None:
        """Become the leader and rebuild the core. Concurrent callers share one attempt.

        With `prepared`, the journal is read first, while the current leader still serves. Raises
        `NoQuorum`, `NotHome` or `OwnershipLost`. After `wait` seconds, the attempt continues and
        the call raises `Busy`, which shows a forwarding replica that this node is alive.
        """
        if self.is_leader():
            return
        if self._stopped:
            raise OwnershipLost(f"node {self.number} is stopping")
        if self._taking is None:
            self._taking = _Attempt()
            self._nursery.start_soon(self._take_over, self._taking, prepared)
        attempt = self._taking
        with trio.move_on_after(max(0.0, wait)):
            await attempt.done.wait()
        if self.is_leader():
            return
        if not attempt.done.is_set():
            raise Busy(f"node {self.number} is becoming the leader of volume {self.volume.hex()}")
        error = attempt.error
        if error is None:
            raise OwnershipLost(f"the ballot of volume {self.volume.hex()} was lost again")
        raise type(error)(str(error), *error.details) from error

    async def _take_over(self, attempt: _Attempt, prepared: bool) -> None:
        try:
            begun = await self._read() if prepared else None
            await self.journal.acquire(self._quorum.stretch(ACQUIRE_TIMEOUT))
            core = await self._rebuild(begun)
            if self.journal.is_leader and not self._stopped:
                self.term = LeaderTerm(
                    self.volume,
                    core,
                    self.journal,
                    self._clock,
                    self._nursery,
                    self._wake_session,
                    self._on_term_ended,
                    self._seal,
                    self._quorum,
                )
                self.take_overs += 1
                self.checkpoint_at = self.control_entry_at = self._clock.monotonic()
                self._on_term_began()
        except DfsError as e:
            attempt.error = e
            if isinstance(e, NoQuorum):  # the others may be slow: give the next attempt more time
                self._quorum.note(ACQUIRE_TIMEOUT)
            elif isinstance(e, Corrupt):
                self._report_damage(str(e))
        finally:
            self._taking = None
            attempt.done.set()

    def _report_damage(self, cause: str) -> None:
        """Log a cause once, although each request of a client makes another attempt."""
        if cause != self._reported_damage:
            self._reported_damage = cause
            log.error("volume %s: this node cannot lead it: %s", self.volume.hex(), cause)

    async def _rebuild(self, begun: tuple[LeaderCore, JournalTail] | None) -> LeaderCore:
        """Build the core and the tail for a new term."""
        core, self.tail = await self._read(begun)
        self._covered = max(self._covered, core.covered)
        return core

    async def _read(
        self, begun: tuple[LeaderCore, JournalTail] | None = None
    ) -> tuple[LeaderCore, JournalTail]:
        """Apply the local journal, up to its last chosen entry, to a new core or to `begun`."""
        journal = self.journal
        await self.retention.search()
        start = max(journal.base, self._covered, self.retention.previous)
        core, tail = begun or (self.core_class(start), JournalTail())
        while core.seq < journal.chosen:
            for seq, entry in journal.entries(core.seq, READ_BYTES):
                core.apply_entry(seq, entry)
                tail.append(seq, entry)
            tail.cover(core.covered)
            if core.seq < journal.chosen:
                await trio.lowlevel.checkpoint()
        # No await until the caller installs the core, or the core could miss a chosen entry.
        if not core.complete:
            raise Corrupt(
                f"the journal of volume {self.volume.hex()} holds neither its genesis nor a"
                " checkpoint: restore this replica from another node"
            )
        return core, tail

    async def local_core(self) -> LeaderCore:
        """The state after the locally chosen entries. Raises `DfsError` if they cannot be read."""
        return self.term.core if self.term is not None else (await self._read())[0]

    async def is_deleted(self) -> bool:
        """Whether the locally chosen entries show that the volume is deleted and has no sessions.

        Both facts are final. Raises `DfsError` if the local journal cannot tell.
        """
        core = await self.local_core()
        if core.deletion is None or client_sessions(core.sessions.values()):
            return False
        await self.journal.trim(core.covered + 1)  # no client needs these entries any more
        return True

    def leave(self) -> None:
        """End the term and all watches, because the deleted volume's journal is being removed."""
        if self.term is not None:
            self.term.end(f"volume {self.volume.hex()} was deleted")
        self._wake_watchers()

    def stop(self) -> None:
        """End the term and start no more tasks, because the nursery is about to close."""
        self._stopped = True
        if self.term is not None:
            self.term.end(f"node {self.number} is stopping")

    def _on_term_ended(self) -> None:
        self.term = self._feed = None
        self.tail = JournalTail()
        self._wake_watchers()

    async def configure(self, members: tuple[int, ...], *, confirm: bool = False) -> bool:
        """Change the journal's members, and return whether an entry was chosen for that.

        Raises the errors of a commit. The journal then prepares at the new members, and this node
        stops leading if it is not among them. With `confirm`, unchanged members get an entry too.
        """
        term = self.current_term()
        journal = self.journal
        if self._configuring or (set(journal.members) == set(members) and not confirm):
            return False
        self._configuring = True
        try:
            added = tuple(member for member in members if member not in journal.members)
            # Subtree leases and shared leases may stay only if all added members know them.
            keeps = term.core.leases.partitioned and await self.support.know_subtree_leases(added)
            shares = keeps and await self.support.know(SHARED_LEASES, added)
            if term.ended:
                raise OwnershipLost(f"volume {self.volume.hex()} has another leader")
            await term.execute(Configure(journal.config_version + 1, members, keeps, shares))
        finally:
            self._configuring = False
        return True
