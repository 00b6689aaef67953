"""The handle of one journal: what the rest of a node sees of it, and how effects are carried out.

`JournalHandle._run_effects` is not re-entered: a subscriber that makes further effects has them queued behind the
ones under way.  A waiting verb is one parked task; the replica ends it, at its deadline at the
latest.
"""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVarTuple

import outcome
import trio

from dfs.cluster.forks import Fork
from dfs.errors import DfsError, NotHome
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
from dfs.metadata.journal.records import JournalBase, RecoveredState

if TYPE_CHECKING:
    from dfs.metadata.journal.host import JournalHost

About = TypeVarTuple("About")
# Of a replica; its arguments are the ticket, the deadline, the time, and what it is about.
Verb = Callable[[Ticket, float, float, *About], list[Effect]]

READ_BYTES = 1 << 20  # payload that `entries` returns by default


class Trimmed(DfsError):
    """The journal no longer holds entries that far back; `details[0]` is where it starts."""

    code = 31


class _Waiter:
    __slots__ = ("done", "result", "task", "then")

    def __init__(self, then: "Callable[[Any], None] | None" = None) -> None:
        self.task: trio.lowlevel.Task | None = None
        self.then = then
        self.done = False
        self.result: Any = None


class JournalHandle:
    """This node's replica of one journal; made by `JournalHost`.

    Every method that waits has a timeout.  `NoQuorum` names who answered and who did not.
    """

    def __init__(self, host: "JournalHost", volume: bytes, state: RecoveredState) -> None:
        """Use `JournalHost.get`."""
        self.volume = volume
        self._host = host
        self.replica = host.replica_class(
            host.number,
            state,
            fetch=partial(host.fetch, volume),
            jitter=host.env.random.random,
        )
        self._batch = 0  # of the log, that holds our newest record
        self._waiters: dict[Ticket, _Waiter] = {}
        self._subscribers: list[
            tuple[Callable[[int, bytes], None], Callable[[int], None] | None]
        ] = []
        self._busy = False
        self._queue: list[Effect] = []
        self._over = False  # the volume has ended, and the log holds no entry any more

    # ------------------------------------------------------------------------------- questions

    @property
    def chosen(self) -> int:
        """Seq of the last entry known here to be chosen."""
        return self.replica.state.chosen

    @property
    def base(self) -> int:
        """Entries up to this seq are trimmed; 0 = the journal is whole."""
        return self.replica.state.base.seq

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
        return configs[-1][1] if configs else 0

    @property
    def leader(self) -> int | None:
        """Node of the highest ballot heard of here: the best guess who owns the journal."""
        return self.replica.leader

    @property
    def is_leader(self) -> bool:
        """Whether this node owns the journal as far as it knows; `confirm` proves it."""
        return self.replica.is_leader and not self._over

    def entries(self, after: int, limit_bytes: int = READ_BYTES) -> list[tuple[int, bytes]]:
        """Chosen entries after `after` in order, at least one if there is any.

        Stops when `limit_bytes` of payload are reached.  Raises `Trimmed` when after < base, and
        `NotHome` when the volume has ended and its journal is forgotten.
        """
        if self._over:
            raise self._gone()
        held = self.replica.state
        if after < held.base.seq:
            base = held.base.seq
            raise Trimmed(f"volume {self.volume.hex()}: entries up to {base} are trimmed", base)
        found = []
        size = 0
        for seq in range(after + 1, held.chosen + 1):
            payload = held.read(seq)[1]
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
        self._subscribers = [s for s in self._subscribers if s[0] != fn]

    # ----------------------------------------------------------------------------------- verbs

    async def acquire(self, timeout: float) -> None:
        """Own the journal; on return every entry chosen so far is known here.

        Raises `NoQuorum`, or `NotHome` when this node is no member (details: who is).
        """
        await self._do(self.replica.acquire, timeout)

    async def propose(self, payload: bytes, timeout: float) -> int:
        """Append an entry; returns its seq once it is chosen.  First come, first served.

        Raises `NotHome` (ownership lost) or `NoQuorum`: the entry may or may not be chosen later.
        Raises `DiskFull` before anything is sent, `InvalidArgument` for a config out of turn.
        """
        seq: int = await self._do(self.replica.propose, timeout, payload)
        return seq

    def propose_with_callback(
        self, payload: bytes, timeout: float, then: Callable[[Any], None]
    ) -> None:
        """`propose` without a task that waits: calls `then` with the seq or the error, once.

        Nobody is told when this node stops.
        It may be called before this returns.  It must not raise, and may launch the next entry.
        """
        self._begin(_Waiter(then), self.replica.propose, timeout, payload)

    async def confirm(self, timeout: float) -> None:
        """Prove that nobody else owned the journal when this was called.

        On return, everything chosen before the call is known here.  Costs one round trip and no
        sync; callers that wait at the same time share a round.  Raises `NotHome` or `NoQuorum`.
        """
        await self._do(self.replica.confirm, timeout, writes=False)

    def hand_over(self) -> None:
        """Tell the members what is known here, if this node is no member any more; repeat it."""
        if not self._over:
            self._run_effects(self.replica.hand_over(self._host.now()))

    def catch_up(self, nodes: tuple[int, ...]) -> None:
        """Ask these for chosen entries, as the members known here may be gone; repeat it."""
        if not self._over:
            self._run_effects(self.replica.catch_up(nodes, self._host.now()))

    async def trim(self, below: int) -> None:
        """Drop the chosen entries with seq < `below` here, when a checkpoint covers them.

        Keep everything after the `covered_seq` of the last CHECKPOINT entry, which holds the entry
        itself: a replica that comes from nothing gets the base and what follows, nothing else.
        """
        if not self._over:
            self._run_effects(self.replica.trim(below - 1, self._host.now()))
            self._host.request_cleanup()

    def _begin(
        self,
        waiter: _Waiter,
        verb: Verb[*About],
        timeout: float,
        *about: *About,
        writes: bool = True,
    ) -> Ticket:
        """Have the replica do something, if this node may; the waiter is told, perhaps at once."""
        host = self._host
        ticket = host.ticket()
        self._waiters[ticket] = waiter
        try:
            host.check(writes=writes)
            if self._over:
                raise self._gone()
        except DfsError as e:
            self._finish(ticket, e)
        else:
            now = host.now()
            self._run_effects(verb(ticket, now + timeout, now, *about))
        return ticket

    async def _do(
        self, verb: Verb[*About], timeout: float, *about: *About, writes: bool = True
    ) -> Any:
        """The same for a task, which waits for the outcome."""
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
        if not self._over:
            self._run_effects(self.replica.handle(sender, message, self._host.now()))

    def tick(self, now: float) -> None:
        """Let the replica look at its timers."""
        self._run_effects(self.replica.tick(now))

    def genesis_entry(self, payload: bytes) -> None:
        """Start a blank replica."""
        self._run_effects(self.replica.genesis(payload, self._host.now()))

    def force_entry(self, payload: bytes, base: JournalBase | None = None) -> None:
        """See `PaxosReplica.force_entry`."""
        self._run_effects(self.replica.force_entry(payload, self._host.now(), base))

    def _run_effects(self, effects: list[Effect]) -> None:
        """Carry out effects in order; see the module's docstring for why it does not nest."""
        if self._busy:
            self._queue += effects
            return
        host = self._host
        self._busy = True
        try:
            while effects:
                for effect in effects:
                    kind = effect[0]
                    if kind == SEND:
                        host.send(effect[1], self.volume, effect[2])
                    elif kind == PERSIST:
                        self._batch = host.log.append(self.volume, effect[1])
                    elif kind == REPLY:
                        self._reply(effect[1], effect[2])
                    elif kind == CHOSEN:
                        for fn, _ in self._subscribers:
                            fn(effect[1], effect[2])
                    elif kind == OUTCOME:
                        self._finish(effect[1], effect[2])
                    elif kind == RESET:
                        for _, on_reset in self._subscribers:
                            if on_reset is not None:
                                on_reset(effect[1])
                    else:
                        host.report(f"volume {self.volume.hex()}: {effect[1]}")
                        if effect[2] is not None:
                            host.forks.add([Fork(self.volume, *sorted((host.number, effect[2])))])
                effects, self._queue = self._queue, []
        finally:
            self._busy = False
            if self not in host.active:
                host.watch_timers(self)

    def _reply(self, to: int, message: Message) -> None:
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

    def _finish(self, ticket: Ticket, result: Any) -> None:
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
        """End every wait of a task: the node takes no part any more."""
        for ticket, waiter in list(self._waiters.items()):
            if waiter.then is None:
                self._finish(ticket, type(error)(str(error)))

    def end(self) -> None:
        """The volume has ended: take no part in its journal any more, whoever still holds this."""
        self._over = True
        self._subscribers.clear()
        for ticket in list(self._waiters):
            self._finish(ticket, self._gone())

    def _gone(self) -> NotHome:
        return NotHome(f"volume {self.volume.hex()} was deleted, and its journal was removed")

    def status(self) -> dict[str, Any]:
        """What `jrnl.status` answers."""
        held = self.replica.state
        return {
            "chosen": held.chosen,
            "hash": held.head,
            "base": held.base.seq,
            "accepted": held.chosen + (held.pending is not None),
            "promised": held.promised,
            "owner": self.leader,
            "owned": self.is_leader,
            "version": self.config_version,
            "members": held.members,
        }
