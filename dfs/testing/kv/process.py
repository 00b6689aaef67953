"""A process of the KV simulation: the real state machines, driven by events in place of tasks.

The process carries out the effects of `KvCoordinator`, `KvReplica` and the background protocols,
and makes no decisions.  It passes requests to its `KvSimWriter` and to other nodes, stores the map,
and recovers after a crash.

A request to a replica is a tuple that begins with its kind (`dfs.metadata.kv.replica`): "g" gets a
row, "m" merges a register, and "o" writes raw store operations. A call to another node is ("?",
call number, epoch, method, arguments, time sent), and its reply is ("!", call number, result).
Callbacks receive an error as a `DfsError` value.

A *token* identifies one attempt of a client's operation. A *ticket* identifies a request of the
coordinator, and goes back to it with the reply. A background protocol is a generator that yields
the effects of `dfs.metadata.sync.steps`.
"""

from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from typing import Any

from dfs.cluster.map import ClusterMap
from dfs.errors import Busy, DeadlineExceeded, DfsError, Unreachable
from dfs.metadata import digests
from dfs.metadata.digests import REGISTERS
from dfs.metadata.kv import replica as registers
from dfs.metadata.kv import versions
from dfs.metadata.kv.coordinator import ATTEMPT_TIMEOUT, DONE, OFFER, SEND
from dfs.metadata.kv.quorum import QuorumOptions
from dfs.metadata.sync import hints as hintfile
from dfs.metadata.sync import steps
from dfs.testing.kv.protocols import KvHost
from dfs.testing.kv.store import Op
from dfs.testing.kv.writer import KvSimWriter
from dfs.testing.sync.answering import answer_call

Callback = Callable[[Any], None]
SUSPECTED = 5.0  # seconds for which a node that did not answer counts as down
BACKGROUND = 60.0  # timeout of a background protocol's call, in seconds
HOUR = 3600.0
LATE = ("sync.push", "hints.deliver")  # these check their own age, and may be hours late


class _HintsNow:
    """The hint store with the current time filled in, because a replica has no clock."""

    def __init__(self, node: KvHost, hints: hintfile.HintStore) -> None:
        self.node = node
        self.hints = hints

    def add(self, row: bytes, register: bytes, target: int, written: int) -> list[Op]:
        return self.hints.add(row, register, target, written, self.node.wall_us())

    def retain(self, row: bytes, register: bytes) -> list[Op]:
        return self.hints.retain(row, register, self.node.wall_us())

    def find(self, row: bytes) -> Sequence[bytes]:
        return self.hints.find(row)


