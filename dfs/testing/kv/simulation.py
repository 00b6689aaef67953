"""The KV store under a random scheduler, without tasks, disks or clocks.

Each `KvSimNode` drives the real coordinator, replica, anti-entropy, hints, purging and digests.
Map transitions advance by the real thresholds.  Clients put, delete and get a few keys while
`faults` injects failures.  Then the faults stop, and all replicas must become equal, durable and
readable. `oracle` and `checks` have the invariants, apart from these two:

    answers     Every operation of a live coordinator ends by its deadline.
    converged   Without faults, all replicas come to hold the same bytes.

Nodes send ("?", call number, ...) as a request and ("!", call number, result) as its reply. Clients
send ("kv", token, operation, epoch). The address of client n is -1 - n.

All cluster maps of a run exist in advance, as a *chain*, and `committed` is the epoch of the one in
force. The *theme* is the mix of faults that the seed has chosen. The *island* is the minority
during a long network partition. *Laggards* are nodes that the operator's regular rounds do not give
new maps. The run is *calm* once the faults have ended. A *mutant* is a deliberately broken rule,
which the checks must detect.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random
from typing import Any

from dfs.cluster.changes.joint_quorum import missing_for_phase_2, missing_for_stable
from dfs.cluster.formats import RECEIPTS
from dfs.cluster.map import METADATA, ClusterMap
from dfs.errors import DfsError, NotHome, Unreachable
from dfs.metadata.digests import bucket_of
from dfs.metadata.kv import actors, versions
from dfs.metadata.kv.coordinator import MEMORY_AGE
from dfs.metadata.kv.replica import HINT, LONE_MINT, MERGE, PREFIX, row_of
from dfs.metadata.sync import antientropy, rejoin
from dfs.metadata.sync.antientropy import members
from dfs.testing.kv.checks import check_copies, check_quorums, differing, has_copies, verify
from dfs.testing.kv.clients import KvSimClient, KvSimOperation
from dfs.testing.kv.fault_profiles import FaultProfile
from dfs.testing.kv.faults import fault, long_partition, purge_cycle
from dfs.testing.kv.maps import CHAINS, PARTITIONS, chain, keys_of
from dfs.testing.kv.mutants import Classes
from dfs.testing.kv.network import LIMIT, KvSimNetwork, NetworkConditions, Scheduler
from dfs.testing.kv.node import KvSimNode, KvSimProcess
from dfs.testing.kv.oracle import KvOracle, KvViolation, RecordedWrite
from dfs.testing.kv.protocols import KvProcess
from dfs.testing.simulator.configuration import choose_configuration

FORMATS = (versions.FORMAT, versions.FORMAT_RECEIPTS)
SPLITS = (0, 0, 1, 0, 0, 2, 0, 1, 0, 0)  # long partitions, by the last digit of the seed
ROUNDS = 60  # of repair without faults
_DIGEST_SIZE = 32
_PARTITION = slice(1, 3)  # the bytes of a row that name its partition


@contextmanager
def small_world() -> Iterator[None]:
    """Patch the modules that iterate over all partitions to the simulation's small number."""
    modules: tuple[Any, ...] = (actors, antientropy, rejoin)
    before = [m.PARTITIONS for m in modules]
    for m in modules:
        m.PARTITIONS = PARTITIONS
    try:
        yield
    finally:
        for m, count in zip(modules, before, strict=True):
            m.PARTITIONS = count


