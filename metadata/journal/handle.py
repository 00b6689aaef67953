"""The interface of one journal to the rest of the node, and the executor of its effects.

`_run_effects` is not reentrant: effects that a subscriber causes are queued behind the current
ones. Each waiting call is one parked task, which the replica wakes by its deadline at the latest.
"""

from collections.abc import Callable
from functools import partial
from typing import Protocol

import outcome
import trio

from dfs.cluster.forks import Fork
from dfs.env import Env
from dfs.errors import DfsError, NotHome
from dfs.metadata.journal.forks import KnownForks
from dfs.metadata.journal.log import JournalLog
from dfs.metadata.journal.messages import (
    CHOSEN,
    OUTCOME,
    PERSIST,
    REPLY,
    RESET,
    SEND,
    Effect,
    Message,
    Ticket,
)
from dfs.metadata.journal.proposer import LEADING
from dfs.metadata.journal.records import Ballot, JournalBase, RecoveredState
from dfs.metadata.journal.replica import PaxosReplica
from dfs.wire.methods.journal_rpc import JournalStatus

# An operation of `PaxosReplica`, called with (ticket, deadline, now, further arguments).
type Verb[*About] = Callable[[Ticket, float, float, *About], list[Effect]]

READ_BYTES = 1 << 20  # payload that `entries` returns by default


class Trimmed(DfsError):
    """The requested entries are trimmed; `details[0]` is the journal's base."""

    code = 31


class JournalServices(Protocol):
    """What a journal needs from its node. `JournalHost` implements and documents it."""

    env: Env
    number: int
    log: JournalLog
    forks: KnownForks
    active: set[JournalHandle]
    replica_class: type[PaxosReplica]
    now: Callable[[], float]

    def check(self, *, writes: bool = True) -> None: ...  # noqa: D102 - see the implementation
    def ticket(self) -> Ticket: ...  # noqa: D102 - see the implementation
    def fetch(self, volume: bytes, seq: int) -> tuple[bytes, bytes]: ...  # noqa: D102 - see the implementation
    def send(self, to: int, volume: bytes, message: Message) -> None: ...  # noqa: D102 - see the implementation
    def is_sending(self, to: int, volume: bytes) -> bool: ...  # noqa: D102 - see the implementation
    def report(self, text: str) -> None: ...  # noqa: D102 - see the implementation
    def request_cleanup(self) -> None: ...  # noqa: D102 - see the implementation
    def watch_timers(self, journal: JournalHandle) -> None: ...  # noqa: D102 - see the implementation


class _Waiter:
    __slots__ = ("done", "result", "task", "then")

    def __init__(self, then: Callable[[int | DfsError], None] | None = None) -> None:
        self.task: trio.lowlevel.Task | None = None
        self.then = then
        self.done = False
        self.result: int | DfsError = 0


