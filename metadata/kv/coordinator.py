"""The coordinator of gets and puts: a state machine without I/O, clocks or tasks.

README.md defines registers, dots and contexts. A `row` is the store's key for a register. To *mint*
is to turn a client's write into a new version of the register on the local replica. A *token*
identifies a caller that waits, and a *ticket* one request to a replica. To *hedge* is to ask a
further node because one is slow. `quotas` are the requirements of a quorum (`quorum.py`).

Every method that takes `now` (monotonic seconds) returns effects to execute:

    (SEND, node, epoch, request, ticket)   send a request to a node's `KvReplica`, which may be the
                                           local one, and pass the reply to `on_reply`
    (DONE, token, result or DfsError)      answer the caller; emitted once per token
    (OFFER, map bytes)                     give the map to the keeper; call `on_map` if it is new

The driver calls `tick` at `next_tick`, keeps `wall_us` within a few seconds of the wall clock, and
reports latencies with `observe`. It answers a request with an error after `ATTEMPT_TIMEOUT`
seconds. The local replica replies to a write, including MINT, when it is durable.

A node that reaches no replica of a user's key serves it alone, if the caller asks for one copy on
any node, as the level `one` does.

A resent put (`QuorumOptions.request`) is the same write. It joins the running operation, or gets
the remembered answer, or after a failure sends the identical register again. Across
coordinators and restarts, `receipts.py` makes it the same write.
"""

from collections import deque
from collections.abc import Callable, Hashable, Iterable
from math import inf
from typing import Any, Final, Literal

from dfs.base.ids import USER_SPACE
from dfs.cluster.keyspaces import ADD, EACH_ZONE, PUT
from dfs.cluster.map import METADATA, ClusterMap, Row
from dfs.errors import Busy, DfsError, InvalidArgument, NotHome
from dfs.metadata.kv import receipts
from dfs.metadata.kv.keyspaces import ledger
from dfs.metadata.kv.keyspaces.datatypes import KeyspaceWrite
from dfs.metadata.kv.operation import MINTING, OVER, KvOperation, Outcome, Success, Ticket
from dfs.metadata.kv.quorum import QuorumOptions, QuorumPlan, Requirement
from dfs.metadata.kv.regained import replica_since
from dfs.metadata.kv.replica import Reply, Request, partition_of_row

SEND: Final = 0
DONE: Final = 1
OFFER: Final = 2
Effect = (
    tuple[Literal[0], int, int, Request, Ticket]
    | tuple[Literal[1], Any, Outcome]  # Only the driver knows the type of its token.
    | tuple[Literal[2], bytes]
)

ATTEMPT_TIMEOUT = 2.0  # seconds after which the driver gives up on one request
TICK = 0.01  # seconds: how exact times are
HEDGE = (0.01, 0.5)  # bounds of the hedge delay, in seconds
_POLL_INTERVAL = 0.5  # seconds until an operation that waits for the own replica is looked at
_ORDER_AGE = 0.5  # seconds that an order of nodes is kept
SILENCE = 5.0  # seconds for which a node that did not answer a probe counts as down
MEMORY_AGE = 600.0  # seconds a put is remembered
MEMORY_COUNT = 100_000
MEMORY_BYTES = 32 << 20  # registers of failed puts


def _needs_any_one_node(row: bytes, quotas: tuple[Requirement, ...]) -> bool:
    """The cluster's own keys always need a replica, because "absent" has a meaning there."""
    is_user_key = row[3] in (USER_SPACE, ledger.SPACE)  # Byte 3 of a row is its space.
    return is_user_key and all(total == 1 and not homes for _, total, homes in quotas)


class _Memory:
    """The record of a put with a request ID: its operation, and later its result or register."""

    __slots__ = ("epoch", "expires", "minted", "operation", "register", "reply", "row")

    def __init__(self, row: bytes, operation: KvOperation, expires: float) -> None:
        self.row = row
        self.operation: KvOperation | None = operation  # None while no attempt is running
        self.expires = expires
        self.register = b""  # as minted; b"" before the mint and after a success
        self.epoch = 0  # the `register_epoch` of the operation
        self.minted: Success  # the reply, which is set together with `register`
        self.reply: Success | None = None  # the result, once the put has succeeded


