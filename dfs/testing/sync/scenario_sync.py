"""The KV store's background protocols over days: a deleted entry must never return.

Four in-memory nodes share one partition, which moves from node 1 to node 4.  Nodes sleep for hours,
hints and pushes arrive a day late, and the replicas change in between.  Each run ends with a full
exchange and purge.  Then no entry may show a deleted or superseded value, no acknowledged value may
be missing, and equal replicas must have equal digests.

A *row* is the key of an entry. A *hint* is a write that one node keeps for a replica that missed
it, and an *exchange* is a round of anti-entropy between two nodes. A and B are the replica sets
before and after the move. A *mutant* is a deliberate bug that the checks must find.
"""

from collections.abc import Sequence
from functools import cache
from random import Random
from typing import Any

from dfs.cluster.map import METADATA, ClusterMap
from dfs.errors import DfsError, Unreachable
from dfs.metadata.digests import Change, Op, PartitionDigests, partition_of_row
from dfs.metadata.sync.antientropy import AntiEntropy, members
from dfs.metadata.sync.hints import HintStore
from dfs.metadata.sync.steps import Call, Steps
from dfs.metadata.sync.tombstones import Tombstones
from dfs.testing.kv.broken_rules import one_home
from dfs.testing.sync.model_nodes import SyncNode, row_in
from dfs.testing.sync.model_nodes import run as drive
from dfs.testing.sync.small_maps import NOW, moved_row, transition
from dfs.wire.methods import hints_rpc, sync_rpc

NAME = "sync"
HOUR = 3600_000_000  # in microseconds, like `SyncTrace.now`
MUTANTS = {
    "notall": "a tombstone is purged though a replica did not answer",
    "moving": "a tombstone is purged while the replicas change",
    "oldhint": "the receiver of a hint does not look at its age",
    "former": "a former replica pushes its registers",
    "nograce": "no grace and no wait before a purge",
    "nodigest": "a merge forgets the digest",
}


class SyncViolation(Exception):
    """An invariant does not hold."""


class _NotAll(Tombstones):
    def _confirm(self, cluster: ClusterMap, partition: int, items: Any, now: int) -> Any:
        try:
            return (yield from super()._confirm(cluster, partition, items, now))
        except Unreachable:
            alone = one_home(cluster, self.me)
            return (yield from super()._confirm(alone, partition, items, now))

    def allowed(self, cluster: ClusterMap, partition: int) -> bool:
        return cluster.phase(METADATA) == 0 and cluster.replicas(METADATA, partition)[0] == self.me

    def _purge(self, cluster: ClusterMap, batch: Any) -> Any:
        try:
            return (yield from super()._purge(cluster, batch))
        except Unreachable:
            return (yield from super()._purge(one_home(cluster, self.me), batch))


class _Moving(Tombstones):
    def allowed(self, cluster: ClusterMap, partition: int) -> bool:
        return cluster.replicas(METADATA, partition)[0] == self.me

    def _check(self, *_args: Any) -> None:
        pass


class _NoGrace(Tombstones):
    grace = 0
    settle = 0


class _OldHint(HintStore):
    def handle(self, sender: int, epoch: int, items: Sequence[Any], now: int) -> Any:
        fresh = tuple((row, register, now) for row, register, _ in items)
        return super().handle(sender, epoch, fresh, now)


class _Former(AntiEntropy):
    def _check(self, *_args: Any) -> None:
        pass

    def shared(self, cluster: ClusterMap, peer: int) -> list[int]:
        return [p for p in range(4096) if peer in members(cluster, p)]

    def may_send(self, *_args: Any) -> bool:
        return True


class _NoDigest(PartitionDigests):
    count = 0

    def ops(self, changes: Sequence[Change]) -> list[Op]:
        _NoDigest.count += 1
        return super().ops(changes) if _NoDigest.count % 7 else []


def node_class(mutant: str) -> type[SyncNode]:
    """Return the node class of a mutant, or the real one for ""."""

    class Node(SyncNode):
        digests_class = _NoDigest if mutant == "nodigest" else PartitionDigests
        sync_class = _Former if mutant == "former" else AntiEntropy
        hints_class = _OldHint if mutant == "oldhint" else HintStore
        tombstones_class = {
            "notall": _NotAll,
            "moving": _Moving,
            "nograce": _NoGrace,
        }.get(mutant, Tombstones)

    return Node


@cache
def _partition() -> int:
    _, moving, _, after = transition()
    return partition_of_row(0, moved_row(moving, after))


