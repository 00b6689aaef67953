"""The clients of the KV simulation, which read, write with a context, and retry.

A *context* comes from a read, and tells a write which values it supersedes. A write with the
context b"" supersedes nothing, and one with None supersedes what its coordinator reads. An
operation is *strict* if its quorum overlaps those of all other strict operations. Only strict reads
are checked for staleness.

A *token* is (client number, operation number), and an attempt is (token, number of the try). Client
n has the network address -1 - n. `simulation` describes the fields of the world.
"""

from dataclasses import dataclass, field
from typing import Any, Protocol

from dfs.cluster.map import METADATA, ClusterMap
from dfs.errors import (
    Busy,
    DeadlineExceeded,
    DfsError,
    DiskFull,
    NoQuorum,
    NotHome,
    StaleEpoch,
    TooManySiblings,
    Unreachable,
)
from dfs.metadata.kv import versions
from dfs.metadata.kv.quorum import majority
from dfs.testing.kv.node import KvSimNode, KvSimProcess
from dfs.testing.kv.oracle import KvViolation, ReadFloor, RecordedWrite, Seen
from dfs.testing.kv.protocols import KvEnvironment

STRICT = (None, "quorum", "all", "each-zone")  # levels; None is the cluster's default
EXPECTED = (
    Busy,
    DeadlineExceeded,
    DiskFull,
    NoQuorum,
    NotHome,
    StaleEpoch,
    TooManySiblings,
    Unreachable,
)


@dataclass(slots=True)
class KvSimOperation:
    """A get (no `write`), put or delete of one client."""

    row: bytes
    options: dict[str, Any]
    write: RecordedWrite | None
    context: bytes | None
    timeout: float
    floor: ReadFloor
    strict: bool
    tries: int = 0
    tried: dict[int, None] = field(default_factory=dict)  # the nodes that it was sent to, in order
    last: bool = False  # one of the final reads, which must not fail
    side: tuple[int, ...] = ()  # the only nodes that its client reaches, if it is on an island

    def quotas(self, m: ClusterMap, me: int) -> list[tuple[tuple[int, ...], int, int]]:
        """Derive (members, copies, copies on replicas) independently of the coordinator."""
        level = self.options.get("level")
        w = m.params.w
        pw = m.params.pw
        if level is not None:
            w = {"one": 1, "all": m.n}.get(level, majority(m.n))
            pw = 0 if level == "one" else w
        w = self.options.get("w", w)
        pw = min(w, self.options.get("pw", pw))
        zones = {node.number: node.zone for node in m.nodes}
        found = []
        for replica_set in m.write_sets(METADATA, int.from_bytes(self.row[1:3], "big")):
            quorum_zones = {zones[n] for n in replica_set}
            if level == "local-quorum" and zones[me] in quorum_zones:
                quorum_zones = {zones[me]}
            elif level != "each-zone":
                found.append((replica_set, w, pw))
                continue
            for zone in sorted(quorum_zones):
                members = tuple(n for n in replica_set if zones[n] == zone)
                found.append((members, majority(len(members)), majority(len(members))))
        return found


class KvWorld(KvEnvironment, Protocol):
    """The part of `KvSimulation` that clients, faults and checks use."""

    nodes: dict[int, KvSimNode]
    clients: list[KvSimClient]
    operations: dict[Any, KvSimOperation]
    writes: dict[bytes, RecordedWrite]
    rows: list[bytes]
    touched: tuple[int, ...]
    laggards: list[int]
    island: set[int]
    guests: set[bytes]
    names: dict[int, set[bytes]]
    handoffs: dict[int, int]
    committed: int
    renewals: int
    ended: int
    failed: int
    crashes: int
    restores: int

    def carry_on(self, number: int) -> None: ...
    def check_quorums(self, row: bytes) -> None: ...
    def leaders(self) -> list[tuple[int, KvSimProcess]]: ...
    def some_repair(self) -> None: ...
    def jump(self, seconds: float) -> None: ...
    def operator(self) -> None: ...
    def heal(self) -> None: ...
    def housekeeping(self) -> None: ...


