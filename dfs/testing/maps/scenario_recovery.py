"""Forced recovery: two metadata nodes are lost under load, and the cluster goes on without them.

One of three nodes survives, or three of five.  The lost nodes either crash, or are partitioned and
keep committing together.  The survivor that receives the recovered map loses power during the
recovery. Later, both lost nodes return at once.  The cluster grows back to three replicas and then
loses that survivor.

In the end, every acknowledged commit, blob and KV entry that a survivor had is present, as is all
that was written later.  The lost nodes have learned that they are banned and have changed nothing.
The replicas of each journal agree.
"""

import contextlib
from collections.abc import Callable
from random import Random
from typing import Any
from unittest import mock

import trio

from dfs.base.clock import SystemClock
from dfs.cluster.changes.recovery import recovered
from dfs.cluster.eras import era_of
from dfs.cluster.map import METADATA, ClusterMap
from dfs.errors import DfsError
from dfs.metadata.journal.host import JournalHandle, JournalHost
from dfs.metadata.kv.replica import row_of
from dfs.metadata.maps.recovery import ForcedRecoverySteps
from dfs.metadata.node import MetadataNode
from dfs.testing.clusters.changing_cluster import MapCluster, MapClusterHost, member
from dfs.testing.leader.journal_model import Violation
from dfs.testing.maps.scenario_maps import VOLUMES, LoadClient
from dfs.testing.simulator.network import SimNetwork
from dfs.testing.simulator.seeded import run_judged

NAME = "recovery"
WAIT_TIMEOUT = 120.0  # seconds for anything that is awaited

MUTANTS = {
    "drops_undecided": "the survivor drops the entry that it accepted last",
    "heeds_excluded": "journals take messages from the excluded nodes",
}
_RULES: dict[str, tuple[type, str]] = {
    "drops_undecided": (ForcedRecoverySteps, "rule_keeps_undecided"),
    "heeds_excluded": (JournalHost, "rule_excluded"),
}


class _SplitCluster(MapCluster):
    """Records every chosen entry, because the two sides may choose different ones."""

    def observe_entry(self, volume: bytes, seq: int, payload: bytes) -> None:
        chosen = self.entries.setdefault(volume, {})
        if payload not in chosen.get(seq, b""):
            chosen[seq] = chosen.get(seq, b"") + payload


