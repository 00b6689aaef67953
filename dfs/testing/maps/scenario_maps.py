"""Metadata nodes are added, removed and replaced while volumes commit.

Three nodes serve volumes and blobs while two operators compete to change the members through
`map.propose`.  Messages are lost and links fail.  Nodes lose power, restart on old copies of their
directories, and receive maps that contradict their own.  A removed node loses its disk at once.

Throughout, each epoch has one map, each journal position has one entry, and every acknowledged
commit is among these entries.  After the faults end, every transition finishes, all nodes have the
newest map, every journal is on the replicas that the map names, and all acknowledged data is
present.

A *transition* moves partitions from their old replicas, A, to the new ones, B. Reads move to B in
its phase 2. A *mutant* is a deliberate bug that the checks must find.
"""

import contextlib
import copy
from collections.abc import Iterator
from dataclasses import replace
from random import Random
from typing import Any, Protocol, cast
from unittest import mock

import trio

from dfs.base.clock import SystemClock
from dfs.base.hashing import partition_of
from dfs.cluster.changes.joint_quorum import TransitionRules
from dfs.cluster.map import METADATA, ClusterMap
from dfs.cluster.stand_ins import holders_suffice
from dfs.errors import ConfigError, DfsError, ForkedMap
from dfs.metadata.maps.boot import BootGuard
from dfs.metadata.maps.driver import MapDriver
from dfs.metadata.maps.lineage import DirectoryLineage
from dfs.metadata.node import MetadataNode
from dfs.rpc.blobs import BlobClient
from dfs.rpc.mapkeeper import MapKeeper
from dfs.testing.clusters.changing_cluster import MapCluster, MapClusterHost, member
from dfs.testing.leader.journal_model import Violation
from dfs.testing.simulator.network import SimNetwork
from dfs.testing.simulator.seeded import run_judged
from dfs.volume.effects import PUT
from dfs.volume.items import DIR, Inode, inode_key

NAME = "maps"
VOLUMES = tuple(bytes([i]) * 16 for i in range(1, 5))
RECOVERY_TIMEOUT = 120.0  # virtual seconds that anything may take after the faults
MUTANTS = {
    "phase_early": "reads move before blobs were pushed and before journals moved",
    "wipe_early": "nodes that leave are thrown away when the change begins",
    "no_boot_check": "a restored directory is not refused",
    "climbing": "a restored directory takes the next boot number each time it is started",
    "fork_accepted": "a map that contradicts the one here is taken",
}


class _PhaseEarly(TransitionRules):
    def fenced(self, m: ClusterMap) -> int:
        return 0

    def pushed(self, m: ClusterMap) -> int:
        return 0

    def witnesses(self, m: ClusterMap) -> int:
        return 0

    def journal_majority(self, m: ClusterMap) -> int:
        return 0


@contextlib.contextmanager
def _changed(mutant: str | None) -> Iterator[None]:
    """Patch in the broken rules of a mutant."""
    with contextlib.ExitStack() as stack:

        def patch(target: type, name: str, new: Any) -> None:
            stack.enter_context(mock.patch.object(target, name, new))

        if mutant == "phase_early":
            patch(MapDriver, "rules", _PhaseEarly())
        elif mutant == "no_boot_check":
            patch(BootGuard, "rule_later", lambda _self, _seen, _reported: False)
            patch(BootGuard, "rule_needed", lambda _self, _count: 1)
        elif mutant == "climbing":
            patch(BootGuard, "rule_repeated", lambda _self: False)
        elif mutant == "fork_accepted":
            patch(MapKeeper, "rule_one_chain", lambda _self, _new: True)
        if mutant in ("no_boot_check", "climbing"):  # the lineage would refuse the copy as well
            patch(DirectoryLineage, "rule_reverted_at", lambda _self, _seen: None)
        yield


class LoadRun(Protocol):
    """The part of a run that a `LoadClient` uses."""

    random: Random
    network: SimNetwork
    cluster: MapCluster


