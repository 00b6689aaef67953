"""The coordinator's state machine for one get or put: read, mint, write, in this order.

A get reads R copies and merges them. If they differ, it writes the merge back to W replicas, so
that no later read misses what it returned (Attiya, Bar-Noy and Dolev, 1995). A put without a
context reads first. The coordinator's own replica then mints a dot and makes it durable. Only then
is that same register sent to the other replicas, with retries.

The quorum is sloppy: if a replica fails or is slow, the next node of the preference list stores a
hint for it. If no such node is left, the coordinator stores the hint, which does not count for W.

A *lone* operation uses only the local store, because its node reaches no replica. `sync/discard.py`
hands its write over later.

An operation continues after its answer, until its remaining copies are stored or hinted.

`phase` is therefore separate from `done`, which only says that the callers have their answer. The
phase goes from READING through MINTING and WRITING to OVER, and skips what is not needed. Each
request carries the operation's `generation`, which grows at the end of the read and with each new
plan. Replies of an earlier generation are ignored.

README.md defines registers, dots and contexts, and `quorum.py` the plan and its requirements
(`quotas`). To *hedge* is to ask a further node because one is slow. A *ghost* is an old value that
the replicas have deleted and forgotten (`horizon.py`).
"""

from collections.abc import Callable, Iterable
from math import inf
from typing import Protocol

from dfs.cluster.map import METADATA, ClusterMap, Row
from dfs.errors import Busy, DeadlineExceeded, DfsError, DiskFull, NoQuorum, StaleEpoch, Unreachable
from dfs.metadata.kv import horizon, readout, versions
from dfs.metadata.kv.keyspaces import datatypes
from dfs.metadata.kv.quorum import QuorumOptions, QuorumPlan, Requirement, satisfied
from dfs.metadata.kv.replica import (
    GET,
    HINT,
    LONE_GET,
    LONE_MINT,
    MERGE,
    MINT,
    Minting,
    Reply,
    Request,
)
from dfs.wire.methods.kv_rpc import KvGetReply, KvPutReply, KvReplyInfo

READING, MINTING, WRITING, OVER = range(4)
TRIES = 3  # requests to one node for one step before it counts as failed
RETRY_DELAY = 0.05  # seconds before the second; each later one doubles it
TRANSIENT = (Unreachable, Busy, DeadlineExceeded, StaleEpoch)
_WORDS: dict[type[DfsError], str] = {
    Unreachable: "unreachable",
    DeadlineExceeded: "no answer in time",
    Busy: "busy",
    DiskFull: "disk full",
    StaleEpoch: "has a newer map",
}

Success = KvGetReply | KvPutReply
Outcome = Success | DfsError
Ticket = tuple[
    "KvOperation", int, int, str, int
]  # operation, generation, node, kind, the replica that a hint is for (0 for other requests)


class OperationOwner(Protocol):
    """What an operation needs from its `KvCoordinator`, which documents the members."""

    number: int
    map: ClusterMap
    is_up: Callable[[int], bool]
    wall_us: int
    repairs: int
    hedges: int
    replans: int
    failures: int

    def send(self, node: int, epoch: int, request: Request, ticket: Ticket) -> None: ...  # noqa: D102 - see the implementation
    def offer(self, data: bytes) -> None: ...  # noqa: D102 - see the implementation
    def finish(self, operation: KvOperation, result: Outcome) -> None: ...  # noqa: D102 - see the implementation
    def plan(self, partition: int, options: QuorumOptions) -> QuorumPlan: ...  # noqa: D102 - see the implementation
    def order(self, members: Row) -> tuple[int, ...]: ...  # noqa: D102 - see the implementation
    def hedge_delay(self, nodes: Iterable[int]) -> float: ...  # noqa: D102 - see the implementation
    def changed_since(self, operation: KvOperation) -> bool: ...  # noqa: D102 - see the implementation
    def is_replica_since(self, operation: KvOperation) -> bool: ...  # noqa: D102 - see the implementation
    def wake(self, operation: KvOperation, when: float) -> None: ...  # noqa: D102 - see the implementation
    def minted(self, now: float, operation: KvOperation) -> None: ...  # noqa: D102 - see the implementation
    def unminted(self, operation: KvOperation) -> None: ...  # noqa: D102 - see the implementation


