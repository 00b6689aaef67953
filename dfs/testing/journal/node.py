"""A simulated journal replica whose log is a list with a durable prefix.

`JournalSimNode` carries out the effects of the real `PaxosReplica` for the random scheduler of
`dfs.testing.journal.simulation`, which is its `world`.
"""

from collections.abc import Sequence
from random import Random
from typing import Any, Protocol

from dfs.base.codec import pack, unpack
from dfs.errors import Corrupt, DfsError, NotHome
from dfs.metadata.journal.messages import ALARM, CHOSEN, OUTCOME, PERSIST, REPLY, RESET, SEND
from dfs.metadata.journal.records import (
    ENTRY,
    F_KIND,
    F_PAYLOAD,
    F_PREV_HASH,
    F_SEQ,
    NO_BALLOT,
    Record,
    config_of,
    replay,
)
from dfs.metadata.journal.replica import PaxosReplica
from dfs.volume import entries

_SHORT_ARRAY = 0x90  # the upper four bits that begin a msgpack array of fewer than 16 fields


class JournalViolation(Exception):
    """An invariant does not hold; the message says which."""


def genesis(members: Sequence[int]) -> bytes:
    return entries.encode(entries.GENESIS, 0, {}, 1, tuple(members))


def operation(number: int) -> bytes:
    return pack((number,))


class Crashed(Exception):
    """The node crashed during a write."""


class JournalEnvironment(Protocol):
    """The part of `JournalSimulation` that nodes use."""

    random: Random
    mutant: str | None
    replica_class: type[PaxosReplica]
    now: float
    timeout: float
    crash_at_write: float
    new: tuple[int, ...]
    net: list[tuple[int, int, int, Any]]
    answered: list[list[int]]
    history: list[dict[int, bytes]]

    def check(self, journal: int, seq: int, payload: bytes) -> None: ...
    def answer(self, node: JournalSimNode, number: int, place: int) -> None: ...
    def moved(self, item: Any, members: tuple[int, ...]) -> None: ...