class RecoveryRun:
    """One schedule."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.nodes = 5 if seed % 3 == 2 else 3
        self.cut_off = seed % 2 == 0  # the lost nodes keep running, in a partition of their own
        self.commits: list[tuple[bytes, int, bytes]] = []  # to be kept: volume, seq, key
        self.blobs: list[bytes] = []
        self.registers: list[bytes] = []
        self._clients = 0
        self.network: SimNetwork
        self.cluster: MapCluster

    async def main(self) -> None:
        """Run the failure and the recovery; raise `Violation`."""
        random = self.random
        self.network = network = SimNetwork(
            Random(random.random()), SystemClock(), duplicate=0.01, reorder=0.02
        )
        async with network, trio.open_nursery() as nursery:
            self.cluster = cluster = _SplitCluster(
                random.randrange(1 << 30), network, nursery, nodes=self.nodes
            )
            await cluster.start()
            self.operator = network.endpoint("operator")
            for volume in VOLUMES:
                await cluster.create(volume, self.operator)
            machines = random.sample(list(cluster.machines.values()), self.nodes)
            lost = machines[:2]
            survivors = machines[2:]
            async with trio.open_nursery() as old_load:
                clients = self.start_clients(old_load)
                await self.put_registers(b"before", survivors[0])
                await trio.sleep(random.uniform(1, 2))
                await self.disaster(lost, survivors, clients)
                await self.recover(survivors)
                await self.write(b"recovered", survivors[0])
                await self.let_return(lost)
                old_load.cancel_scope.cancel()
            await self.until(lambda: cluster.newest.transition is None, "the end of the recovery")
            await trio.sleep(1)  # for the replicas beyond a majority
            self.check_journals()
            await self.grow()
            self.check_journals()
            survivors[0].crash()
            await self.write(b"grown", cluster.live()[0])
            await self.check_data()
            nursery.cancel_scope.cancel()

    # ------------------------------------------------------------------------------------- load

    def start_clients(self, nursery: trio.Nursery) -> list[LoadClient]:
        """Start two writers for each volume."""
        first = self._clients
        self._clients = self._clients + 2 * len(VOLUMES)
        clients = [LoadClient(self, number) for number in range(first, self._clients)]
        for client in clients:
            nursery.start_soon(client.run)
        return clients

    async def put_registers(self, prefix: bytes, machine: MapClusterHost) -> None:
        """Write some KV entries, each with its key as its value."""
        for number in range(8):
            key = b"%s %d" % (prefix, number)
            await self.ask(machine, "kv.put", 0, key, key, None, {})
            self.registers.append(key)

    async def ask(self, machine: MapClusterHost, method: str, *args: Any) -> Any:
        give_up = trio.current_time() + WAIT_TIMEOUT
        while True:
            try:
                answer, _ = await self.operator.call(machine.address, method, args, timeout=5)
            except DfsError:
                if trio.current_time() > give_up:
                    raise
                await trio.sleep(0.2)
            else:
                return answer

    async def write(self, prefix: bytes, machine: MapClusterHost) -> None:
        """Have new clients write to every volume; all of that must be kept."""
        async with trio.open_nursery() as load:
            clients = self.start_clients(load)
            await self.put_registers(prefix, machine)
            await self.until(lambda: all(c.stored for c in clients), f"writes, once {prefix!r}")
            load.cancel_scope.cancel()
        self.commits += [(c.volume, seq, key) for c in clients for seq, key in c.acked]
        self.blobs += [name for client in clients for name in client.stored]

    async def until(self, condition: Callable[[], object], what: str) -> None:
        give_up = trio.current_time() + WAIT_TIMEOUT
        while not condition():
            if trio.current_time() > give_up:
                raise Violation(f"waited in vain for {what}")
            await trio.sleep(0.05)

    # ------------------------------------------------------------------------------------ steps

    async def disaster(
        self, lost: list[MapClusterHost], survivors: list[MapClusterHost], clients: list[LoadClient]
    ) -> None:
        """Lose two nodes, and record which acknowledged data the survivors have."""
        old_side = [m.name for m in lost] + [f"client{c.number}" for c in clients]
        for far in old_side:
            for near in survivors:
                self.network.block(far, near.name)
                self.network.block(near.name, far)
        for far in (m.name for m in lost):
            for number in range(self._clients, 3 * self._clients):
                self.network.block(f"client{number}", far)
        if not self.cut_off:
            for machine in lost:
                machine.crash()
        await trio.sleep(1)
        nodes = [_node(machine) for machine in survivors]
        for client in clients:
            journals = [j for node in nodes if (j := node.journals.get(client.volume))]
            self.commits += [
                (client.volume, seq, key)
                for seq, key in client.acked
                if any(key in _entry(journal, seq) for journal in journals)
            ]
            self.blobs += [b for b in client.stored if any(n.blobs.get(b) for n in nodes)]
        self.registers = [
            key for key in self.registers if any(n.store.get(row_of(0, key)) for n in nodes)
        ]
        if not (self.commits and self.blobs and self.registers):
            raise Violation("the survivors hold nothing, so the run would prove nothing")

    async def recover(self, survivors: list[MapClusterHost]) -> None:
        """Recover as the command and the daemons do, with power losses in between."""
        leader, *others = survivors
        old = self.cluster.newest
        kept = [x.number for x in old.nodes if x.chunk_addr] + [m.number for m in others]
        leader.kill()
        leader.disk.write_atomic("map", recovered(old, leader.number, kept).encode())
        async with trio.open_nursery() as restarts:
            for machine in others:
                restarts.start_soon(self.restart_with_new_map, machine)
            for _ in range(self.random.randrange(4)):
                await leader.start()
                await trio.sleep(self.random.uniform(0, 0.01))
                leader.crash()
            await leader.start()

    async def restart_with_new_map(self, machine: MapClusterHost) -> None:
        """Restart a survivor once it has the recovered map, as its daemon would."""
        await self.until(lambda: era_of(_map(machine).epoch), "a survivor to learn the map")
        machine.kill()
        await machine.start()

    async def let_return(self, lost: list[MapClusterHost]) -> None:
        """Bring both lost nodes back at once."""
        self.network.heal()
        if not self.cut_off:
            for machine in lost:
                await machine.start()
        for machine in lost:
            await self.until(
                lambda m=machine: era_of(_map(m).epoch),  # type: ignore[misc]  # binds the machine
                "a lost node to learn that it is banned",
            )
        await trio.sleep(2)  # a real daemon exits at once; give these time to do harm
        for machine in lost:
            if machine.up and not self.cut_off:
                raise Violation(f"{machine.name} was excluded, and has started again")
            machine.crash()
            del self.cluster.machines[machine.number]

    async def grow(self) -> None:
        """Add two nodes, and wait until they have their share."""
        cluster = self.cluster
        old = cluster.newest
        await cluster.propose(self.operator, old.begin([*old.nodes, member(11), member(12)]))
        await self.until(lambda: cluster.newest != old, "the map with the new nodes")
        for number in (11, 12):
            await cluster.add_machine(number)
        await self.write(b"growing", cluster.machines[11])
        await self.until(lambda: cluster.newest.transition is None, "the end of the transition")
        await trio.sleep(3)
        if cluster.newest.copies(METADATA) != 3 or len(cluster.newest.voters) < 3:
            raise Violation("the cluster has not grown back to three copies and voters")

    # ----------------------------------------------------------------------------------- checks

    def check_journals(self) -> None:
        """Check that every replica has each required commit, and that no node saw a fork."""
        for machine in self.cluster.live():
            if forks := _node(machine).journals.forks.all:
                raise Violation(f"{machine.name} has seen forks: {sorted(forks)}")
        for volume, seq, key in self.commits:
            for replica in self.cluster.newest.volume_replicas(volume):
                journal = _node(self.cluster.machines[replica]).journals.get(volume)
                if journal is None or key not in _entry(journal, seq):
                    raise Violation(f"node {replica} has lost commit {seq} of {volume[:1]!r}")

    async def check_data(self) -> None:
        """Check that all blobs and KV entries are readable."""
        reader = LoadClient(self, self._clients)
        await reader.blobs.get_many(self.blobs, timeout=20)
        for key in self.registers:
            values, *_ = await self.ask(self.cluster.live()[0], "kv.get", 0, key, {})
            if set(values) != {key}:
                raise Violation(f"register {key!r} holds {values}")


def _node(machine: MapClusterHost) -> MetadataNode:
    if machine.node is None:
        raise Violation(f"{machine.name} has stopped: {machine.error!r}")
    return machine.node


def _map(machine: MapClusterHost) -> ClusterMap:
    if machine.keeper is None:
        raise Violation(f"{machine.name} has never run")
    return machine.keeper()


def _entry(journal: JournalHandle, seq: int) -> bytes:
    """Return the entry that a replica has chosen or accepted at `seq`."""
    if seq <= journal.chosen:
        return journal.entries(seq - 1, 1)[0][1]
    pending = journal.replica.state.pending
    return pending.payload if pending and seq == journal.chosen + 1 else b""


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    with contextlib.ExitStack() as stack:
        if mutant is not None:
            stack.enter_context(mock.patch.object(*_RULES[mutant], lambda *_: False))
        return run_judged(
            RecoveryRun(seed).main, seed=seed, name=NAME, wanted=(Violation, DfsError)
        )