class KvSimulation:
    """The nodes, network, clients and operator of one schedule."""

    def __init__(self, seed: int, mutant: str | None = None) -> None:
        self.random = random = Random(seed)
        self.seed = seed
        self.mutant = mutant
        # The mutants know only format 1.
        self.receipts = mutant is None and choose_configuration(seed).format >= RECEIPTS
        self.classes = Classes(mutant)
        self.partitions = PARTITIONS
        self.theme = theme = FaultProfile.random(random)
        theme.splits = SPLITS[seed % len(SPLITS)]
        if theme.splits:
            theme.moves = theme.moves or 0.4
        self.chain = chain(seed % CHAINS)
        self.scheduler = Scheduler(random)
        self.network = KvSimNetwork(self.scheduler, NetworkConditions.random(random), self.deliver)
        self.oracle = KvOracle()
        self.calm = False
        self.island: set[int] = set()  # nodes that hear of nothing, also of no map
        self.sync_time = random.choice((0.5, 2.0) if theme.impatient else (0.001, 0.02, 0.2))
        self.p_crash_at_write = random.choice((0.0, 0.0, 0.003, 0.02))
        self.committed = 1
        self.reports: dict[int, Any] = {}  # node -> its progress in the transition
        self._calls = 0
        self._waiting: dict[int, list[Callable[[], None]]] = {}  # see `when_continued`
        self.rows = self._choose_rows()
        # The partitions that contain the rows.
        self.touched = tuple(
            dict.fromkeys(int.from_bytes(row[_PARTITION], "big") for row in self.rows)
        )
        first = self.chain.at(1)
        self.nodes = {
            n.number: KvSimNode(self, n.number, first) for n in first.nodes if n.metadata_addr
        }
        for node in self.nodes.values():
            node.start()
        self.laggards = random.sample(sorted(self.nodes), theme.laggards)
        # For each node, the probability that it gets the newest map in a call of `operator`.
        self.pace = {n: theme.news * random.choice((0.1, 1.0, 1.0)) for n in self.nodes}
        self.pace |= dict.fromkeys(self.laggards, 0.0)
        self.names: dict[int, set[bytes]] = {}  # partition -> actors that minted there
        self.guests: set[bytes] = set()  # actors of nodes that reached no replica
        self.handoffs = dict.fromkeys(self.touched, 0)  # how often a node became a replica
        self.renewals = 0  # actor renewals of removed nodes
        self.purged = 0
        self.clients = [KvSimClient(self, i) for i in range(random.choice((2, 3, 5)))]
        self.operations: dict[Any, KvSimOperation] = {}
        self.writes: dict[bytes, RecordedWrite] = {}  # by request id
        self.ended = self.failed = self.changes = self.crashes = self.restores = 0

    def _choose_rows(self) -> list[bytes]:
        random = self.random
        theme = self.theme
        hot = random.sample(self.chain.hot, 2)
        partitions = (*hot, random.choice(self.chain.cold))
        if theme.rows == "one":
            return [row_of(0, keys_of(hot[0], 1)[0])]
        if theme.rows == "bucket":
            for p in self.chain.hot:
                buckets: dict[int, bytes] = {}
                for key in keys_of(p, 16):
                    row = row_of(0, key)
                    other = buckets.setdefault(bucket_of(row), row)
                    if other != row:
                        return [other, row]
        rows = [row_of(0, key) for p in partitions for key in keys_of(p, 2)]
        return rows[: random.choice((2, 3, 4, 5))]

    # --------------------------------------------------------------------------------- messages

    def deliver(self, source: int, target: int, message: Any) -> None:
        if target < 0:
            self.clients[-1 - target].answered(source, message)
            return
        node = self.nodes.get(target)
        process = node.process if node is not None else None
        kind, call, *_ = message
        if process is None:
            if kind == "?" and self.random.random() < 0.7:
                self.network.send(target, source, ("!", call, Unreachable("nobody there")))
            elif kind == "kv":
                self.network.send(target, source, (call, Unreachable("nobody there")))
            return
        if kind == "kv":
            _, token, operation, epoch = message
            if epoch > process.map.epoch and target not in self.island:
                process.adopt(self.chain.at(epoch))
            process.begin(operation, token)
        else:
            process.receive(source, message)

    def leaving(self, request: Any) -> None:
        """Report the KV entries in an outgoing message to the oracle as exposed."""
        kind, body, *_ = request
        if kind in (MERGE, HINT):
            _, row, register, *_ = request
            self.oracle.exposed(row, register)
        elif (kind == "call" and body) or (kind == "reply" and isinstance(body, tuple)):
            for part in body:
                self._expose(part)

    def _expose(self, part: Any) -> None:
        """Report the entries in a part of a message, if it is a list of (row, register, ...)."""
        if not isinstance(part, tuple | list) or not part or not isinstance(part[0], tuple):
            return
        for item in part:
            if len(item) < 2:
                continue
            row, data, *_ = item
            if not isinstance(row, bytes) or row[:1] != PREFIX:
                continue
            if isinstance(data, bytes) and data[:1] in FORMATS and len(data) != _DIGEST_SIZE:
                self.oracle.exposed(row, data)

    def next_call(self) -> int:
        """Return a unique call number."""
        self._calls += 1
        return self._calls

    def when_continued(self, number: int, fn: Callable[[], None]) -> None:
        """Call `fn` when the stopped node resumes."""
        self._waiting.setdefault(number, []).append(fn)

    def carry_on(self, number: int) -> None:
        """Resume a stopped node, as SIGCONT does."""
        if not self.network.stopped(number):
            return
        self.network.carry_on(number)
        process = self.nodes[number].process
        if process is not None:
            process.late = True
        for fn in self._waiting.pop(number, ()):
            self.scheduler.after(0.0, fn)

    def map_of(self, data: bytes) -> ClusterMap:
        """Find an encoded map by its digest, which is faster than decoding it."""
        for m in self.chain.maps:
            if m.digest == data[-_DIGEST_SIZE:]:
                return m
        raise KvViolation("maps: a map that nobody made")

    def crash_at_write(self) -> bool:
        """Decide whether a node crashes at this write."""
        if self.calm or self.random.random() >= self.p_crash_at_write:
            return False
        self.crashes += 1
        return True

    def used(self, partition: int) -> bool:
        return partition in self.touched

    # -------------------------------------------------------------------------------- operations

    def minted(
        self,
        process: KvProcess,
        write: bytes,
        request: Any,
        reply: Any,
        dots: list[tuple[bytes, int]],
    ) -> None:
        """Check and record the dot that a replica minted for the request ID `write`.

        `dots` are those of the whole batch. The node's present actor may not be that of the write,
        because a later request of the batch can renew it.
        """
        found = self.writes[write]
        partition = int.from_bytes(found.row[_PARTITION], "big")
        register, _, _ = reply
        vector = self.oracle.decode(register)[versions.F_VECTOR]
        if not (newest := [dot for dot in dots if dot in vector]):
            raise KvViolation(f"unique: the key already covered the dot of write {found.number}")
        actor, hlc = newest[-1]
        replicas = process.map.read_replicas(METADATA, partition)
        kind, _, context, *_ = request
        if kind == LONE_MINT:
            self.guests.add(actor)
        elif process.number not in replicas:
            raise KvViolation(f"actors: node {process.number} minted and is none of {replicas}")
        self.names.setdefault(partition, set()).add(actor)
        if write in process.wrote and self.scheduler.now - process.asked[write] < MEMORY_AGE - 1.0:
            raise KvViolation(f"resend: write {found.number} was minted twice by one node")
        process.wrote[write] = None
        if found.sees:
            self.oracle.seen(found, versions.decode_context(context))
        self.oracle.minted(found, actor, hlc, (process.number, process.node.batches))

    def done(self, process: KvProcess, token: Any, result: Any, deadline: float) -> None:
        """Check a coordinator's result, and send it to the client."""
        operation_id, *_ = token
        operation = self.operations[operation_id]
        if self.scheduler.now > deadline + 0.1 and not process.late:
            raise KvViolation(
                f"answers: operation {token} ended {self.scheduler.now - deadline} s late"
            )
        if operation.write is not None and not isinstance(result, DfsError):
            check_copies(self, process, operation)
        self.answer(process, token, result)

    def answer(self, process: KvProcess, token: Any, result: Any) -> None:
        """Send a result to the client; the message may be lost."""
        operation_id, *_ = token
        client, *_ = operation_id
        self.network.send(process.number, -1 - client, (token, result))

    def orphaned(self, token: Any) -> None:
        """Do nothing when an operation's coordinator dies: the client times out."""

    def check_quorums(self, row: bytes) -> None:
        """See `dfs.testing.kv.checks.check_quorums`."""
        check_quorums(self, row)

    def forgot(self, number: int) -> None:
        """Record that a node has lost durable data in a restore."""
        self.oracle.disk_gone(number)
        for history in self.oracle.rows.values():
            for dot in history.dots.values():
                if number in dot.replicas:
                    dot.replicas.discard(number)
                    dot.lost.add(number)

    # ------------------------------------------------------------------------------------ faults

    def run(self) -> None:
        """Run with faults, then without; raise `KvViolation`."""
        with self.classes.patched(), small_world():
            random = self.random
            for client in self.clients:
                client.begin()
            names, weights = zip(*self.theme.faults.items(), strict=True)
            cycles = random.sample(range(self.theme.steps), 3 if self.theme.purges else 0)
            splits = random.sample(range(self.theme.steps), self.theme.splits)
            for step in range(self.theme.steps):
                fault(self, random.choices(names, weights)[0])
                self.scheduler.run(
                    self.scheduler.now + random.random() * random.choice((0.2, 1.0, 2.0)), LIMIT
                )
                self.housekeeping()
                if step in cycles:
                    purge_cycle(self)
                if step in splits:
                    long_partition(self)
                for row in self.rows:
                    self.check_quorums(row)
            self.settle()

    def heal(self) -> None:
        """Restore all links, except those between the island and the other nodes."""
        self.network.heal()
        self.network.cut(
            (a, b)
            for a in self.nodes
            for b in self.nodes
            if (a in self.island) != (b in self.island)
        )

    def leaders(self) -> list[tuple[int, KvSimProcess]]:
        """Return (partition, process) for each partition whose first replica is running."""
        m = self.chain.at(self.committed)
        found = []
        for partition in self.touched:
            process = self.nodes[m.replicas(METADATA, partition)[0]].process
            if process is not None and not self.network.stopped(process.number):
                found.append((partition, process))
        return found

    def some_repair(self) -> None:
        """Run anti-entropy on the replicas and on up to two other nodes."""
        m = self.chain.at(self.committed)
        replicas = sorted({n for p in self.touched for n in members(m, p)})
        others = [n for n in self.nodes if n not in replicas]
        replicas += self.random.sample(others, min(2, len(others)))
        for number in replicas:
            node = self.nodes.get(number)
            process = node.process if node is not None else None
            if process is None or self.network.stopped(number) or number in self.island:
                continue
            if self.random.random() < self.theme.news:
                process.adopt(m)
            process.pull()
            peers = [n for n in process.anti.peers(process.map) if n in self.nodes]
            if peers:
                process.exchange(self.random.choice(peers))
        self.scheduler.run(self.scheduler.now + 2.0, LIMIT)

    def jump(self, seconds: float) -> None:
        """Advance the time, so that pending events are late.

        Ordinary messages arrive or time out first. Only those queued for a stopped node, and those
        delayed on purpose, become older than a minute.
        """
        if not self.calm:
            active = [client for client in self.clients if not client.paused]
            for client in active:
                client.pause()
            self.scheduler.run(self.scheduler.now + 61.0, LIMIT)
            for client in active:
                client.resume()
        self.scheduler.jump(seconds)
        for node in self.nodes.values():
            if node.process is not None:
                node.process.late = True

    def housekeeping(self) -> None:
        """Run some background work, and let the operator act."""
        random = self.random
        numbers = list(self.nodes)
        for _ in range(2):
            process = self.nodes[random.choice(numbers)].process
            if process is None or self.network.stopped(process.number):
                continue
            draw = random.random()
            if draw < 0.35:
                peers = [n for n in process.anti.peers(process.map) if n in self.nodes]
                if peers:
                    process.exchange(random.choice(peers))
            elif draw < 0.6:
                if not self.theme.withheld:
                    process.deliver_hints()
            elif draw < 0.7:
                process.expire_hints()
            elif draw < 0.8:
                for partition, leader in self.leaders():
                    leader.prepare(partition)
                    leader.purge()
            else:
                process.pull()
        for number in numbers:
            process = self.nodes[number].process
            if process is not None and random.random() < 0.3:
                process.pull()
            if process is not None and random.random() < 0.25:
                process.discard()
        if self.theme.moves:
            for _ in range(random.choice((1, 1, 2, 4))):
                self.operator()
                self.scheduler.run(self.scheduler.now + random.random() * 0.3, LIMIT)

    def operator(self) -> None:
        """Spread the map, collect reports, and start the next phase as soon as it is allowed."""
        random = self.random
        theme = self.theme
        m = self.chain.at(self.committed)
        phase = m.phase(METADATA)  # 0 if no transition is under way
        for number, node in self.nodes.items():
            process = node.process
            if process is None or self.network.stopped(number) or number in self.island:
                continue
            if self.calm or random.random() < self.pace.get(number, theme.news):
                process.adopt(m)
            if phase and random.random() < max(0.3, theme.news):
                process.push()
                self.reports[number] = process.report()
        if self.committed == len(self.chain.maps):
            return
        if not phase:
            if random.random() < theme.moves * 0.5:
                self.commit()
                self.changes += 1
            return
        lacking = missing_for_phase_2 if phase == 1 else missing_for_stable
        if not lacking(m, self.reports, self.classes.rules):
            self.commit()

    def commit(self) -> None:
        """Make the next map of the chain current."""
        before = self.chain.at(self.committed)
        self.committed += 1
        m = self.chain.at(self.committed)
        for partition in self.touched:
            if m.last_change(METADATA, partition) == self.committed:
                replicas = before.read_replicas(METADATA, partition)
                # A node that skips an epoch becomes a replica anew.
                self.handoffs[partition] += len({*replicas, *m.read_replicas(METADATA, partition)})
        present = [n.number for n in m.nodes if n.metadata_addr]
        for number in present:
            if number not in self.nodes:
                self.nodes[number] = KvSimNode(self, number, m)
                self.nodes[number].start()
                self.network.cut(p for n in self.island for p in ((n, number), (number, n)))
        for number in [n for n in self.nodes if n not in present]:
            process = self.nodes[number].process
            if process is not None:
                self.renewals += process.registers.actors.epoch
            self.nodes[number].crash()  # it is banned, so its messages are ignored
            self.oracle.disk_gone(number)
            del self.nodes[number]
            self.reports.pop(number, None)
        self.spread()
        for row in self.rows:
            self.check_quorums(row)

    def spread(self) -> None:
        """Offer the newest map to two random nodes."""
        for number in self.random.sample(list(self.nodes), 2):
            process = self.nodes[number].process
            if (
                process is not None
                and not self.network.stopped(number)
                and number not in self.island
            ):
                process.adopt(self.chain.at(self.committed))

    # -------------------------------------------------------------------------------------- calm

    def settle(self) -> None:
        """End the faults, repair until the replicas converge, and run the final checks."""
        self.calm = self.network.calm = True
        self.network.heal()
        for number, node in self.nodes.items():
            node.store.full = False
            self.carry_on(number)
            node.start()
        for client in self.clients:
            client.stop()
        self.scheduler.run(self.scheduler.now + 70.0, LIMIT * 2)
        for node in self.nodes.values():
            if node.process is not None and node.process.tokens:
                raise KvViolation(f"answers: {list(node.process.tokens)} never ended")
        self.jump(7200.0)  # rows from clocks that are ahead count as fresh until then
        for _ in range(ROUNDS):
            self._repair_round()
            if not self.chain.at(self.committed).phase(METADATA):
                why = differing(self)
                if not why:
                    break
            else:
                self.operator()
                why = f"phase {self.chain.at(self.committed).phase(METADATA)} is not left"
        else:
            raise KvViolation(f"converged: {why}")
        verify(self)

    def _repair_round(self) -> None:
        m = self.chain.at(self.committed)
        numbers = sorted({n for p in self.touched for n in members(m, p)})
        others = [n for n in self.nodes if n not in numbers]
        numbers += [n for i, n in enumerate(others) if i < 3 or has_copies(self, n)]
        for number in numbers:
            process = self.nodes[number].process
            if process is None:
                raise AssertionError("a node died in the calm")
            process.adopt(m)
            process.deliver_hints()
            process.discard()
            process.pull()
            process.push()
            peers = process.anti.peers(m)
            if peers:
                process.exchange(self.random.choice(peers))
            self.reports[number] = process.report()
        self.scheduler.run(self.scheduler.now + 31.0, LIMIT * 3)


def run_cores(seed: int, mutant: str | None = None) -> KvSimulation:
    """Run one schedule; raise `KvViolation`."""
    world = KvSimulation.__new__(KvSimulation)
    with Classes(mutant).patched(), small_world():
        world.__init__(seed, mutant)  # type: ignore[misc]  # nodes start in the small world
    world.run()
    return world


__all__ = ["KvSimulation", "KvViolation", "NotHome", "run_cores"]