class LoadClient:
    """Commits numbered entries, stores blobs, and records what was acknowledged."""

    pace = 0.3  # seconds between commits at most

    def __init__(self, run: LoadRun, number: int) -> None:
        self.cluster = run.cluster
        self.volume = VOLUMES[number % len(VOLUMES)]
        self.number = number
        self.random = Random(run.random.random())
        self.endpoint = run.network.endpoint(f"client{number}")
        self.keeper = MapKeeper(
            run.cluster.newest, rpc=self.endpoint, clock=run.cluster.clock, random=self.random
        )
        self.blobs = BlobClient(self.endpoint, self.keeper, run.cluster.clock)
        self.acked: list[tuple[int, bytes]] = []  # seq, key
        self.stored: list[bytes] = []  # names of blobs
        self.stop = False

    async def ask(self, method: str, *args: Any) -> tuple[Any, ...]:
        """Try the volume's replicas in turn until one answers."""
        turn = self.random.randrange(3)
        hint: int | None = None  # the node to which the last error has redirected the client
        while True:
            current = self.keeper()
            replicas = current.volume_replicas(self.volume)
            to = replicas[turn % len(replicas)] if hint is None else hint
            hint = None
            turn += 1
            try:
                answer, _ = await self.endpoint.call(
                    current.address(METADATA, to),
                    method,
                    (self.volume, *args),
                    timeout=2,
                    epoch=current.epoch,
                )
            except (DfsError, ConfigError) as e:
                self.keeper.learn(e)
                if type(e).__name__ == "NotHome" and e.details and self.random.random() < 0.7:
                    hint = e.details[0]
                if turn % 3 == 0 and (machines := self.cluster.live()):
                    with contextlib.suppress(DfsError):
                        await self.keeper.fetch(machines[turn % len(machines)].address, timeout=1)
                await trio.sleep(self.random.uniform(0.02, 0.2))
            else:
                return cast("tuple[Any, ...]", answer)

    async def run(self) -> None:
        nonce = b"client%010d" % self.number
        sid, seq, *_ = await self.ask("vol.open", "rw", nonce.ljust(16, b"\0")[:16], "test")
        no = 0
        while not self.stop:
            no += 1
            key = inode_key(1000 * self.number + no)
            txn = ((), (), ((PUT, key, Inode(DIR, 0).encode()),))  # no keys or groups were read
            answer = await self.ask("vol.commit", sid, no, seq, seq, (txn,), 0)
            _, seq, verdicts, *_ = answer
            if verdicts != (True,):
                raise Violation(f"a commit without reads came to {verdicts}")
            self.acked.append((seq, key))
            if key not in self.cluster.entries.get(self.volume, {}).get(seq, b""):
                raise Violation(f"commit {seq} of {self.volume!r} was acknowledged, not chosen")
            if no % 3 == 0:
                blob = b"blob %d of %d" % (no, self.number) * 50
                with contextlib.suppress(DfsError):
                    self.stored += await self.blobs.put_many([blob], timeout=5)
            await trio.sleep(self.random.uniform(0.0, self.pace))