class JournalHandle:
    """This node's replica of one journal. `JournalHost` creates it.

    Every method that waits has a timeout. `NoQuorum` names the nodes that did and did not answer.
    """

    def __init__(self, host: JournalServices, volume: bytes, state: RecoveredState) -> None:
        self.volume = volume
        self._host = host
        self.replica = host.replica_class(
            host.number,
            state,
            fetch=partial(host.fetch, volume),
            jitter=host.env.random.random,
        )
        self._batch = 0  # the log batch that contains this journal's newest record
        self._waiters: dict[Ticket, _Waiter] = {}
        self._subscribers: list[
            tuple[Callable[[int, bytes], None], Callable[[int], None] | None]
        ] = []
        self._busy = False
        self._queue: list[Effect] = []
        self._deleted = False  # the volume is deleted, and its entries are removed

    # --------------------------------------------------------------------------------------- state

    @property
    def chosen(self) -> int:
        """Seq of the last entry known here to be chosen."""
        return self.replica.state.chosen

    @property
    def base(self) -> int:
        """Entries up to this seq are trimmed; 0 = the journal is whole."""
        return self.replica.state.base.seq

    @property
    def stored_bytes(self) -> int:
        """The size on disk of the entries above the base."""
        return self._host.log.stored_bytes(self.volume)

    @property
    def genesis(self) -> bytes:
        """The genesis entry; it stays readable when it is trimmed."""
        return self.replica.state.base.genesis

    @property
    def members(self) -> tuple[int, ...]:
        """Node numbers that decide the next entry."""
        return self.replica.state.members

    @property
    def config_version(self) -> int:
        """Version of the config in force; a CONFIG entry must name the next one."""
        configs = self.replica.state.configs
        if not configs:
            return 0
        _, version, _ = configs[-1]
        return version

    @property
    def leader(self) -> int | None:
        """The node with the highest ballot seen here, which is the best guess at the leader."""
        return self.replica.leader

    @property
    def leading_ballot(self) -> Ballot | None:
        """The ballot of this leader, if a majority of `members` that keeps it would confirm it."""
        proposer = self.replica.proposer
        settled = proposer.role == LEADING and proposer.quorum.asked == self.members
        return proposer.ballot if settled else None

    @property
    def has_pending(self) -> bool:
        """Whether this node has accepted an entry that it does not know to be chosen."""
        return self.replica.state.pending is not None

    @property
    def is_leader(self) -> bool:
        """Whether this node leads, as far as it knows. `confirm` proves it."""
        return self.replica.is_leader and not self._deleted

    @property
    def waits_for_link(self) -> bool:
        """Whether the entry in flight is on its way to the members that its majority needs."""
        proposer = self.replica.proposer
        if proposer.current is None:
            return False
        receiving = [node for node in self.members if self._host.is_sending(node, self.volume)]
        return proposer.quorum.rule_majority({*proposer.acks, *receiving}, self.members)

    @property
    def handed_over(self) -> bool:
        """Whether `hand_over` has nothing to announce until another entry is chosen."""
        return self.replica.learner.handed_over

    def entries(self, after: int, limit_bytes: int = READ_BYTES) -> list[tuple[int, bytes]]:
        """Return chosen entries after `after` in order, at least one if there is any.

        Stops at `limit_bytes` of payload. Raises `Trimmed` if `after` is below the base, and
        `NotHome` if the volume is deleted.
        """
        if self._deleted:
            raise self._gone()
        state = self.replica.state
        if after < state.base.seq:
            base = state.base.seq
            raise Trimmed(f"volume {self.volume.hex()}: entries up to {base} are trimmed", base)
        found = []
        size = 0
        for seq in range(after + 1, state.chosen + 1):
            _, payload = state.read(seq)
            found.append((seq, payload))
            size += len(payload)
            if size >= limit_bytes:
                break
        return found

    def subscribe(
        self, fn: Callable[[int, bytes], None], on_reset: Callable[[int], None] | None = None
    ) -> None:
        """Call `fn(seq, payload)` for each newly chosen entry, in order, from the loop.

        `on_reset(base)`: this replica was so far behind that it got a snapshot; entries up to
        `base` are not delivered, the next is base + 1.
        """
        self._subscribers.append((fn, on_reset))

    def unsubscribe(self, fn: Callable[[int, bytes], None]) -> None:
        """Stop calling `fn`."""
        self._subscribers = [(other, reset) for other, reset in self._subscribers if other != fn]

    # ---------------------------------------------------------------------------------- operations

    async def acquire(self, timeout: float) -> None:
        """Become the leader. On return, every entry chosen so far is known here.

        Raises `NoQuorum`, or `NotHome` with the members as details if this node is not one.
        """
        await self._call(self.replica.acquire, timeout)

    async def propose(self, payload: bytes, timeout: float) -> int:
        """Append an entry, and return its seq once it is chosen. Proposals are served in order.

        After `NotHome` (leadership lost) or `NoQuorum`, the entry may still be chosen. Raises
        `DiskFull` before anything is sent, and `InvalidArgument` for an out-of-order config.
        """
        return await self._call(self.replica.propose, timeout, payload)

    def propose_with_callback(
        self, payload: bytes, timeout: float, then: Callable[[int | DfsError], None]
    ) -> None:
        """Like `propose`, without a task: call `then` once with the seq or the error.

        `then` may be called before this returns, and is not called if the node stops. It must not
        raise, and may propose the next entry.
        """
        self._begin(_Waiter(then), self.replica.propose, timeout, payload)

    async def confirm(self, timeout: float) -> None:
        """Prove that no other node was the leader when this was called.

        On return, every entry chosen before the call is known here. It costs one round trip and no
        sync, and concurrent callers share a round. Raises `NotHome` or `NoQuorum`.
        """
        await self._call(self.replica.confirm, timeout, writes=False)

    def hand_over(self) -> None:
        """Announce the last entry to the members, if this node has left. Call it repeatedly."""
        if not self._deleted:
            self._run_effects(self.replica.hand_over(self._host.now()))

    def catch_up(self, nodes: tuple[int, ...]) -> None:
        """Ask `nodes` for chosen entries, as the known members may be gone. Call it repeatedly."""
        if not self._deleted:
            self._run_effects(self.replica.catch_up(nodes, self._host.now()))

    async def trim(self, below: int) -> None:
        """Drop the local chosen entries with seq < `below`, which a checkpoint covers.

        The caller must keep everything after `covered` of the last CHECKPOINT, including that
        entry. An empty replica receives only the base and the entries after it.
        """
        if not self._deleted:
            self._run_effects(self.replica.trim(below - 1, self._host.now()))
            self._host.request_cleanup()

    def _begin[*About](
        self,
        waiter: _Waiter,
        verb: Verb[*About],
        timeout: float,
        *about: *About,
        writes: bool = True,
    ) -> Ticket:
        """Start an operation of the replica. The waiter receives its outcome, possibly at once."""
        host = self._host
        ticket = host.ticket()
        self._waiters[ticket] = waiter
        try:
            host.check(writes=writes)
            if self._deleted:
                raise self._gone()
        except DfsError as e:
            self._finish(ticket, e)
        else:
            now = host.now()
            self._run_effects(verb(ticket, now + timeout, now, *about))
        return ticket

    async def _call[*About](
        self, verb: Verb[*About], timeout: float, *about: *About, writes: bool = True
    ) -> int:
        """Like `_begin`, but wait for the outcome: a seq, or 0 if the operation has none."""
        waiter = _Waiter()
        ticket = self._begin(waiter, verb, timeout, *about, writes=writes)
        if not waiter.done:
            waiter.task = trio.lowlevel.current_task()

            def abort(_: object) -> trio.lowlevel.Abort:
                del self._waiters[ticket]
                self.replica.abandon(ticket)
                return trio.lowlevel.Abort.SUCCEEDED

            await trio.lowlevel.wait_task_rescheduled(abort)
        if isinstance(waiter.result, DfsError):
            raise waiter.result
        return waiter.result

    # --------------------------------------------------------------------------------- effects

    def receive(self, sender: int, message: Message) -> None:
        """Feed a message to the replica."""
        if not self._deleted:
            self._run_effects(self.replica.handle(sender, message, self._host.now()))

    def tick(self, now: float) -> None:
        """Run the replica's timers."""
        self._run_effects(self.replica.tick(now))

    def genesis_entry(self, payload: bytes) -> None:
        """Start a blank replica."""
        self._run_effects(self.replica.genesis(payload, self._host.now()))

    def force_entry(self, payload: bytes, base: JournalBase | None = None) -> None:
        """See `PaxosReplica.force_entry`."""
        self._run_effects(self.replica.force_entry(payload, self._host.now(), base))

    def _run_effects(self, effects: list[Effect]) -> None:
        """Execute effects in order. PERSIST goes to the log, and REPLY waits for its sync."""
        if self._busy:
            self._queue += effects
            return
        host = self._host
        self._busy = True
        try:
            while effects:
                for effect in effects:
                    if effect[0] == SEND:
                        _, to, message = effect
                        host.send(to, self.volume, message)
                    elif effect[0] == PERSIST:
                        _, record = effect
                        self._batch = host.log.append(self.volume, record)
                    elif effect[0] == REPLY:
                        _, to, message = effect
                        self._reply_when_durable(to, message)
                    elif effect[0] == CHOSEN:
                        _, seq, payload = effect
                        for fn, _ in self._subscribers:
                            fn(seq, payload)
                    elif effect[0] == OUTCOME:
                        _, ticket, result = effect
                        self._finish(ticket, 0 if result is None else result)
                    elif effect[0] == RESET:
                        _, base = effect
                        for _, on_reset in self._subscribers:
                            if on_reset is not None:
                                on_reset(base)
                    else:  # ALARM
                        _, text, peer = effect
                        host.report(f"volume {self.volume.hex()}: {text}")
                        if peer is not None:
                            host.forks.add([Fork(self.volume, *sorted((host.number, peer)))])
                effects = self._queue
                self._queue = []
        finally:
            self._busy = False
            if self not in host.active:
                host.watch_timers(self)

    def _reply_when_durable(self, to: int, message: Message) -> None:
        host = self._host
        if self._batch > host.log.durable:
            host.log.when_durable(self._batch, self._answer, to, message)
        else:
            self._answer(to, message)

    def _answer(self, to: int, message: Message) -> None:
        if to == self._host.number:
            self.receive(to, message)
        else:
            self._host.send(to, self.volume, message)

    def _finish(self, ticket: Ticket, result: int | DfsError) -> None:
        waiter = self._waiters.pop(ticket, None)
        if waiter is None:
            return  # cancelled
        waiter.done = True
        waiter.result = result
        if waiter.then is not None:
            waiter.then(result)
        elif waiter.task is not None:
            trio.lowlevel.reschedule(waiter.task, outcome.Value(None))

    def stop(self, error: DfsError) -> None:
        """Fail all waiting tasks, because the node is stopping."""
        for ticket, waiter in list(self._waiters.items()):
            if waiter.then is None:
                self._finish(ticket, type(error)(str(error)))

    def end(self) -> None:
        """Stop taking part in the journal, because the volume is deleted."""
        self._deleted = True
        self._subscribers.clear()
        for ticket in list(self._waiters):
            self._finish(ticket, self._gone())

    def _gone(self) -> NotHome:
        return NotHome(f"volume {self.volume.hex()} was deleted, and its journal was removed")

    def status(self) -> JournalStatus:
        """The reply to `jrnl.status`."""
        state = self.replica.state
        return {
            "chosen": state.chosen,
            "hash": state.head,
            "base": state.base.seq,
            "accepted": state.chosen + (state.pending is not None),
            "promised": state.promised,
            "owner": self.leader,
            "owned": self.is_leader,
            "version": self.config_version,
            "members": state.members,
        }