class KvRequestServer:
    """The volatile state of a node and its request handling; `KvSimProcess` extends it."""

    def __init__(self, node: KvHost) -> None:
        """Recover from the disk."""
        world = node.world
        self.node = node
        self.world = world
        self.number = node.number
        self.alive = True
        self.late = False  # time has jumped: deadlines are met late
        store = node.store
        classes = world.classes
        self.map = node.saved_map
        self.digests = classes.digests(store)
        self.digests.load()
        self.hints = classes.hints(self.number, self.get_map, store, lambda: 1 << 24, self.is_up)
        self.pull_first = classes.pull_first(store)
        self.registers = classes.registers(
            store,
            self.number,
            self.map,
            digests=self.digests,
            hints=_HintsNow(node, self.hints),
            waiting=lambda partition: self.pull_first.waiting(partition),
            now_us=node.wall_us,
        )
        self.coordinator = classes.coordinator(
            self.number,
            self.map,
            is_up=self.is_up,
            keeps_receipts=lambda: world.receipts,
            waiting=lambda partition: self.pull_first.waiting(partition),
        )
        self.coordinator.wall_us = node.wall_us()
        self.anti = classes.antientropy(
            self.number,
            self.get_map,
            store,
            self.digests,
            self.pull_first,
            lambda data: versions.newest_hlc(world.oracle.decode(data)),
        )
        self.tombstones = classes.tombstones(
            self.number,
            self.get_map,
            store,
            self.pull_first,
            newest=lambda data: versions.newest_hlc(world.oracle.decode(data)),
            is_tombstone=lambda data: versions.is_tombstone(world.oracle.decode(data)),
            alive=self.is_up,
        )
        self.asked: dict[bytes, float] = {}  # request id -> when it was first asked
        self.wrote: dict[bytes, None] = {}  # IDs of the requests for which it minted a dot
        self.suspects: dict[int, float] = {}  # node -> until when it counts as down
        self.calls: dict[int, Callback] = {}  # unanswered calls, by number
        self.answered: dict[tuple[int, int], Any] = {}
        self.writer = KvSimWriter(self)
        self.enqueue = self.writer.enqueue
        # For each node, the (epoch, request, ticket) that the next `_flush` sends.
        self.outgoing: dict[int, list[tuple[int, Any, Any]]] = {}
        self.outgoing_since = 0.0
        self.flushing = False
        self.tick_at = inf  # when the next `_tick` is due; inf if none is scheduled
        self.tokens: dict[Any, float] = {}  # answers that clients wait for, and their deadlines
        self.busy: dict[str, int] = {}  # background work under way
        first: list[Op] = []
        if not self.digests.built(REGISTERS):
            for table in digests.TABLES:
                first = self.digests.mark_built(table)
        # A restored disk lacks writes, so the node needs new actors and must pull from its peers
        # before it serves. The mutants omit these steps.
        if node.restored:
            if world.mutant != "amnesia":
                self.registers.actors.renew()
            if world.mutant not in ("amnesia", "showsold"):
                first += self.pull_first.begin(range(world.partitions))
            node.restored = False
        first += self._followed(None, self.map)
        # As in a real start, this is durable before anything is served.
        ops, _ = self.registers.apply(node.wall_us(), [(self.map.epoch, ("o", first))])
        full = store.full
        store.full = False
        store.batch(ops)
        store.sync()
        store.full = full
        self.registers.stored()
        # Tell the oracle which registers ("r"), hints ("h") and doubtful values ("D") have survived
        # on the disk, and which rows have not.
        for key, value in store.scan(b"r") + store.scan(b"h") + store.scan(b"D"):
            self.writer.kept(key, value)
        for row in world.oracle.rows:
            if store.get(row) is None:
                world.oracle.dropped(row, self.number, self.map.epoch)

    # -------------------------------------------------------------------------------- the basics

    def get_map(self) -> ClusterMap:
        return self.map

    def die(self) -> None:
        """Abandon all operations in progress."""
        self.alive = False
        for token in self.tokens:
            self.world.orphaned(token)

    def is_up(self, number: int) -> bool:
        """Whether a node counts as up; one that recently failed to answer does not."""
        return self.suspects.get(number, -1.0) < self.world.scheduler.now

    def adopt(self, cluster_map: ClusterMap) -> None:
        """Store a newer map, then use it."""
        old = self.map
        if cluster_map.epoch <= old.epoch:
            return
        self.node.saved_map = self.map = cluster_map
        self.registers.follow(cluster_map)
        marks = self._followed(old, cluster_map)
        if marks:
            self.enqueue(("o", marks), lambda _: None)
        self.do(self.coordinator.on_map(self.world.scheduler.now, cluster_map))

    def _followed(self, old: ClusterMap | None, new: ClusterMap) -> list[Op]:
        """Mark regained partitions with old rows, which must be pulled before they are served."""
        return self.pull_first.follow(old, new, self.number, self._holds)

    def _holds(self, partition: int) -> bool:
        return bool(self.digests.total(REGISTERS, partition))

    # ------------------------------------------------------------------------------------ requests

    def local(self, epoch: int, request: Any, callback: Callback, write: bytes = b"") -> None:
        """Pass a request to the local replica; reads bypass the write queue if they can."""
        if request[0] == "g":
            try:
                found = self.registers.read(epoch, request[1])
            except DfsError as e:
                callback(e)
                return
            if found is not None:
                callback(found)
                return
        self.enqueue(request, callback, epoch, write)

    # ------------------------------------------------------------------------------- coordinating

    def begin(self, operation: Any, token: Any) -> None:
        """Start a client's operation."""
        token = (*token, self.world.next_call())  # a duplicated message counts as a resend
        now = self.world.scheduler.now
        self.asked.setdefault(operation.options.get("request", b""), now)
        self.coordinator.wall_us = self.node.wall_us()
        deadline = now + operation.timeout
        try:
            options = QuorumOptions(operation.options)
            self.tokens[token] = deadline
            if operation.write is None:
                out = self.coordinator.start_get(now, token, operation.row, options, deadline)
            else:
                out = self.coordinator.start_put(
                    now,
                    token,
                    operation.row,
                    operation.context,
                    operation.write.value,
                    options,
                    deadline,
                )
        except DfsError as e:
            self.tokens.pop(token, None)
            self.world.answer(self, token, e)
            return
        self.do(out)

    def do(self, effects: Sequence[Any]) -> None:
        """Carry out the coordinator's effects."""
        for effect in effects:
            if effect[0] == SEND:
                _, node, epoch, request, ticket = effect
                self.outgoing.setdefault(node, []).append((epoch, request, ticket))
                if not self.flushing:
                    self.flushing = True
                    self.outgoing_since = self.world.scheduler.now
                    self.world.scheduler.after(0.0, self._flush)
            elif effect[0] == DONE:
                _, token, result = effect
                deadline = self.tokens.pop(token)
                self.world.done(self, token, result, deadline)
            elif effect[0] == OFFER:
                encoded_map = effect[1]
                self.adopt(self.world.map_of(encoded_map))
        due = self.coordinator.next_tick()
        if due < self.tick_at:
            self.tick_at = due
            self.world.scheduler.after(max(0.0, due - self.world.scheduler.now), self._tick)

    def _tick(self) -> None:
        if not self.alive:
            return
        if self.world.network.stopped(self.number):
            self.world.when_continued(self.number, self._tick)
            return
        now = self.world.scheduler.now
        if now + 1e-9 < self.tick_at:
            return
        self.tick_at = inf
        self.coordinator.wall_us = self.node.wall_us()
        self.do(self.coordinator.tick(now + 1e-9))

    def _flush(self) -> None:
        self.flushing = False
        if not self.alive:
            return
        outgoing = self.outgoing
        self.outgoing = {}
        tardy = self.world.scheduler.now > self.outgoing_since + BACKGROUND
        for node, requests in outgoing.items():
            if node == self.number:
                for epoch, request, ticket in requests:
                    write = ticket[0].options.request
                    self.local(epoch, request, partial(self._replied, ticket), write)
                continue
            if tardy:  # this node was stopped so long that its connections are gone
                for _, _, ticket in requests:
                    self._replied(ticket, Unreachable("the connection was closed meanwhile"))
                continue
            by_epoch: dict[int, list[tuple[Any, Any]]] = {}
            for epoch, request, ticket in requests:
                self.world.leaving(request)
                by_epoch.setdefault(epoch, []).append((request, ticket))
            for epoch, group in by_epoch.items():
                self._send_batch(node, epoch, group)

    def _send_batch(self, node: int, epoch: int, group: list[tuple[Any, Any]]) -> None:
        began = self.world.scheduler.now

        def replied(reply: Any) -> None:
            if isinstance(reply, DfsError):
                for _, ticket in group:
                    self._replied(ticket, reply)
                return
            self.coordinator.observe(node, self.world.scheduler.now - began)
            for (_, ticket), one in zip(group, reply, strict=True):
                self._replied(ticket, one)

        self.call(node, epoch, "reg.batch", tuple(r for r, _ in group), replied, ATTEMPT_TIMEOUT)

    def _replied(self, ticket: Any, reply: Any) -> None:
        if self.alive:
            self.do(self.coordinator.on_reply(self.world.scheduler.now, ticket, reply))

    # ------------------------------------------------------------------------------------- calls

    def call(
        self, node: int, epoch: int, method: str, args: Any, callback: Callback, timeout: float
    ) -> None:
        """Ask another node; `callback` gets its answer or an error, once."""
        world = self.world
        number = world.next_call()
        self.calls[number] = callback
        message = ("?", number, epoch, method, args, world.scheduler.now)
        world.network.send(self.number, node, message)
        if method in LATE and world.theme.late and not world.calm and world.random.random() < 0.4:
            delay = world.random.choice((0.02, 2.0, 3.5, 5.0, 30.0, 60.0)) * HOUR
            world.scheduler.after(delay, lambda: world.deliver(self.number, node, message))
        world.scheduler.after(timeout, lambda: self._timeout(number, node))

    def _timeout(self, number: int, node: int) -> None:
        if not self.alive or number not in self.calls:
            return
        if self.world.network.stopped(self.number):
            self.world.when_continued(self.number, lambda: self._timeout(number, node))
            return
        self.suspects[node] = self.world.scheduler.now + SUSPECTED
        self.calls.pop(number)(DeadlineExceeded("no answer in time"))

    def receive(self, source: int, message: Any) -> None:
        if message[0] == "!":
            _, number, reply = message
            callback = self.calls.pop(number, None)
            if callback is not None:
                if isinstance(reply, Unreachable):
                    self.suspects[source] = self.world.scheduler.now + SUSPECTED
                else:
                    self.suspects.pop(source, None)
                callback(reply)
            return
        _, number, epoch, method, args, sent = message
        if method not in LATE and self.world.scheduler.now > sent + BACKGROUND:
            return  # an idle connection would have been closed by now
        if epoch > self.map.epoch:
            if self.world.random.random() < 0.1 and not self.world.calm:
                self._reply(source, number, Busy("the newer map cannot be had"))
                return
            self.adopt(self.world.chain.at(epoch))
        if method == "reg.batch":
            self._batch(source, number, epoch, args)
        else:
            self._protocol(source, number, epoch, method, args)

    def _batch(self, source: int, number: int, epoch: int, requests: Sequence[Any]) -> None:
        replies: list[Any] = [None] * len(requests)
        left = len(requests)

        def one(i: int, reply: Any) -> None:
            nonlocal left
            replies[i] = reply
            left -= 1
            if not left:
                self._reply(source, number, tuple(replies))

        for i, request in enumerate(requests):
            self.local(epoch, request, partial(one, i))

    def _protocol(self, source: int, number: int, epoch: int, method: str, args: Any) -> None:
        now = self.node.wall_us()
        todo = answer_call(self.anti, self.hints, self.tombstones, method, epoch, args, now)
        self.run(todo, lambda result: self._reply(source, number, result))

    def _reply(self, source: int, number: int, reply: Any) -> None:
        if self.alive:
            self.world.leaving(("reply", reply))
            self.world.network.send(self.number, source, ("!", number, reply))

    # -------------------------------------------------------------------------------- generators

    def run(self, todo: Any, callback: Callback) -> None:
        """Drive a protocol; `callback` gets its result, or the error it ended with."""

        def go_on(result: Any) -> None:
            if not self.alive:
                return
            if self.world.network.stopped(self.number):
                self.world.when_continued(self.number, lambda: go_on(result))
                return
            try:
                effect = todo.throw(result) if isinstance(result, DfsError) else todo.send(result)
            except StopIteration as e:
                callback(e.value)
                return
            except DfsError as e:
                callback(e)
                return
            self._perform(effect, go_on)

        go_on(None)

    def _perform(self, effect: Any, go_on: Callback) -> None:
        if isinstance(effect, steps.Call):
            if effect.node == self.number:
                raise AssertionError(f"a protocol calls its own node: {effect!r}")
            self.world.leaving(("call", effect.request))
            self.call(
                effect.node, effect.epoch, effect.method.name, effect.request, go_on, BACKGROUND
            )
        elif isinstance(effect, steps.ReadRows):
            self._read_rows(effect, go_on)
        elif isinstance(effect, steps.Merge):
            self._merge(effect, go_on)
        elif isinstance(effect, steps.Purge):
            self._purge(effect, go_on)
        elif isinstance(effect, steps.ReplaceRows):
            requests = [(registers.SETTLE, *item) for item in effect.items]
            self._all(requests, go_on, go_on)
        elif isinstance(effect, steps.WriteLocal):
            self.enqueue(("o", effect.ops), go_on)
        elif isinstance(effect, steps.CorrectDigests):
            table = effect.table
            partition = effect.partition
            errors = effect.errors
            self.enqueue(("o", lambda: self.digests.correct(table, partition, errors or {})), go_on)
        elif isinstance(effect, steps.Pause):
            self.world.scheduler.after(0.001, lambda: go_on(None))
        else:
            raise TypeError(f"no such effect: {effect!r}")

    def _read_rows(self, effect: steps.ReadRows, go_on: Callback) -> None:
        def conclude(replies: Any) -> None:
            if not isinstance(replies, DfsError):
                replies = next((r for r in replies if isinstance(r, DfsError)), replies)
            go_on(replies)

        requests = tuple((registers.GET, row) for row in effect.rows)
        if effect.node == self.number:
            self._all(requests, go_on, go_on, effect.epoch)
        else:
            self.call(effect.node, effect.epoch, "reg.batch", requests, conclude, BACKGROUND)

    def _all(
        self, requests: Sequence[Any], go_on: Callback, conclude: Callback, epoch: int | None = None
    ) -> None:
        """Enqueue requests together; `conclude` takes the replies, `go_on` the first error."""
        left = len(requests)
        replies: list[Any] = [None] * left

        def one(i: int, reply: Any) -> None:
            nonlocal left
            replies[i] = reply
            left -= 1
            if not left:
                errors = [r for r in replies if isinstance(r, DfsError)]
                go_on(errors[0]) if errors else conclude(replies)

        for i, request in enumerate(requests):
            self.enqueue(request, partial(one, i), epoch)

    def _merge(self, effect: steps.Merge, go_on: Callback) -> None:
        if effect.table != REGISTERS or not effect.items:
            self.enqueue(("o", ()), go_on)
            return
        before = [self.node.store.get(row) for row, _ in effect.items]

        def conclude(_: Any) -> None:
            after = [self.node.store.get(row) for row, _ in effect.items]
            go_on(sum(a != b for a, b in zip(before, after, strict=True)))

        self._all([("m", row, data) for row, data in effect.items], go_on, conclude)

    def _purge(self, effect: steps.Purge, go_on: Callback) -> None:
        held = {row: self.node.store.get(row) for row, _ in effect.items}

        def conclude(replies: Any) -> None:
            gone = []
            for (row, _), reply in zip(effect.items, replies, strict=True):
                if reply and held[row] is not None and not effect.ghosts:
                    self.world.purged += 1
                gone.append(bool(reply) or held[row] is None)
            go_on(tuple(gone))

        kind = registers.DISCARD if effect.ghosts else registers.PURGE
        self._all([(kind, row, digest) for row, digest in effect.items], go_on, conclude)