class SyncTrace:
    """One run of a seed."""

    def __init__(self, seed: int, mutant: str = "") -> None:
        self.random = Random(seed)
        self.mutant = mutant
        self.maps = transition()
        self.stage = 0  # index of the map: 0 before the move, 1 and 2 its phases, 3 after it
        self.now = NOW
        self.down: set[int] = set()
        self.partition = _partition()
        self.keys = [row_in(self.partition, b"%d" % i) for i in range(4)]
        cls = node_class(mutant)
        self.nodes = {
            n: cls(n, lambda: self.maps[self.stage], alive=lambda x: x not in self.down)
            for n in (1, 2, 3, 4)
        }
        self.serial = 0
        self.live: dict[bytes, set[bytes]] = {k: set() for k in self.keys}  # acknowledged, not dead
        self.dead: dict[bytes, set[bytes]] = {k: set() for k in self.keys}  # superseded or deleted
        self.late: list[tuple[int, Call[Any, Any]]] = []  # due, message

    def replicas(self) -> list[int]:
        """Return the nodes that currently accept writes."""
        return list(members(self.maps[self.stage], self.partition))

    def drive(self, number: int, steps: Steps[Any]) -> Any:
        """Run a protocol; some of its messages are duplicated and arrive much later."""
        return drive(self.nodes, number, self._watched(steps), self.now, down=[*self.down])

    def _watched(self, steps: Steps[Any]) -> Steps[Any]:
        """Pass a protocol's effects through, and queue copies of some calls in `late`."""
        send = None
        error = None
        while True:
            try:
                effect = steps.throw(error) if error is not None else steps.send(send)
            except StopIteration as e:
                return e.value
            send = error = None
            if (
                isinstance(effect, Call)
                and effect.method in {sync_rpc.PUSH, hints_rpc.DELIVER}
                and self.random.random() < 0.6
            ):
                delay = self.random.choice((0.02, 3.5, 30, 60))
                self.late.append((self.now + int(delay * HOUR), effect))
            try:
                send = yield effect
            except DfsError as e:
                error = e

    def step(self) -> None:
        r = self.random
        event = r.choice(
            ("put", "put", "delete", "delete", "sleep", "down", "up", "exchange", "hints", "hints",
             "prepare", "purge", "day", "day", "map", "arrive")
        )  # fmt: skip
        up = [n for n in self.nodes if n not in self.down]
        number = r.choice(up) if up else 0  # 0: no node is up
        if event == "sleep":
            self.now += int(r.choice((0.01, 0.5, 2, 5, 26)) * HOUR)
        elif event == "day":
            self.day(number)
        elif event == "down" and len(self.down) < 1:
            self.down.add(r.choice((1, 2, 3, 4)))
        elif event == "up":
            self.down.clear()
        elif event in {"put", "delete"}:
            self.write(event)
        elif event == "map":
            self.change_replicas()
        elif event == "arrive":
            self.arrive(self.now)
        elif number:
            self.background(event, number)

    def day(self, number: int) -> None:
        """Let enough time pass for a whole purge, and run both its phases.

        A tombstone must be 24 hours old to be prepared, and is purged 4 hours after that.
        """
        for hours, event in ((26, "prepare"), (5, "purge")):
            self.now += hours * HOUR
            if number:
                self.background(event, number)

    def background(self, event: str, number: int) -> None:
        """Run a background worker once."""
        node = self.nodes[number]
        peer = self.random.choice([n for n in self.nodes if n != number])
        try:
            if event == "exchange":
                options: dict[str, Any] = {"forced": True, "partitions": (self.partition,)}
                if self._exchange_with(number, peer):
                    self.drive(number, node.sync.exchange(peer, self.now, **options))
            elif event == "hints":
                self.drive(number, node.hints.expire(self.now))
                for target in node.hints.waiting():
                    self.drive(number, node.hints.deliver(target, self.now))
            elif event in {"prepare", "purge"}:
                leader = self.maps[self.stage].replicas(METADATA, self.partition)[0]
                if leader not in self.down:
                    tombstones = self.nodes[leader].tombstones
                    if event == "prepare":
                        self.drive(leader, tombstones.prepare(self.partition, self.now))
                    else:
                        self.drive(leader, tombstones.purge(self.now))
        except DfsError:
            pass  # expected: a node is down or refuses

    def _exchange_with(self, number: int, peer: int) -> bool:
        replicas = self.replicas()
        return peer in replicas and (number in replicas or self.mutant == "former")

    def write(self, event: str) -> None:
        """Run a put or delete of a client that has first read from a quorum."""
        row = self.random.choice(self.keys)
        r = self.random
        replicas = [n for n in self.replicas() if n not in self.down]
        cluster = self.maps[self.stage]
        sets = cluster.write_sets(METADATA, self.partition)
        readers = [n for n in replicas if n in cluster.read_replicas(METADATA, self.partition)]
        if len(readers) < 2 or any(len([n for n in row if n in replicas]) < 2 for row in sets):
            return
        first = readers[0]
        # "m" asks a node to merge a register into its row.
        merges = [("m", row, x) for n in readers if (x := self.nodes[n].store.get(row))]
        self.nodes[first].write(merges, self.now)  # what a read at a quorum does
        seen = set(self.nodes[first].values(row))
        context = self.nodes[first].context(row)
        if event == "delete" and not seen:
            return
        self.serial += 1
        value = None if event == "delete" else b"%d" % self.serial
        data = self.nodes[first].put(row, value, self.now, context)
        self.dead[row] |= seen
        self.live[row] -= seen
        if value is not None:
            self.live[row].add(value)
        reached = {first}
        for n in [x for x in self.replicas() if x != first]:
            missed = n in self.down or (r.random() < 0.3 and self._enough(sets, reached, n))
            if not missed:
                self.nodes[n].write([("m", row, data)], self.now)
                reached.add(n)
            elif r.random() < 0.6:
                keeper = self.nodes[first]
                try:
                    keeper.store.apply(keeper.hints.add(row, data, n, self.now, self.now))
                except DfsError:
                    continue

    def _enough(self, sets: Sequence[Sequence[int]], reached: set[int], without: int) -> bool:
        """Whether every set gets its two copies though `without` misses the write."""
        later = [n for n in self.replicas() if n not in self.down and n > without]
        return all(len({n for n in (*reached, *later) if n in row}) >= 2 for row in sets)

    def change_replicas(self) -> None:
        """Advance the transition; phase 1 ends once all of A has pushed to B."""
        cluster = self.maps[self.stage]
        if self.stage == 3:
            return
        if self.stage == 1:
            if self.down:
                return
            for old in cluster.old_replicas(METADATA, self.partition):
                for new in cluster.replicas(METADATA, self.partition):
                    if new != old:
                        steps = self.nodes[old].sync.push_partition(self.partition, new, self.now)
                        self.drive(old, steps)
        elif self.random.random() < 0.7:
            return
        self.stage += 1

    def arrive(self, until: int) -> None:
        """Deliver the late messages that are due."""
        due = [x for x in self.late if x[0] <= until]
        self.late = [x for x in self.late if x[0] > until]
        for _, call in due:
            if call.node in self.down:
                continue
            steps = self.nodes[call.node].answer(
                call.method.name, call.epoch, call.request, self.now
            )
            try:
                drive(self.nodes, call.node, steps, self.now)
            except DfsError:
                continue

    def finish(self) -> None:
        """End the faults, repair, purge and check; raise `SyncViolation`."""
        self.down.clear()
        for hours in (0, 25, 6, 70):
            self.now += hours * HOUR
            self.arrive(self.now)
            for _ in range(2):
                for number in self.nodes:
                    for peer in self.nodes:
                        if number != peer and self._exchange_with(number, peer):
                            options: dict[str, Any] = {"forced": True}
                            node = self.nodes[number]
                            steps = node.sync.exchange(
                                peer, self.now, partitions=(self.partition,), **options
                            )
                            self.drive(number, steps)
            for event in ("hints", "prepare", "purge"):
                for number in self.nodes:
                    self.background(event, number)
        self.check()

    def check(self) -> None:
        """Compare the replicas with the acknowledged writes."""
        replicas = self.replicas()
        for row in self.keys:
            shown = [set(self.nodes[n].values(row)) for n in replicas]
            if any(x != shown[0] for x in shown):
                raise SyncViolation(f"replicas differ: {row!r} is {shown}")
            if back := shown[0] & self.dead[row]:
                raise SyncViolation(f"{row!r}: deleted values are back: {back}")
            if missing := self.live[row] - shown[0]:
                raise SyncViolation(f"{row!r}: acknowledged values are gone: {missing}")
        totals = [self.nodes[n].total(self.partition) for n in replicas]
        if len(set(totals)) > 1:
            raise SyncViolation("equal copies have different digests")


def play(seed: int, mutant: str = "", steps: int = 60) -> None:
    """Run one trace; raise `SyncViolation`."""
    scenario = SyncTrace(seed, mutant)
    for _ in range(steps):
        scenario.step()
    scenario.finish()


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    try:
        play(seed, mutant or "")
    except SyncViolation as e:
        return [str(e)]
    return []
