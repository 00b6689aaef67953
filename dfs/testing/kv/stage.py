"""The KV simulation without randomness, for the scripted schedules of `directed`.

A script can partition an otherwise perfect network, hold messages for hours, advance the time and
move replicas.  The nodes, the oracle and the checks are those of `simulation`.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from dfs.cluster.changes.joint_quorum import missing_for_phase_2, missing_for_stable
from dfs.cluster.map import METADATA
from dfs.metadata.kv.replica import row_of
from dfs.testing.kv.clients import KvSimClient, KvSimOperation
from dfs.testing.kv.fault_profiles import FaultProfile
from dfs.testing.kv.maps import keys_of
from dfs.testing.kv.mutants import Classes
from dfs.testing.kv.network import LIMIT, NetworkConditions
from dfs.testing.kv.node import KvSimProcess
from dfs.testing.kv.process import HOUR
from dfs.testing.kv.simulation import KvSimulation, small_world


class KvStage(KvSimulation):
    """A simulation of one row, in the partition of a chain whose replicas change most."""

    def __init__(self, number: int, mutant: str | None = None) -> None:
        super().__init__(number, mutant)
        self.theme = FaultProfile(faults={})
        self.network.weather = NetworkConditions()
        self.sync_time = 0.001
        self.p_crash_at_write = 0.0
        self.laggards = []
        self.pace = {}
        self.partition = self.chain.hot[0]
        self.row = row_of(0, keys_of(self.partition, 1)[0])
        self.rows, self.touched = [self.row], (self.partition,)
        self.handoffs = {self.partition: 0}
        self.clients = [KvSimClient(self, 0)]
        self.clients[0].pause()
        self.held: list[tuple[int, int, Any]] = []
        for node in self.nodes.values():
            node.skew = 0.0

    def process(self, number: int) -> KvSimProcess:
        process = self.nodes[number].process
        assert process is not None  # a directed schedule knows which nodes run
        return process

    def run_for(self, seconds: float = 5.0) -> None:
        """Run the events of the next `seconds`."""
        self.scheduler.run(self.scheduler.now + seconds, LIMIT)

    def hours(self, hours: float) -> None:
        self.jump(hours * HOUR)

    def away(self, *numbers: int) -> None:
        """Cut these nodes off from all others."""
        self.network.cut((a, b) for a in numbers for b in self.nodes if a != b)
        self.network.cut((b, a) for a in numbers for b in self.nodes if a != b)

    def back(self) -> None:
        """Heal all links and clear all suspicions."""
        self.network.heal()
        for node in self.nodes.values():
            if node.process is not None:
                node.process.suspects.clear()

    def get(self, via: int) -> bool:
        """Read at level quorum, check the result, and return whether there was one."""
        floor = self.oracle.floor(self.row)
        return self._ask(
            via, KvSimOperation(self.row, {"level": "quorum"}, None, b"", 4.0, floor, True, tries=9)
        )

    def ask(self, via: int, value: bytes | None, context: bytes | None = None) -> bool:
        """Put `value` (None: delete) at level quorum; return whether it was acknowledged."""
        client = self.clients[0]
        write = self.oracle.write(self.row, value, (0, 0) if context == b"" else None)
        request = b"%016d" % client.count
        options = {"level": "quorum", "request": request}
        self.writes[request] = write
        floor = self.oracle.floor(self.row)
        operation = KvSimOperation(self.row, options, write, context, 4.0, floor, True, tries=9)
        return self._ask(via, operation)

    def ask_one(self, via: int, value: bytes) -> bool:
        """Put `value` blindly at level one; return whether it was acknowledged."""
        write = self.oracle.write(self.row, value, (0, 0))
        request = b"%016d" % self.clients[0].count
        self.writes[request] = write
        options = {"level": "one", "request": request}
        floor = self.oracle.floor(self.row)
        return self._ask(via, KvSimOperation(self.row, options, write, b"", 4.0, floor, False, 9))

    def discard(self, number: int) -> None:
        self.process(number).discard()
        self.run_for()

    def _ask(self, via: int, operation: KvSimOperation) -> bool:
        client = self.clients[0]
        token = (0, client.count)
        client.count += 1
        self.operations[token] = operation
        client.current = token, operation
        before = self.ended
        self.network.send(-1, via, ("kv", (token, 9), operation, 1))
        self.run_for()
        client.current = None
        return self.ended > before

    def exchange(self, one: int, other: int) -> None:
        self.process(one).exchange(other)
        self.run_for()

    def purge(self, leader: int, wait: float = 4.5) -> None:
        """Prepare, wait for `wait` hours, purge, and check that nothing purged has returned."""
        self.process(leader).prepare(self.partition)
        self.run_for()
        if wait:
            self.hours(wait)
        self.process(leader).purge()
        self.run_for()
        self.check_quorums(self.row)

    def forget(self, leader: int) -> None:
        """Wait for the grace period of tombstones, then purge them."""
        self.hours(25.5)
        self.purge(leader)

    def pull(self, number: int) -> None:
        self.process(number).pull()
        self.run_for()

    def deliver_hints(self, number: int) -> None:
        self.process(number).deliver_hints()
        self.run_for()

    def back_up(self, number: int) -> None:
        node = self.nodes[number]
        node.backup = (node.store.rows(), node.saved_map)

    def restore(self, number: int) -> None:
        """Restart a node on the backup of its disk."""
        node = self.nodes[number]
        node.crash()
        node.restore()
        node.start()

    @contextmanager
    def holding(self, method: str) -> Iterator[None]:
        """Hold back the messages of a method that are sent inside the block."""
        send = self.network.send

        def hold(source: int, target: int, message: Any) -> None:
            if message[0] == "?" and message[3] == method:
                self.held.append((source, target, message))
            else:
                send(source, target, message)

        self.network.send = hold  # type: ignore[method-assign]  # a switch for one instance
        try:
            yield
        finally:
            self.network.send = send  # type: ignore[method-assign]  # back to the method

    def release(self) -> None:
        """Deliver the held messages."""
        assert self.held  # otherwise the schedule has not reached its intended state
        for source, target, message in self.held:
            self.deliver(source, target, message)
        self.held.clear()
        self.run_for()
        self.check_quorums(self.row)

    def tell(self, numbers: Iterable[int]) -> None:
        """Give the newest map to these nodes."""
        for number in numbers:
            self.process(number).adopt(self.chain.at(self.committed))
        self.run_for(1.0)

    def push(self, numbers: Iterable[int]) -> None:
        """Let these members of A push all their data and report."""
        numbers = tuple(numbers)
        for number in numbers:
            for _ in range(8):  # a push to a partitioned node times out after a minute
                self.process(number).push()
                self.run_for(61.0)
        for number in numbers:
            self.reports[number] = self.process(number).report()

    def spread(self) -> None:
        """Do nothing: nodes learn of maps only through `tell`."""

    def advance(self) -> bool:
        """Commit the next map if the rules allow it, without notifying any node."""
        m = self.chain.at(self.committed)
        phase = m.phase(METADATA)
        if phase:
            missing = missing_for_phase_2 if phase == 1 else missing_for_stable
            if missing(m, self.reports, self.classes.rules):
                return False
        self.commit()
        return True

    def move(self, without: int | None = None) -> None:
        """Run a whole transition without faults. The node `without` hears nothing of it."""
        assert self.advance()  # it begins in a stable map
        told = [number for number in self.nodes if number != without]
        for _ in range(2):
            old = self.chain.at(self.committed).old_replicas(METADATA, self.partition)
            self.tell(told)
            self.push(old if without is None else told)
            for number in told:
                self.reports[number] = self.process(number).report()
            assert self.advance()  # everything was reported
        self.tell(number for number in told if number in self.nodes)


@contextmanager
def stage(number: int, mutant: str | None = None) -> Iterator[KvStage]:
    """Yield a stage on chain `number`; afterwards, end the faults and run all checks."""
    with Classes(mutant).patched(), small_world():
        made = KvStage(number, mutant)
        yield made
        made.back()
        made.settle()