class KvOperation:
    """A get (`mints` is False) or a put. Only its `KvCoordinator` drives it."""

    __slots__ = (
        "acked", "answers", "asked", "attempt", "call", "context", "core", "deadline", "done",
        "failures", "generation", "hinted", "hints", "is_lone", "mints", "options", "partition",
        "phase", "plan", "register", "register_epoch", "reply", "retry_at", "row", "slow_at",
        "tokens", "typed", "value", "waiting",
    )  # fmt: skip

    def __init__(
        self, core: OperationOwner, token: object, row: bytes, partition: int, plan: QuorumPlan,
        options: QuorumOptions, deadline: float,
    ) -> None:  # fmt: skip
        self.core = core
        self.tokens = [token]  # the callers that wait; a resent put adds one
        self.row = row
        self.partition = partition
        self.plan = plan
        self.options = options
        self.deadline = deadline
        self.done = False  # answered; copies may be under way
        self.mints = False
        self.is_lone = False
        self.value: bytes | datatypes.KeyspaceWrite | None = None
        self.typed: tuple[str, int] | None = None  # of a get in a keyspace: its type, and the time
        self.context: bytes | None = None
        self.call: tuple[bytes, bool] | tuple[()] = ()  # the receipt's tag or b"", and `resent`
        self.attempt = b""  # the key under which the coordinator remembers the put
        self.register = b""
        # This is the epoch of the map under which `register` was read or minted. It stays 0 after a
        # lone mint.
        self.register_epoch = 0
        # The read or the mint sets the reply, which DONE carries once the quotas are met.
        self.reply: Success
        self.generation = 0
        self.waiting = 0  # requests of this generation without an answer
        self.phase = READING
        self.slow_at = inf  # when to hedge or send hints
        self.answers: dict[int, bytes] = {}  # node -> its register, or b"" if it has none
        self.acked: dict[int, None] = {}  # an ordered set of the nodes that have `register`
        self.asked: dict[int, int] = {}  # node -> requests of this step
        self.failures: dict[int, DfsError] = {}
        self.retry_at: dict[int, float] = {}
        self.hints: dict[int, list[int]] = {}  # replica -> fallbacks that were sent its hint
        self.hinted: dict[int, int] = {}  # replica -> fallback that stores its hint

    # --------------------------------------------------------------------------------- reading

    def read(self, now: float) -> None:
        """Ask as many replicas as the requirements need, the fastest first."""
        core = self.core
        plan = self.plan
        self.phase = READING
        if self.is_lone:
            self._send(core.number, GET, (LONE_GET, self.row), 0)
            core.wake(self, self.deadline)
            return
        for members, total, _ in plan.reads:
            for node in core.order(members)[:total]:
                if node not in self.asked:
                    self._get(node)
        self.slow_at = now + core.hedge_delay(self.asked)
        core.wake(self, min(self.slow_at, self.deadline))

    def _get(self, node: int) -> None:
        self._send(node, GET, (GET, self.row), 0)

    def _on_answer(self, now: float, node: int, data: bytes) -> None:
        self.answers[node] = data
        if self.is_lone and not (data or self.mints or self.options.eventual):
            self._fail_without_quorum()  # This node cannot tell whether the key has a value.
        elif self.is_lone or self._enough_read():
            self._merge(now)
        elif not self.waiting:
            self._ask_more(now)

    def _others(self) -> int:
        """The number of answers from nodes that are not replicas."""
        return len(self.answers.keys() - self.plan.readers)

    def _enough_read(self) -> bool:
        answers = self.answers
        plan = self.plan
        others = len(answers) and self._others()
        for members, total, primaries in plan.reads:
            held = 0
            for member in members:
                if member in answers:
                    held += 1
            if held < primaries or held + others < total:
                return False
        return True

    def _ask_more(self, now: float, extra: int = 0) -> None:
        """Ask another node for each requirement that is still short, plus `extra` as a hedge."""
        core = self.core
        plan = self.plan
        asked = self.asked
        failed = self.failures
        for members, total, primaries in plan.reads:
            alive = sum(1 for m in members if m in asked and m not in failed)
            others = sum(1 for m in asked if m not in plan.readers and m not in failed)
            missing = max(total + extra - alive - others, primaries + extra - alive)
            for node in core.order(members):
                if missing <= 0:
                    break
                if node not in asked:
                    self._get(node)
                    missing -= 1
            if primaries < total and missing > 0:
                for node in self._fallbacks()[: len(plan.readers)]:
                    if missing > 0 and node not in asked and core.is_up(node):
                        self._get(node)
                        missing -= 1
        if not self.waiting and not self.retry_at:
            self._fail_without_quorum()

    def _merge(self, now: float) -> None:
        """End the read: a put goes on to mint, and a get answers or writes the merge back."""
        answers = self.answers
        different = list(dict.fromkeys(answers.values()))
        data = different[0]
        self.generation += 1  # answers to this step that are still under way are ignored
        self.waiting = 0
        if len(different) > 1:
            register = versions.EMPTY
            for answer in different:
                if answer:
                    register = versions.merge(register, versions.decode(answer))
            data = versions.encode(register)
        else:
            register = versions.decode(data) if data else versions.EMPTY
        if self.mints:
            self.context = versions.encode_context(register[0])
            self.mint()
            return
        info: KvReplyInfo = {"acked": tuple(answers), "coordinator": self.core.number}
        same = len(different) == 1
        if self.typed is None:
            found = readout.of_plain_key(register)
        else:
            # Writing the removal back keeps a node with a slower clock from returning the value.
            settled = datatypes.settle(self.typed[0], register, self.typed[1])
            if settled is not register:
                data = versions.encode(settled)
                same = False
            found = readout.of_typed_key(self.typed[0], settled)
            info["expires"] = found.expires
        if found.calls:
            info["calls"] = found.calls
        self.reply = KvGetReply(found.values, context=found.context, info=info)
        # While the replicas change (`joint`), even equal copies are written back, because the next
        # read may ask the other set.
        if self.is_lone or (same and (not data or not self.plan.joint or self._weak())):
            self._answer(self.reply)
            self.phase = OVER
            return
        self.register, self.register_epoch = data, self.plan.epoch
        self.acked = {node: None for node, answer in answers.items() if answer == data}
        if not same:
            self.core.repairs += 1
            info["repaired"] = tuple(n for n in self.plan.writers if n not in self.acked)
        if self._weak():
            self._answer(self.reply)
        self.write(now)

    def _weak(self) -> bool:
        """Whether the caller accepts a result that a later read may not confirm."""
        return self.options.eventual or self.options.level == "one"

    # --------------------------------------------------------------------------------- minting

    def mint(self) -> None:
        """Ask the local replica to mint a dot and make it durable."""
        self.phase = MINTING
        self.asked = {}
        self.failures = {}
        self.retry_at = {}  # what the read wanted to ask again must not be sent the mint
        self._send_mint()

    def _send_mint(self) -> None:
        assert self.context is not None  # noqa: S101 - a put without one has read it by now
        kind: Minting = LONE_MINT if self.is_lone else MINT
        request = (kind, self.row, self.context, self.value)
        self._send(self.core.number, MINT, (*request, *self.call) if self.call else request, 0)

    def _on_minted(self, now: float, minted: tuple[bytes, bytes, int]) -> None:
        core = self.core
        self.register, context, siblings = minted
        self.register_epoch = 0 if self.is_lone else self.plan.epoch
        info: KvReplyInfo = {"coordinator": core.number}
        # Report the siblings if there are more than this write has added: 1, or 0 without a value.
        if siblings > (self.value is not None):
            info["siblings"] = siblings
        self.reply = KvPutReply(context, siblings=siblings, info=info)
        core.minted(now, self)
        if self.done:  # too late for the caller; a resend sends this register
            self.phase = OVER
            return
        if not self.register:  # a delete has found nothing
            self._answer(self.reply)
            self.phase = OVER
            return
        if core.changed_since(self) and not self.is_lone:
            self.phase = WRITING
            self.replan(now)
            return
        if core.number in self.plan.writers:
            self.acked = {core.number: None}
        self.write(now)

    # --------------------------------------------------------------------------------- writing

    def write(self, now: float) -> None:
        """Send the register to each replica of each write set that is not known to have it."""
        core = self.core
        plan = self.plan
        self.phase = WRITING
        if self.is_lone:
            self.acked = {core.number: None}
            self._answer(self.reply)
            self.phase = OVER
            return
        if self.rule_outdated():
            self._give_up()
            return
        self.asked = {}
        self.failures = {}
        self.retry_at = {}
        request: Request = (MERGE, self.row, self.register)
        acked = self.acked
        for node in plan.writers:
            if node not in acked:
                self._send(node, MERGE, request, 0)
                if not core.is_up(node):
                    self._hint(node)
        self.slow_at = now + core.hedge_delay(self.asked)
        core.wake(self, min(self.slow_at, self.deadline))
        self._check_written()

    def rule_outdated(self) -> bool:
        """Whether the register may hold a ghost, because this node was no replica for a time.

        A node that was cut off for days mints on its old row, and only then learns the new map.
        """
        return (
            self.register_epoch != self.plan.epoch
            and not self.core.is_replica_since(self)
            and horizon.has_old_value(versions.decode(self.register), self.core.wall_us)
        )

    def _give_up(self) -> None:
        """Send nothing. A minted write is durable here, and is handed over with its row."""
        if not self.done:
            name = self.core.map.name_of(self.core.number)
            self._answer(NoQuorum(f"the replicas of the key changed while {name} was using it"))
        self.phase = OVER

    def _durable(self) -> bool:
        return satisfied(self.plan.writes, self.acked, self.hinted)

    def _check_written(self) -> None:
        if not self.done and self._durable():
            self._answer(self.reply)
        if not self.waiting and (self.done or not self.retry_at):
            if not self.done:
                self._fail_without_quorum()
            self.phase = OVER

    def _on_copy(self, node: int) -> None:
        self.acked[node] = None
        self.failures.pop(node, None)
        self._check_written()

    def _fallbacks(self) -> list[int]:
        """The other nodes that can store hints for the partition, in the order of preference."""
        core = self.core
        plan = self.plan
        excluded = {core.number, *plan.writers, *plan.readers}
        preferred = core.map.preference(METADATA, self.partition)
        return [node for node in preferred if node not in excluded]

    def _hint(self, target: int) -> None:
        """Send a replica's copy as a hint to the next fallback, or to this node."""
        core = self.core
        if target in self.hinted or target in self.acked:
            return
        tried = self.hints.setdefault(target, [])
        busy = {node for nodes in self.hints.values() for node in nodes}
        for node in self._fallbacks():
            if node not in busy and core.is_up(node):
                break
        else:
            node = core.number
            if node in tried or target == node:
                return
        tried.append(node)
        request: Request = (HINT, self.row, self.register, target, core.wall_us)
        self._send(node, HINT, request, target)

    # --------------------------------------------------------------------------------- replies

    def on_reply(self, now: float, ticket: Ticket, answer: Reply) -> None:
        """Handle the reply to one request."""
        _, generation, node, kind, target = ticket
        if generation != self.generation or self.phase == OVER:
            return
        self.waiting -= 1
        if isinstance(answer, DfsError):
            self._on_failure(now, node, kind, target, answer)
        elif kind == GET:
            assert isinstance(answer, bytes)  # noqa: S101 - the kind decides the type
            self._on_answer(now, node, answer)
        elif kind == MERGE:
            self._on_copy(node)
        elif kind == MINT:
            assert isinstance(answer, tuple)  # noqa: S101 - the kind decides the type
            self._on_minted(now, answer)
        else:
            if node != self.core.number:
                self.hinted[target] = node
            self._check_written()

    def _on_failure(self, now: float, node: int, kind: str, target: int, error: DfsError) -> None:
        core = self.core
        if isinstance(error, StaleEpoch) and error.details:
            core.offer(error.details[0])
        if kind == MINT:
            if self.done:
                core.unminted(self)
                self.phase = OVER
            elif not isinstance(error, StaleEpoch) or self.asked[node] >= TRIES:
                self._fail(error)
            elif core.changed_since(self):
                self.replan(now)
            else:
                self.retry_at[node] = when = now + RETRY_DELAY
                core.wake(self, when)
            return
        if kind == HINT:
            if target not in self.acked:
                self._hint(target)
            self._check_written()
            return
        if self.is_lone:
            self._fail(error)
            return
        self.failures[node] = error
        tries = self.asked[node]
        if isinstance(error, TRANSIENT) and tries < TRIES and not self.done:
            self.retry_at[node] = when = now + RETRY_DELAY * 2.0 ** (tries - 1)
            core.wake(self, when)
        if kind == GET:
            self._ask_more(now)
        else:
            self._hint(node)
            self._check_written()

    def tick(self, now: float) -> None:
        """Handle the deadline, hedges and retries."""
        if self.phase == OVER:
            return
        if now >= self.deadline:
            minting = self.phase == MINTING and self.waiting
            if not self.done:
                self._fail_without_quorum()
            if minting:  # The mint may still succeed, and a resend will need its register.
                self.phase = MINTING
                return
            self.phase = OVER
            return
        core = self.core
        if now >= self.slow_at:
            self.slow_at = inf
            if self.phase == READING:
                core.hedges += 1
                self._ask_more(now, 1)
            elif self.phase == WRITING and not self.done:
                for node in self.plan.writers:
                    if node not in self.acked:
                        self._hint(node)
        if self.phase != OVER and self.retry_at:
            due = [node for node, when in self.retry_at.items() if when <= now]
            for node in due:
                del self.retry_at[node]
                if self.done:
                    continue
                if self.phase == READING:
                    self.failures.pop(node, None)
                    self._get(node)
                elif self.phase == MINTING:
                    self._send_mint()
                elif node not in self.acked:
                    self._send(node, MERGE, (MERGE, self.row, self.register), 0)
            if self.phase == WRITING:
                self._check_written()
        if self.phase != OVER:
            core.wake(self, min(self.slow_at, self.deadline, *self.retry_at.values(), inf))

    def replan(self, now: float) -> None:
        """The map changed under the operation: begin the step again, with the same register.

        What was acknowledged by the old map is forgotten: the new quotas are met by requests of the
        new epoch only.
        """
        if self.phase == OVER or (self.phase == MINTING and self.waiting):
            return  # a mint is never sent twice: whether the first one happened is not known yet
        core = self.core
        try:
            self.plan = core.plan(self.partition, self.options)
        except DfsError as e:  # `Busy` would tell the client that nothing was written.
            if self.done:
                self.phase = OVER
            else:
                self._fail(NoQuorum(str(e)) if isinstance(e, Busy) else e)
            return
        core.replans += 1
        self.generation += 1
        self.waiting = 0
        self.acked = {}
        self.hints = {}
        self.hinted = {}
        self.retry_at = {}
        self.answers = {}
        self.asked = {}
        self.failures = {}
        if self.phase == READING:
            self.read(now)
        elif self.phase == MINTING:
            self.mint()
        else:
            self.write(now)

    # ------------------------------------------------------------------------------------- ends

    def _send(self, node: int, kind: str, request: Request, target: int) -> None:
        if kind != HINT:
            self.asked[node] = self.asked.get(node, 0) + 1
        self.waiting += 1
        ticket = (self, self.generation, node, kind, target)
        self.core.send(node, self.plan.epoch, request, ticket)

    def _answer(self, result: Outcome) -> None:
        self.done = True
        if not isinstance(result, DfsError):
            info = result.info
            if self.phase == WRITING:
                info["acked"] = tuple(self.acked)
                if self.hinted:
                    info["hinted"] = tuple(self.hinted)
        self.core.finish(self, result)

    def _fail(self, error: DfsError) -> None:
        self._answer(error)
        self.phase = OVER

    def _fail_without_quorum(self) -> None:
        self._fail(self._quorum_error())

    def _quorum_error(self) -> DfsError:
        core = self.core
        plan = self.plan
        name = core.map.name_of
        if self.phase == READING:
            quotas = plan.reads
            nodes = plan.readers
            have = list(self.answers)
            if self.is_lone:
                have = []
                self.asked = {}
                self.failures = dict.fromkeys(nodes, Unreachable("known to be down"))
            what = "a read"
        else:
            quotas, nodes, have = plan.writes, plan.writers, list(self.acked)
            what = "a write" if self.mints else "repairing what was read"
        statuses: dict[int, str] = {}
        for node in dict.fromkeys((*nodes, *have, *self.asked)):
            if node in have:
                statuses[node] = "ok"
            else:
                statuses[node] = _describe(self.failures.get(node), node in self.asked)
                if node in self.hinted:
                    statuses[node] += f" ({name(self.hinted[node])} keeps its copy)"
        text = "; ".join(f"{name(node)} {word}" for node, word in statuses.items())
        wanted = " and ".join(_needs(quota) for quota in quotas)
        message = f"{wanted} needed for {what}: {text}"
        failed = [e for node, e in self.failures.items() if node not in have]
        if failed and all(isinstance(e, DiskFull) for e in failed):
            return DiskFull(message, wanted, statuses)
        core.failures += 1
        return NoQuorum(message, wanted, statuses)


def _needs(quota: Requirement) -> str:
    members, total, primaries = quota
    strict = "" if primaries == total else f" ({primaries} on primary replicas)"
    return f"{total} of {len(members)}{strict}"


def _describe(error: DfsError | None, asked: bool) -> str:
    if error is None:
        return "no answer in time" if asked else "not asked"
    for kind, word in _WORDS.items():
        if isinstance(error, kind):
            return word if kind is DiskFull else f"{word}: {error}"
    return f"{type(error).__name__}: {error}"