class MapsRun:
    """One schedule."""

    nodes = 3
    client_class: type[LoadClient] = LoadClient

    def __init__(self, seed: int, mutant: str | None) -> None:
        self.random = Random(seed)
        self.mutant = mutant
        self.clients: list[LoadClient] = []
        self.changes = 0
        self.faults = True

    async def main(self) -> None:
        """Run the cluster with its load and faults; raise `Violation`."""
        self.network = SimNetwork(
            Random(self.random.random()),
            SystemClock(),
            drop=self.random.choice([0.0, 0.005, 0.02]),
            duplicate=0.01,
            reorder=0.02,
        )
        async with self.network as network, trio.open_nursery() as nursery:
            seed = self.random.randrange(1 << 30)
            self.cluster = cluster = MapCluster(seed, network, nursery, nodes=self.nodes)
            cluster.on_map = self.check_phase
            await cluster.start()
            self.operator = network.endpoint("operator")
            drop = network.drop
            network.drop = 0.0
            for volume in VOLUMES:
                await cluster.create(volume, self.operator)
            network.drop = drop
            self.clients = [self.client_class(self, n) for n in range(4)]
            async with trio.open_nursery() as load:
                for client in self.clients:
                    load.start_soon(client.run)
                load.start_soon(self.trouble)
                await trio.sleep(1)
                await self.operate()
                self.faults = False
                await self.heal()
                await self.settled()
                for client in self.clients:
                    client.stop = True
            await self.check()
            nursery.cancel_scope.cancel()

    # ---------------------------------------------------------------------------------- operator

    async def operate(self) -> None:
        """Make three membership changes in random order, one at a time."""
        kinds = self.random.sample(["add", "remove", "replace", "two"], 3)
        if self.mutant == "wipe_early":
            kinds = ["two"]
        if "add" not in kinds[: kinds.index("remove")] if "remove" in kinds else False:
            kinds.sort()  # three copies need three nodes
        for number, kind in enumerate(kinds, 4):
            await self.stable()
            await self.change(kind, number)
            self.changes += 1
        await self.stable()

    async def change(self, kind: str, number: int) -> None:
        """Add, remove or replace nodes; new ones begin with `number`.

        The kind "two" replaces two nodes at once. Half of the proposals race with a rival map for
        the same epoch, and the change is repeated until it wins.
        """
        cluster = self.cluster
        while True:
            old = cluster.newest
            numbers = [n.number for n in old.nodes if n.metadata_addr]
            count = {"add": 0, "two": 2}.get(kind, 1)
            going = tuple(self.random.sample(numbers, count))
            if kind == "remove" and len(numbers) == 3:
                return
            coming = {"remove": (), "two": (number, number + 10)}.get(kind, (number,))
            nodes = [n for n in old.nodes if n.number not in going]
            nodes += [member(n) for n in coming]
            new = old.begin(nodes, leaving=going)
            rival = old.begin([replace(n, rack="q") if n.number == 1 else n for n in old.nodes])
            if self.random.random() < 0.5:
                async with trio.open_nursery() as both:
                    both.start_soon(cluster.propose, self.operator, rival)
                    both.start_soon(cluster.propose, self.operator, new)
            else:
                await cluster.propose(self.operator, new)
            await trio.sleep(0.5)
            if cluster.maps.get(new.epoch) == new:
                break
            await self.stable()
        for n in coming:
            await cluster.add_machine(n)
        if self.mutant == "wipe_early":
            for n in going:
                machine = cluster.machines.pop(n)
                if machine.up:
                    machine.crash()

    async def stable(self) -> None:
        """Wait until no transition is under way, throwing away what was removed."""
        deadline = self.cluster.clock.monotonic() + RECOVERY_TIMEOUT * 2
        while True:
            self.bury()
            if self.cluster.newest.transition is None:
                return
            if self.cluster.clock.monotonic() > deadline:
                raise Violation(f"a transition does not end: {self.why()}")
            await trio.sleep(0.5)

    def bury(self) -> None:
        """Discard the machines that the newest map no longer lists, with their disks."""
        members = {n.number for n in self.cluster.newest.nodes}
        for number in sorted(self.cluster.machines.keys() - members):
            machine = self.cluster.machines.pop(number)
            if machine.up:
                machine.crash()

    def why(self) -> str:
        """Describe what the nodes are waiting for."""
        found = []
        for machine in self.cluster.live():
            life = machine.node and machine.node.life
            if life and life.driver.waiting:
                found.append(f"node {machine.number}: {'; '.join(life.driver.waiting)}")
            if life and life.moves.waiting:
                found.append(f"node {machine.number} moves: {life.moves.waiting}")
            if life and life.rebalance.errors:
                found.append(f"node {machine.number} pushes: {life.rebalance.errors}")
        return " | ".join(found)

    # ------------------------------------------------------------------------------------ faults

    async def trouble(self) -> None:
        """Crash, partition, restore or fork one node at a time."""
        while self.faults:
            await trio.sleep(self.random.uniform(0.5, 4))
            machines = self.cluster.live()
            if not self.faults or len(machines) < len(self.cluster.machines):
                continue
            machine = machines[self.random.randrange(len(machines))]
            kind = self.random.random()
            if kind < 0.1:
                await self.restore(machine)
            elif kind < 0.2:
                await self.fork(machine)
            elif kind < 0.6:
                machine.crash()
                await trio.sleep(self.random.uniform(0.1, 4))
                if machine.number in self.cluster.machines and not machine.up:
                    await machine.start()
            else:
                mine = f"node{machine.number}"
                others = [f"node{m.number}" for m in machines if m is not machine]
                self.network.partition([[mine], others])
                await trio.sleep(self.random.uniform(0.5, 5))
                self.network.heal()

    async def restore(self, machine: MapClusterHost) -> None:
        """Start a node on a copy of its directory from before its last boot.

        The node must refuse to serve, even when a supervisor restarts it.
        """
        machine.crash()
        new = machine.disk
        old = copy.deepcopy(machine.disk)
        # The first boot makes the copy outdated. The node then starts twice on the copy, and
        # finally returns to its real disk.
        for turn, disk in enumerate((new, old, old, new)):
            if machine.number not in self.cluster.machines:
                return
            machine.disk = disk
            await machine.start()
            await trio.sleep(self.random.uniform(1, 3))
            node = machine.node
            serves = node is not None and node.boot is not None and node.boot.admitted.is_set()
            if serves and disk is old:
                raise Violation(f"node {machine.number} serves on a copy of its directory")
            if disk is new and (turn or not serves):  # an unrecorded boot may be repeated
                return
            if machine.up:
                machine.crash()

    async def fork(self, machine: MapClusterHost) -> None:
        """Offer a node a forked map, then restart the node as an operator would."""
        keeper = machine.keeper
        if keeper is None:
            return
        with contextlib.suppress(ForkedMap):
            current = keeper()
            if keeper.offer(replace(current, epoch=current.epoch + 1, prev_hash=b"x" * 32)):
                raise Violation(f"node {machine.number} took a map that contradicts its own")
        await trio.sleep(self.random.uniform(0, 1))
        if machine.number in self.cluster.machines and machine.up:
            machine.crash()
            await machine.start()

    async def heal(self) -> None:
        self.network.heal()
        self.network.drop = self.network.duplicate = self.network.reorder = 0.0
        self.bury()
        for machine in list(self.cluster.machines.values()):
            if not machine.up:
                await machine.start()

    # ------------------------------------------------------------------------------------ checks

    async def settled(self) -> None:
        """Wait until all nodes and journals match the newest map."""
        deadline = self.cluster.clock.monotonic() + RECOVERY_TIMEOUT
        while True:
            self.bury()
            wrong = self.unstored()
            if not wrong:
                return
            if self.cluster.clock.monotonic() > deadline:
                raise Violation(f"after {RECOVERY_TIMEOUT:g} s of peace {wrong}; {self.why()}")
            await trio.sleep(1)

    def unstored(self) -> str:
        """Describe what does not match the newest map; return "" if everything does."""
        newest = self.cluster.newest
        if newest.transition is not None:
            return "a transition is under way"
        for machine in self.cluster.machines.values():
            if machine.node is None or machine.keeper is None:
                return f"node {machine.number} is down: {machine.error!r}"
            if machine.keeper() != newest:
                return f"node {machine.number} has an old map"
            if machine.keeper.forked:
                return machine.keeper.alarm
        for volume in VOLUMES:
            replicas = newest.volume_replicas(volume)
            for replica in replicas:
                node = self.cluster.machines[replica].node
                journal = node.journals.get(volume) if node is not None else None
                if journal is None:
                    return (
                        f"replica {replica} of {replicas} has no journal of volume {volume[:1]!r}"
                    )
                if set(journal.members) != set(replicas):
                    return f"volume {volume[:1]!r} is at {journal.members}, not at {replicas}"
        return ""

    async def check(self) -> None:
        """Check that all acknowledged data is present."""
        for client in self.clients:
            chosen = self.cluster.entries.get(client.volume, {})
            for seq, key in client.acked:
                if key not in chosen.get(seq, b""):
                    raise Violation(f"commit {seq} of {client.volume!r} was acknowledged and lost")
            reader = BlobClient(client.endpoint, client.keeper, self.cluster.clock)
            client.keeper.offer(self.cluster.newest)
            try:
                await reader.get_many(client.stored, timeout=20)
            except DfsError as e:
                raise Violation(f"blobs that were acknowledged are lost: {e}") from e
            self.check_copies(client.stored)
        for volume in VOLUMES:
            self.check_journal(volume)
        for machine in self.cluster.machines.values():
            for volume in VOLUMES:
                journal = machine.node.journals.get(volume) if machine.node else None
                if journal is not None and journal.chosen > max(self.cluster.entries[volume]):
                    raise Violation("an entry that nobody observed")

    def check_journal(self, volume: bytes) -> None:
        """Check that a majority of the replicas has each acknowledged commit.

        The last entry may be only accepted there, and not yet known to be chosen.
        """
        acked = {seq: key for c in self.clients if c.volume == volume for seq, key in c.acked}
        replicas = self.cluster.newest.volume_replicas(volume)
        good = dict.fromkeys(acked, 0)
        for node in self.nodes_of(replicas):
            journal = node.journals.get(volume)
            if journal is None:
                continue
            base = journal.base
            chosen = journal.chosen
            pending = journal.replica.state.pending
            for seq, key in acked.items():
                if seq <= base:
                    good[seq] += 1  # covered by a checkpoint
                elif seq <= chosen:
                    good[seq] += key in journal.entries(seq - 1, 1)[0][1]
                elif pending is not None and seq == chosen + 1:
                    good[seq] += key in pending.payload
        lost = [seq for seq, count in good.items() if count <= len(replicas) // 2]
        if lost:
            raise Violation(f"commits {lost} of {volume!r} are not at most of {replicas}")

    def check_phase(self, new: ClusterMap) -> None:
        """If this map moves reads to B, check that any R members of B have all acknowledged data.

        A node that is down counts as having the data. A blob that a sloppy quorum still holds
        need not have reached its replicas, because readers also ask the holders.
        """
        if new.phase(METADATA) != 2:
            return
        for client in self.clients:
            for name in client.stored:
                replicas = new.replicas(METADATA, partition_of(name))
                without = [n for n in self.nodes_of(replicas) if n.blobs.get(name) is None]
                if len(without) >= new.params.r and not self.is_held(new, name):
                    raise Violation(f"epoch {new.epoch}: a blob is missing at most of {replicas}")
        for volume in VOLUMES:
            replicas = new.volume_replicas(volume)
            found = [n.journals.get(volume) for n in self.nodes_of(replicas)]
            wrong = [j for j in found if j is None or set(j.members) != set(replicas)]
            if len(wrong) > len(replicas) // 2:
                raise Violation(
                    f"epoch {new.epoch}: volume {volume[:1]!r} is not at {replicas} yet"
                )

    def is_held(self, m: ClusterMap, name: bytes) -> bool:
        """Whether enough running nodes have the blob with a hint to make it durable."""
        holders = [
            number
            for number in self.cluster.machines
            for node in self.nodes_of((number,))
            if name in node.blobs.hints and node.blobs.get(name) is not None
        ]
        return holders_suffice(m, partition_of(name), holders)

    def nodes_of(self, replicas: tuple[int, ...]) -> list[MetadataNode]:
        """Return those of the nodes that are up and admitted."""
        machines = [self.cluster.machines.get(replica) for replica in replicas]
        nodes = [m.node for m in machines if m is not None and m.node is not None]
        return [n for n in nodes if n.boot is not None and n.boot.admitted.is_set()]

    def check_copies(self, names: list[bytes]) -> None:
        """Check that each blob is on W replicas, so that any R of them find it."""
        newest = self.cluster.newest
        for name in names:
            replicas = newest.replicas(METADATA, partition_of(name))
            nodes = [self.cluster.machines[replica].node for replica in replicas]
            held = sum(node is not None and node.blobs.get(name) is not None for node in nodes)
            if held < newest.w:
                raise Violation(f"a blob is on {held} of its replicas {replicas}")


def play(seed: int, *, mutant: str | None = None) -> tuple[MapsRun, list[str]]:
    """Run one schedule, and return the run and its violations."""
    made = MapsRun(seed, mutant)
    with _changed(mutant):
        wanted = (Violation, DfsError)
        return made, run_judged(made.main, seed=seed, name=NAME, wanted=wanted)


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    return play(seed, mutant=mutant)[1]