class KvSimClient:
    """One client, which runs one operation at a time."""

    def __init__(self, world: KvWorld, number: int) -> None:
        self.world = world
        self.number = number
        self.count = 0
        self.current: tuple[Any, KvSimOperation] | None = None
        self.contexts: dict[bytes, tuple[bytes, Seen]] = {}  # of the last read of each row
        self.stopped = False
        self.paused = False
        self.read_back = 0  # final reads that have succeeded

    def begin(self) -> None:
        """Schedule the next operation."""
        if not self.stopped and not self.paused:
            pace = self.world.random.choice((0.1, 0.5, 2.0))
            self.world.scheduler.after(self.world.random.random() * pace, self._next)

    def stop(self) -> None:
        self.stopped = True

    def pause(self) -> None:
        self.paused = True

    def resume(self) -> None:
        if self.paused:
            self.paused = False
            self.begin()

    def _next(self) -> None:
        if self.stopped or self.paused or self.current is not None:
            return
        world = self.world
        random = self.world.random
        theme = self.world.theme
        row = random.choice(world.rows)
        options: dict[str, Any] = {}
        side = tuple(sorted(world.island)) if world.island and random.random() < 0.5 else ()
        if side:
            options["level"] = "one"
        elif random.random() < theme.weak:
            draw = random.random()
            if draw < 0.7:
                options["level"] = random.choice(
                    ("one", "quorum", "all", "local-quorum", "each-zone", "quorum")
                )
            elif draw < 0.9:
                options |= {"pw": 0, "pr": 0}
            else:
                options["eventual"] = True
        strict = options.get("level") in STRICT and not options.keys() & {"pw", "pr", "eventual"}
        timeout = random.choice((0.05, 0.5, 1.0) if theme.impatient else (1.0, 4.0, 10.0))
        oracle = world.oracle
        write: RecordedWrite | None = None
        context: bytes | None = b""
        kind = random.random()
        if kind < 0.55:
            value: bytes | None = b"%d.%d" % (self.number, self.count)
            if random.random() < theme.deletes:
                value = None
            saw: Seen | None = (0, 0)  # no writes
            if row in self.contexts and random.random() < 0.75:
                context, saw = self.contexts[row]
            elif random.random() < 0.5:
                context = None
                saw = None
            write = oracle.write(row, value, saw)
            if saw is None and not strict:
                write.must = 0  # The coordinator's weak read may miss any write.
            options["request"] = b"%08d%08d" % (self.number, self.count)
            world.writes[options["request"]] = write
        floor = oracle.floor(row)
        self._submit(
            KvSimOperation(row, options, write, context, timeout, floor, strict, side=side)
        )

    def _submit(self, operation: KvSimOperation) -> None:
        token = (self.number, self.count)
        self.count += 1
        self.world.operations[token] = operation
        self.current = token, operation
        self._send()

    def delete(self, row: bytes) -> None:
        """Delete the values that a quorum read returns."""
        write = self.world.oracle.write(row, None, None)
        request = b"%08d%08d" % (self.number, self.count)
        options = {"level": "quorum", "request": request}
        self.world.writes[request] = write
        floor = self.world.oracle.floor(row)
        self._submit(KvSimOperation(row, options, write, None, 4.0, floor, True))

    def last_read(self, row: bytes) -> None:
        """Send a final quorum read, even if another operation is in progress."""
        floor = self.world.oracle.floor(row)
        operation = KvSimOperation(
            row, {"level": "quorum"}, None, b"", 10.0, floor, True, last=True
        )
        token = (self.number, self.count)
        self.count += 1
        self.world.operations[token] = operation
        m = self.world.chain.at(self.world.committed)
        replica = m.read_replicas(METADATA, int.from_bytes(row[1:3], "big"))[0]
        operation.tried[replica] = None
        self.world.network.send(-1 - self.number, replica, ("kv", (token, 1), operation, m.epoch))

    def _send(self, to: int | None = None) -> None:
        assert self.current is not None  # the callers ensure it
        token, operation = self.current
        world = self.world
        random = self.world.random
        operation.tries += 1
        m = world.chain.at(random.randint(1, world.committed))
        if world.calm or random.random() >= world.theme.old_maps:
            m = world.chain.at(world.committed)
        replicas = m.read_replicas(METADATA, int.from_bytes(operation.row[1:3], "big"))
        if to is None:
            to = random.choice(replicas if random.random() < 0.9 else list(world.nodes))
            behind = [n for n in world.laggards if n in replicas]
            if behind and random.random() < 0.5:
                to = random.choice(behind)
            if operation.tried and random.random() < 0.6:
                to = next(iter(operation.tried))
        if operation.side and to not in operation.side:
            to = random.choice(operation.side)
        operation.tried[to] = None
        attempt = (token, operation.tries)
        world.network.send(-1 - self.number, to, ("kv", attempt, operation, m.epoch))
        tries = operation.tries
        world.scheduler.after(operation.timeout + 0.5, lambda: self._timeout(token, tries))

    def _timeout(self, token: Any, tries: int) -> None:
        if self.current is None or self.current[0] != token:
            return
        operation = self.current[1]
        if operation.tries == tries:
            self._again(operation)

    def _again(self, operation: KvSimOperation, to: int | None = None) -> None:
        if operation.tries < 4 and self.world.random.random() < 0.8:
            self._send(to)
        else:
            self.world.failed += 1
            self._over()

    def _over(self) -> None:
        self.current = None
        self.begin()

    def answered(self, _source: int, message: Any) -> None:
        """Handle a reply, which may belong to an operation that has already ended."""
        token = message[0][0]
        result = message[1]
        operation = self.world.operations[token]
        if not operation.last and (self.current is None or self.current[0] != token):
            return
        if isinstance(result, DfsError):
            if not isinstance(result, EXPECTED):
                raise KvViolation(f"answers: {result!r}") from result
            if operation.last:
                raise KvViolation(f"liveness: a read without faults fails: {result!r}")
            if isinstance(result, NotHome) and result.details:
                replicas = [n for n in result.details if isinstance(n, int)]
                if replicas:
                    self._again(operation, self.world.random.choice(replicas))
                    return
            self._again(operation)
            return
        self.world.ended += 1
        oracle = self.world.oracle
        if operation.write is not None:
            oracle.acked(operation.write, strict=operation.strict)
            if operation.strict:
                self.world.check_quorums(operation.row)
            self._over()
            return
        values, context, _ = result
        vector = versions.decode_context(context)
        if operation.strict:
            past = oracle.read(operation.row, values, vector, operation.floor)
            self.world.check_quorums(operation.row)
        else:
            past = oracle.returned(operation.row, values, vector)
        if operation.last:
            self.read_back += 1
            return
        self.contexts[operation.row] = (context, past)
        self._over()