class JournalSimNode:
    """One replica with its durable records; effects go to `world`."""

    def __init__(
        self, world: JournalEnvironment, journal: int, me: int, records: list[Record]
    ) -> None:
        self.world = world
        self.journal = journal
        self.me = me
        self.records = records
        self.durable = len(records)
        self.start()

    def start(self) -> None:
        """Recover from the records that survived."""
        self.durable = len(self.records)
        self.replies: list[tuple[int, int, Any]] = []  # (number of records, recipient, message)
        self.waiting: dict[int, tuple[str, Any]] = {}  # ticket -> (kind of call, its subject)
        self.todo: list[Any] = []  # operations (ints) and config requests (tuples)
        self.flying: list[Any] = []  # those that are proposed and have no outcome yet
        self.tickets = 0
        try:
            state = replay(self.records)
        except Corrupt as e:
            raise JournalViolation(f"recovery of node {self.me}: {e}") from e
        if self.world.mutant == "forgetful":
            state.promised = NO_BALLOT
        self.places: dict[int, int] = {}  # operation -> its first seq
        history = self.world.history[self.journal]
        for seq in range(1, state.base.seq + 1):
            self.note(seq, history[seq])
        for seq, (_, payload) in enumerate(state.log, state.base.seq + 1):
            self.world.check(self.journal, seq, payload)
            self.note(seq, payload)
        self.payloads = dict(enumerate(state.log, state.base.seq + 1))
        self.replica = self.world.replica_class(
            self.me, state, fetch=self.fetch, jitter=self.world.random.random, tail_bytes=200
        )

    def fetch(self, seq: int) -> tuple[bytes, bytes]:
        """Read an entry that the replica has evicted from memory."""
        for record in reversed(self.records):
            if record[F_KIND] == ENTRY and record[F_SEQ] == seq:
                return record[F_PREV_HASH], record[F_PAYLOAD]
        raise JournalViolation(f"node {self.me} lost entry {seq}")

    def crash(self, keep: int | None = None) -> None:
        """Lose the records that are not durable, except for a prefix of them."""
        if keep is None:
            unsynced = len(self.records) - self.durable
            keep = self.world.random.randint(0, unsynced)
        del self.records[self.durable + keep :]
        self.start()

    def sync(self) -> None:
        """Make all records durable, and send the votes that waited for that."""
        self.durable = len(self.records)
        replies = self.replies
        self.replies = []
        for _, to, message in replies:
            self.post(to, message)

    def post(self, to: int, message: Any) -> None:
        """Send; a message to this replica itself is handled at once."""
        if to == self.me:
            self.run(self.replica.handle(self.me, message, self.world.now))
        else:
            self.world.net.append((self.journal, self.me, to, message))

    def handle(self, sender: int, message: Any) -> None:
        self.run(self.replica.handle(sender, message, self.world.now))

    def tick(self) -> None:
        due = self.replica.due()
        if due is not None and due <= self.world.now:
            self.run(self.replica.tick(self.world.now))

    def run(self, effects: list[Any]) -> None:
        """Carry out effects; the node may crash at any record."""
        try:
            self._run(effects)
        except Crashed:
            self.crash()

    def _run(self, effects: list[Any]) -> None:
        world = self.world
        for effect in effects:
            kind = effect[0]
            if kind == SEND:
                _, to, message = effect
                self.post(to, message)
            elif kind == PERSIST:
                _, record = effect
                self.records.append(record)
                if world.random.random() < world.crash_at_write:
                    raise Crashed
            elif kind == REPLY:
                _, to, message = effect
                own = to == self.me
                early = world.mutant == "hasty" or (own and world.mutant == "ownack")
                if self.durable == len(self.records) or early:
                    self.post(to, message)
                else:
                    self.replies.append((len(self.records), to, message))
            elif kind == CHOSEN:
                _, seq, payload = effect
                world.check(self.journal, seq, payload)
                self.note(seq, payload)
            elif kind == RESET:
                _, base = effect
                for seq in range(1, base + 1):
                    self.note(seq, world.history[self.journal][seq])
            elif kind == OUTCOME:
                _, ticket, result = effect
                self.outcome(ticket, result)
            elif kind == ALARM:
                _, text, _ = effect
                raise JournalViolation(f"node {self.me} raised the alarm: {text}")

    def note(self, seq: int, payload: bytes) -> None:
        """Apply an entry; only the first occurrence of an operation counts."""
        if payload[0] & 0xF0 == _SHORT_ARRAY and config_of(payload) is None:
            number = unpack(payload)[0]
            self.places.setdefault(number, seq)

    # --------------------------------------------------------------------------- a minimal leader

    def ticket(self, what: str, value: Any = None) -> tuple[int, float, float]:
        """Register a call of the replica, and return its ticket, its deadline and the time."""
        self.tickets += 1
        self.waiting[self.tickets] = (what, value)
        now = self.world.now
        return self.tickets, now + self.world.timeout, now

    def submit(self, item: Any) -> None:
        """Queue an operation or a config change, and acquire leadership if necessary."""
        world = self.world
        if world.mutant == "genesis" and self.replica.state.blank:
            self.run(self.replica.genesis(genesis(world.new), world.now))
        if item not in self.todo and item not in self.flying:
            self.todo.append(item)
        if self.replica.is_leader:
            self.work()
        elif not any(what == "acquire" for what, _ in self.waiting.values()):
            self.run(self.replica.acquire(*self.ticket("acquire")))

    def work(self) -> None:
        """Propose the queued items."""
        todo = self.todo
        self.todo = []
        for item in todo:
            replica = self.replica
            if isinstance(item, int):
                if item in self.places:
                    self.world.answer(self, item, self.places[item])
                    continue
                payload = operation(item)
            else:
                _, version, members = item
                if self.world.mutant == "nocas":
                    if members == replica.state.members:
                        continue
                    _, current_version, _ = replica.state.configs[-1]
                    version = current_version + 1
                payload = entries.encode(entries.CONFIG, 0, version, tuple(members))
            self.flying.append(item)
            ticket, deadline, now = self.ticket("propose", item)
            self.run(replica.propose(ticket, deadline, now, payload))

    def confirm(self) -> None:
        """Check that this node still leads the journal."""
        if self.replica.is_leader:
            known = max(self.world.answered[self.journal], default=0)
            self.run(self.replica.confirm(*self.ticket("confirm", known)))

    def outcome(self, ticket: int, result: Any) -> None:
        """Handle the result of a call of the replica."""
        what, value = self.waiting.pop(ticket)
        failed = isinstance(result, DfsError)
        if what == "acquire":
            if not failed:
                self.work()
            elif isinstance(result, NotHome):
                for item in self.todo:
                    self.world.moved(item, result.details)
                self.todo = []
        elif what == "confirm":
            if not failed and self.replica.state.chosen < value:
                raise JournalViolation(
                    f"node {self.me} confirmed at {self.replica.state.chosen}, {value} was answered"
                )
        else:
            self.flying.remove(value)
            if not failed and isinstance(value, int):
                self.world.answer(self, value, self.places[value])