class KvCoordinator:
    """Coordinates the gets and puts of node `number`; `is_up` is gossip's view of liveness."""

    operation_class = KvOperation

    def __init__(
        self,
        number: int,
        cluster_map: ClusterMap,
        *,
        is_up: Callable[[int], bool] = lambda number: True,
        keeps_receipts: Callable[[], bool] = lambda: False,
        waiting: Callable[[int], bool] = lambda partition: False,
        check_zone: Callable[[str | None, int], None] = lambda zone, partition: None,
    ) -> None:
        self._check_zone = check_zone
        # A partition is waiting while its local copies may be too old to serve (`sync/rejoin.py`).
        self._is_waiting = waiting
        self._silent_until: dict[int, float] = {}
        self.keeps_receipts = keeps_receipts
        self.number = number
        self.map = cluster_map
        self.is_up = is_up
        self.wall_us = 0
        self.latency: dict[int, float] = {}  # usual seconds until a node answers
        self._out: list[Effect] = []
        self._operations: dict[KvOperation, float] = {}  # -> when its timer is due, or `inf`
        self._begun_alone = 0  # operations in a row that found no other one under way
        self._plans: dict[tuple[tuple[Row, ...], Hashable], QuorumPlan] = {}
        self._wheel: dict[float, dict[KvOperation, None]] = {}  # by multiple of `TICK`
        self._next_tick = inf  # the least key of `_wheel`
        self._orders: dict[Row, tuple[int, ...]] = {}
        self._orders_until = 0.0
        self._zones = {node.number: node.zone for node in cluster_map.nodes}
        self._memory: dict[bytes, _Memory] = {}
        self._memory_order: deque[tuple[float, bytes]] = deque()
        self._memory_bytes = 0
        self.gets = self.puts = self.repairs = self.hedges = self.replans = self.failures = 0

    # ---------------------------------------------------------------------------------- stimuli

    def start_get(
        self,
        now: float,
        token: object,
        row: bytes,
        options: QuorumOptions,
        deadline: float,
        typed: tuple[str, int] | None = None,
    ) -> list[Effect]:
        """Read a register; DONE has a `KvGetReply`.

        `typed` is the type of the key's keyspace, and the time by which values expire.
        Raises `InvalidArgument`, or `NotHome` with the replicas if this node is not one of them.
        """
        partition = partition_of_row(row)
        plan = self.plan(partition, options)
        is_lone = self._is_lone(now, row, partition, plan, plan.reads)
        if not is_lone:
            self._require_replica(partition, plan)
        self.gets += 1
        operation = self._begin(now, token, row, partition, plan, options, deadline)
        operation.is_lone = is_lone
        operation.typed = typed
        operation.read(now)
        return self._effects()

    def start_put(
        self,
        now: float,
        token: object,
        row: bytes,
        context: bytes | None,
        value: bytes | KeyspaceWrite | None,
        options: QuorumOptions,
        deadline: float,
    ) -> list[Effect]:
        """Write a register; DONE has a `KvPutReply`. Raises as `start_get` does.

        A `value` of None deletes. With a `context` of None, the put reads first and supersedes what
        it finds.
        """
        partition = partition_of_row(row)
        request = options.request
        call: tuple[bytes, bool] | tuple[()] = ()  # (the receipt's tag or b"", `resent`)
        # A delete needs no receipt. A put without a context could supersede its own first attempt.
        if isinstance(value, KeyspaceWrite):  # Nodes that know keyspaces know receipts.
            has_receipt = value.operation in (PUT, ADD)
        else:
            has_receipt = value is not None and context is not None and self.keeps_receipts()
        if request and has_receipt:
            call = receipts.tag_of(request), options.resent
            if options.resent:  # It needs a lasting receipt, even if the first attempt came here.
                request += b"resent"
        elif options.resent:  # It needs room beside its first attempt, even without a receipt.
            call = b"", True
        remembered = self._memory.get(request) if request else None
        if remembered is not None:
            if remembered.row != row:
                raise InvalidArgument("the request id was used for another key")
            if remembered.operation is not None:
                if remembered.operation.done and remembered.operation.phase == MINTING:
                    raise Busy("the first attempt of this put is still being written: try again")
                remembered.operation.tokens.append(token)
                return []
            if remembered.reply is not None:
                return [(DONE, token, remembered.reply)]
        plan = self.plan(partition, options)
        is_lone = self._is_lone(now, row, partition, plan, plan.writes)
        if not is_lone:
            self._require_replica(partition, plan)
        self.puts += 1
        operation = self._begin(now, token, row, partition, plan, options, deadline)
        operation.is_lone = is_lone
        operation.mints = True
        operation.value = value
        operation.context = context
        operation.call = call
        operation.attempt = request
        if remembered is not None:
            remembered.operation = operation
            if remembered.register:
                operation.register, operation.reply = remembered.register, remembered.minted
                operation.register_epoch = remembered.epoch
                # Only a lone mint checks that this node stays, and makes a removal wait for the
                # write. After any other mint, a moving partition may have been pushed without it.
                if remembered.epoch and (plan.joint or self.number in self.map.leaving):
                    operation.is_lone = False
                operation.write(now)
                if operation.phase == OVER:
                    self._close(now, operation)
                return self._effects()
        elif request:
            self._remember(now, request, row, operation)
        if context is None:
            operation.read(now)
        else:
            operation.mint()
            self.wake(operation, min(deadline, now + _POLL_INTERVAL))
        return self._effects()

    def on_reply(self, now: float, ticket: Ticket, answer: Reply) -> list[Effect]:
        """Handle the reply to a request, or its `DfsError`."""
        operation = ticket[0]
        operation.on_reply(now, ticket, answer)
        if operation.phase == OVER:
            self._close(now, operation)
        return self._effects()

    def on_map(self, now: float, cluster_map: ClusterMap) -> list[Effect]:
        """Adopt a newer map, and plan the affected operations again."""
        if cluster_map.epoch <= self.map.epoch:
            return []
        self.map = cluster_map
        self._zones = {node.number: node.zone for node in cluster_map.nodes}
        self._plans.clear()
        self._orders.clear()
        for operation in list(self._operations):
            if self.changed_since(operation):
                operation.replan(now)
                if operation.phase == OVER:
                    self._close(now, operation)
        return self._effects()

    def next_tick(self) -> float:
        """When `tick` is due; `inf` when nothing is under way."""
        return self._next_tick

    def tick(self, now: float) -> list[Effect]:
        """Process the deadlines, retries and hedges that are due."""
        for due in sorted(due for due in self._wheel if due <= now):
            for operation in list(self._wheel[due]):
                self._cancel_timer(operation)
                operation.tick(now)
                if operation.phase == OVER:
                    self._close(now, operation)
        self._forget(now)
        return self._effects()

    def is_sequential(self) -> bool:
        """Whether operations come one at a time. The first of a burst also begins alone."""
        return self._begun_alone > 1

    def observe(self, node: int, seconds: float) -> None:
        """Record a node's latency. The estimate moves towards the median."""
        usual = self.latency.get(node)
        if usual is None:
            self.latency[node] = seconds
        else:
            self.latency[node] = usual * (1.05 if seconds > usual else 0.95)

    def may_serve_alone(self, row: bytes, options: QuorumOptions, *, is_write: bool) -> bool:
        """Whether this node would serve a request if it reached no replica."""
        plan = self.plan(partition_of_row(row), options)
        return _needs_any_one_node(row, plan.writes if is_write else plan.reads)

    def observe_silence(self, now: float, node: int) -> None:
        """Record that a node did not answer a probe. Gossip may not know it yet."""
        self._silent_until[node] = now + SILENCE

    def statistics(self) -> dict[str, int]:
        """Return the counters since the start, and the work in progress."""
        return {
            "gets": self.gets,
            "puts": self.puts,
            "repairs": self.repairs,
            "hedges": self.hedges,
            "replans": self.replans,
            "failures": self.failures,
            "under_way": len(self._operations),
            "remembered": len(self._memory),
        }

    # ---------------------------------------------------------------------- for the operations

    def send(self, node: int, epoch: int, request: Request, ticket: Ticket) -> None:
        """Emit SEND."""
        self._out.append((SEND, node, epoch, request, ticket))

    def offer(self, data: bytes) -> None:
        """Emit OFFER."""
        self._out.append((OFFER, data))

    def finish(self, operation: KvOperation, result: Outcome) -> None:
        """Emit DONE for every caller that waits for the operation."""
        for token in operation.tokens:
            self._out.append((DONE, token, result))
        operation.tokens = []
        request = operation.attempt
        if request:
            self._conclude(request, operation, result)

    def plan(self, partition: int, options: QuorumOptions) -> QuorumPlan:
        """The plan by the current map; raises `InvalidArgument`, or `Busy` (`zone_moves.py`)."""
        if options.zone:
            self._check_zone(options.zone, partition)
        elif options.level == EACH_ZONE:
            self._check_zone(None, partition)
        key = (self.map.write_sets(METADATA, partition), options.key)
        found = self._plans.get(key)
        if found is None:
            if len(self._plans) > 20_000:
                self._plans.clear()
            found = self._plans[key] = QuorumPlan(self.map, self.number, partition, options)
        return found

    def order(self, members: Row) -> tuple[int, ...]:
        """Nodes in the order in which to ask them: self, alive, same zone, quickest."""
        found = self._orders.get(members)
        if found is None:
            zones = self._zones
            me = self.number
            latency = self.latency
            is_up = self.is_up
            zone = zones.get(me)
            found = self._orders[members] = tuple(
                sorted(
                    members,
                    key=lambda n: (
                        n != me,
                        not is_up(n),
                        zones.get(n) != zone,
                        latency.get(n, 0.0),
                    ),
                )
            )
        return found

    def hedge_delay(self, nodes: Iterable[int]) -> float:
        """Return the seconds to wait before hedging: twice the slowest node's usual latency."""
        latency = self.latency
        usual = 0.0
        for node in nodes:
            took = latency.get(node, HEDGE[1])
            if node != self.number and took > usual:
                usual = took
        low, high = HEDGE
        return min(max(2 * usual, low), high)

    def changed_since(self, operation: KvOperation) -> bool:
        """Whether the replicas of the operation's partition changed after it was planned."""
        return self.map.last_change(METADATA, operation.partition) > operation.plan.epoch

    def is_replica_since(self, operation: KvOperation) -> bool:
        """Whether this node has been a replica ever since the operation got its register."""
        partition = operation.partition
        epoch = operation.register_epoch
        if not epoch or self.number not in operation.plan.writers:
            return False
        is_unchanged = self.map.last_change(METADATA, partition) <= epoch
        return is_unchanged or replica_since(self.map, partition) <= epoch + 1

    def wake(self, operation: KvOperation, when: float) -> None:
        """Call the operation's `tick` at a time, unless it is due earlier.

        An operation needs only its earliest timer, because its `tick` asks for the next one.
        """
        due = (int(when / TICK) + 1) * TICK
        if due >= self._operations[operation]:
            return
        self._cancel_timer(operation)
        self._operations[operation] = due
        self._wheel.setdefault(due, {})[operation] = None
        self._next_tick = min(self._next_tick, due)

    def minted(self, now: float, operation: KvOperation) -> None:
        """Remember the operation's register, because a resent put must write the same one."""
        known = self._memory.get(operation.attempt)
        if known is not None:
            known.register, known.minted = operation.register, operation.reply
            known.epoch = operation.register_epoch
            self._memory_bytes += len(operation.register)
            if operation.done:
                known.operation = None

    def unminted(self, operation: KvOperation) -> None:
        """Record that an answered operation failed to mint, so that a resend starts afresh."""
        self._memory.pop(operation.attempt, None)

    # ------------------------------------------------------------------------------------ inside

    def _require_replica(self, partition: int, plan: QuorumPlan) -> None:
        if self.number not in plan.readers:
            raise NotHome(
                f"node {self.number} is not a replica of partition {partition}", *plan.readers
            )

    def _is_lone(
        self,
        now: float,
        row: bytes,
        partition: int,
        plan: QuorumPlan,
        quotas: tuple[Requirement, ...],
    ) -> bool:
        """Whether no replica within reach can serve the key, and any one node is enough."""
        me = self.number
        if me not in plan.readers or self._is_waiting(partition):
            needed = [plan.readers]
        elif plan.joint:  # A write also needs a copy for a set of replicas without this node.
            needed = [members for members, _, _ in quotas if me not in members]
        else:
            return False
        return _needs_any_one_node(row, quotas) and any(
            not any(self._reaches(now, node) for node in nodes) for nodes in needed
        )

    def _reaches(self, now: float, node: int) -> bool:
        is_silent = self._silent_until.get(node, -inf) > now
        return node != self.number and self.is_up(node) and not is_silent

    def _begin(
        self,
        now: float,
        token: object,
        row: bytes,
        partition: int,
        plan: QuorumPlan,
        options: QuorumOptions,
        deadline: float,
    ) -> KvOperation:
        if now >= self._orders_until:
            self._orders_until = now + _ORDER_AGE
            self._orders.clear()
        self._begun_alone = 0 if self._operations else self._begun_alone + 1
        operation = self.operation_class(self, token, row, partition, plan, options, deadline)
        self._operations[operation] = inf
        return operation

    def _cancel_timer(self, operation: KvOperation) -> None:
        due = self._operations[operation]
        if due == inf:
            return
        self._operations[operation] = inf
        wheel = self._wheel
        del wheel[due][operation]
        if not wheel[due]:
            del wheel[due]
            self._next_tick = min(wheel) if wheel else inf

    def _close(self, now: float, operation: KvOperation) -> None:
        """Drop an operation and release its data, because tickets may still reference it."""
        if operation not in self._operations:
            return
        self._cancel_timer(operation)
        del self._operations[operation]
        self._forget(now)
        operation.value = None
        operation.register = b""
        operation.answers = {}

    def _effects(self) -> list[Effect]:
        out = self._out
        self._out = []
        return out

    # ------------------------------------------------------------------------------------ memory

    def _remember(self, now: float, request: bytes, row: bytes, operation: KvOperation) -> None:
        self._memory[request] = _Memory(row, operation, now + MEMORY_AGE)
        self._memory_order.append((now + MEMORY_AGE, request))

    def _conclude(self, request: bytes, operation: KvOperation, result: Outcome) -> None:
        """Update the record of a put whose callers have just got `result`."""
        known = self._memory.get(request)
        if known is None or known.operation is not operation:
            return
        if operation.phase == MINTING and operation.waiting:
            return  # The mint may still succeed, so a resend must not start a second one.
        known.operation = None
        if isinstance(result, DfsError):
            if not known.register:  # nothing was minted: the next attempt is the first
                del self._memory[request]
        else:
            known.reply = result
            self._memory_bytes -= len(known.register)
            known.register = b""

    def _forget(self, now: float) -> None:
        """Drop the oldest records of puts while they have expired or exceed a limit."""
        order = self._memory_order
        memory = self._memory
        while order and (
            order[0][0] <= now or len(memory) > MEMORY_COUNT or self._memory_bytes > MEMORY_BYTES
        ):
            _, request = order.popleft()
            known = memory.pop(request, None)
            if known is not None:
                self._memory_bytes -= len(known.register)
