"""Blobs go to stand-ins while their replicas are down, and are handed over afterwards.

Seven whole metadata nodes in four zones run on a network that loses messages. In each outage, two
or three replicas of a partition crash or are cut off, and a client writes new blobs and blobs that
the collector has condemned. The holders may then lose power. The replicas return empty-handed, and
before the handoff the holders become unreachable, discard what they can, or are removed.

H1: An acknowledged blob is on two nodes in different zones: on replicas, or with hints.
H2: A new client reads every blob that has a reachable copy, and never calls a blob lost.
H3: Writes succeed during the outage, and in the end each blob is on exactly its replicas.
"""

import contextlib
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from functools import cache
from random import Random
from typing import Any
from unittest import mock

import trio

from dfs.base.clock import SystemClock
from dfs.base.hashing import PARTITIONS, digest, partition_of
from dfs.cluster import stand_ins
from dfs.cluster.map import METADATA, ClusterMap, Row
from dfs.daemon.workers import Worker
from dfs.errors import DfsError, NoQuorum
from dfs.metadata.blob_hints import BlobHint, BlobHints
from dfs.metadata.maps import membership
from dfs.metadata.node import MetadataNode
from dfs.metadata.sync.discard import Discard
from dfs.metadata.sync.handoff import BlobHandoff
from dfs.rpc import blobs as blob_client
from dfs.rpc.mapkeeper import MapKeeper
from dfs.testing.clusters.changing_cluster import CLUSTER_ID, MapCluster, first_map
from dfs.testing.leader.journal_model import Violation
from dfs.testing.simulator.network import SimNetwork
from dfs.testing.simulator.seeded import run_judged

NAME = "handoff"
NODES = 7
TIMEOUT = 120.0  # virtual seconds for anything that must succeed
MUTANTS = {
    "strict": "only replicas store blobs, as in release 0.3",
    "one_holder": "one holder is a quorum",
    "one_zone": "the holders may share a zone",
    "forgetful": "a restart forgets the hints",
    "replicas_only": "readers ask no stand-ins",
    "hasty_loss": "a blob counts as lost although its holders have not answered",
    "no_delivery": "hints are removed without a write to the replicas",
    "early_discard": "a stand-in discards a hinted blob of which the replicas have old copies",
    "no_veto": "a holder is removed before the handoff",
}


async def _only_release(worker: BlobHandoff, hints: list[BlobHint]) -> int:
    await worker._sync.blobs.release(hints)
    return len(hints)


async def _discard_despite_hints(worker: Discard, cluster: ClusterMap, partition: int) -> int:
    local = worker.sync.blobs
    names = [hint.name for hint in local.hints.of([partition])]
    held = await worker._ensure(cluster, partition, names)
    await local._write([(name, None) for name, has in zip(names, held, strict=True) if has])
    return await _DISCARD(worker, cluster, partition)


_DISCARD = Discard._blobs
_PATCHES: dict[str, tuple[Any, str, Callable[..., Any]]] = {
    "strict": (stand_ins, "candidates", lambda *_: ()),
    "one_holder": (stand_ins, "holders_suffice", lambda _m, _p, nodes: bool(nodes)),
    "one_zone": (stand_ins, "_spread", lambda _m, nodes: (len(nodes),)),
    "forgetful": (BlobHints, "load", lambda _: None),
    "replicas_only": (blob_client._Get, "nodes", lambda get, x: dict.fromkeys(get.replicas(x))),
    "hasty_loss": (stand_ins, "may_hide", lambda *_: False),
    "no_delivery": (BlobHandoff, "_hand_over", _only_release),
    "early_discard": (Discard, "_blobs", _discard_despite_hints),
    "no_veto": (membership, "handoff_veto", lambda *_: ()),
}


@cache
def _zoned_map() -> ClusterMap:
    nodes = [replace(node, zone=f"z{node.number % 4}") for node in first_map(NODES).nodes]
    return ClusterMap.create(CLUSTER_ID, nodes)


class HandoffRun:
    """One schedule."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.acknowledged: list[bytes] = []
        self.cycle = 0

    async def main(self) -> None:
        """Run the outages; raise `Violation`."""
        random = self.random
        drop = random.choice([0.0, 0.01])
        self.network = SimNetwork(
            Random(random.random()), SystemClock(), drop=drop, duplicate=0.01, reorder=0.02
        )
        async with self.network as network, trio.open_nursery() as nursery:
            self.cluster = MapCluster(
                random.getrandbits(30), network, nursery, nodes=NODES, initial=_zoned_map()
            )
            await self.cluster.start()
            await self.restore()
            first = random.choice([self.hide_holders, self.discard, self.remove_holder])
            await self.outage(first)
            if len(self.cluster.machines) == NODES:  # Three of six would be no minority.
                await self.outage(self.hide_holders if first == self.discard else self.discard)
            await self.until(self.tidy, "blobs are not on exactly their replicas", pause=5)
            nursery.cancel_scope.cancel()

    async def outage(self, trouble: Callable[[list[bytes]], Any]) -> None:
        """Write while replicas are down, and cause `trouble` before the handoff."""
        random = self.random
        machines = self.cluster.machines
        row = self.cluster.newest.replicas(METADATA, random.randrange(PARTITIONS))
        down = random.sample(row, random.choice([2, 3, 3]))
        garbage = self.make_blobs(down, 3)
        await self.client().put_many(garbage, timeout=TIMEOUT, sloppy=False)
        await trio.sleep(0.5)
        self.cycle += 2
        for node in self.nodes().values():
            await node.rounds.hear(self.cycle)
        writer = self.client()
        for number in down:
            # After a restart, a replica would treat its old copies as recently written.
            if random.random() < 0.7 and trouble != self.discard:
                machines[number].crash()
            else:
                self.network.isolate(machines[number].name)
        names: list[bytes] = []
        for blob in (*garbage, *self.make_blobs(down, 5), *self.make_blobs(down[:2], 5)):
            try:
                names += await writer.put_many([blob], timeout=30)
            except DfsError as e:
                raise Violation(f"H3: a write fails with nodes {down} down: {e}") from e
            self.check_durable(names[-1:], "when it is acknowledged")
        self.acknowledged += names
        if random.random() < 0.5:
            others = [machine for number, machine in machines.items() if number not in down]
            for machine in others:
                machine.crash()
            for machine in others:
                await machine.start()
            self.check_durable(names, "after a power cut")
        await self.read(names)
        self.steer("handoff", Worker.pause)
        if trouble != self.remove_holder:
            await trio.sleep(10)  # A handoff in progress times out, so that all hints remain.
        await self.restore()
        await trouble(names)
        if random.random() < 0.5 or trouble == self.discard:
            await self.collect(garbage)
        self.steer("handoff", Worker.resume)
        await self.read(names)
        await self.until(
            lambda: not any(node.blobs.hints for node in self.nodes().values()), "hints remain"
        )
        self.check_durable(self.acknowledged, "after the handoff")
        await self.collect(garbage)

    # ------------------------------------------------------------------------------------ troubles

    async def hide_holders(self, names: list[bytes]) -> None:
        """Cut a reader off from all copies of a blob."""
        name = min(names, key=lambda x: len(set(self.copies(x)) & set(self.replicas(x))))
        for number in self.copies(name):
            self.network.block("client", f"node{number}")
        await self.read([name], reachable=False)
        self.network.heal()

    async def discard(self, _names: list[bytes]) -> None:
        """Let all nodes discard the blobs of other partitions."""
        self.steer("discard", Worker.wake)
        await trio.sleep(10)

    async def remove_holder(self, names: list[bytes]) -> None:
        """Remove all holders of a blob but one, and erase them as soon as the map allows it."""
        cluster = self.cluster
        leaving = self.holders(self.random.choice(names))[1:]
        new = cluster.newest.begin(cluster.newest.nodes, leaving=leaving, bend=False)
        await cluster.propose(self.network.endpoint("operator"), new)
        resume_at = trio.current_time() + self.random.uniform(0, 20)

        def removed() -> bool:
            if trio.current_time() > resume_at:
                self.steer("handoff", Worker.resume)
            return cluster.newest.epoch >= new.epoch and cluster.newest.transition is None

        await self.until(removed, "a removal does not end")
        for number in leaving:
            cluster.machines.pop(number).crash()
        self.check_durable(self.acknowledged, "after a removal")

    async def collect(self, garbage: Sequence[bytes]) -> None:
        """Deliver the deletions that the collector decided before the blobs were written again."""
        for node in self.nodes().values():
            await node.blobs.collect([digest(blob) for blob in garbage], self.cycle - 1)
        self.check_durable(self.acknowledged, "after a GC cycle")

    async def restore(self) -> None:
        """End the outage, and wait until all nodes serve."""
        self.network.heal()
        for machine in self.cluster.machines.values():
            if not machine.up:
                await machine.start()
        await self.until(
            lambda: not any(x.health.starting for x in self.nodes().values()), "a node is starting"
        )

    # -------------------------------------------------------------------------------------- checks

    def check_durable(self, names: Sequence[bytes], when: str) -> None:
        """Check H1 on the running nodes."""
        for name in names:
            replicas = [x for x in self.copies(name) if x in self.replicas(name)]
            holders = self.holders(name)
            if len(replicas) < 2 and len({self.cluster.newest.node(x).zone for x in holders}) < 2:
                raise Violation(f"H1: {when}, a blob has replicas {replicas}, holders {holders}")

    async def read(self, names: Sequence[bytes], *, reachable: bool = True) -> None:
        """Check H2."""
        try:
            await self.client().get_many(names, timeout=30 if reachable else 6)
        except DfsError as e:
            if reachable or not isinstance(e, NoQuorum):
                kind = "a reachable" if reachable else "an unreachable"
                raise Violation(f"H2: reading {kind} blob raises {e!r}") from e

    def tidy(self) -> bool:
        """Whether each blob is on exactly its replicas; if not, hurry the periodic workers."""
        if all(self.copies(name) == sorted(self.replicas(name)) for name in self.acknowledged):
            return True
        self.steer("discard", Worker.wake)
        self.steer("anti-entropy", Worker.wake)
        return False

    async def until(self, done: Callable[[], bool], problem: str, pause: float = 0.2) -> None:
        """Wait for a condition of H3."""
        deadline = trio.current_time() + TIMEOUT
        while not done():
            if trio.current_time() > deadline:
                raise Violation(f"H3: after {TIMEOUT:g} s, {problem}")
            await trio.sleep(pause)

    # ------------------------------------------------------------------------------------- look-ups

    def nodes(self) -> dict[int, MetadataNode]:
        return {n: m.node for n, m in self.cluster.machines.items() if m.node is not None}

    def replicas(self, name: bytes) -> Row:
        return self.cluster.newest.replicas(METADATA, partition_of(name))

    def copies(self, name: bytes) -> list[int]:
        return [n for n, node in self.nodes().items() if node.blobs.get(name) is not None]

    def holders(self, name: bytes) -> list[int]:
        nodes = self.nodes()
        where = [partition_of(name)]
        return [n for n in self.copies(name) if name in dict(nodes[n].blobs.hints.of(where))]

    def steer(self, name: str, action: Callable[[Worker], None]) -> None:
        for node in self.nodes().values():
            action(next(x for x in node.workers if isinstance(x, Worker) and x.name == name))

    def client(self) -> blob_client.BlobClient:
        """A new client, which knows only the first map. It replaces the previous one."""
        rpc = self.network.endpoint("client")
        clock = self.cluster.clock
        keeper = MapKeeper(_zoned_map(), rpc=rpc, clock=clock, random=self.random)
        return blob_client.BlobClient(rpc, keeper, clock)

    def make_blobs(self, among: Collection[int], count: int) -> list[bytes]:
        """New blobs whose replicas include these nodes."""
        found: list[bytes] = []
        while len(found) < count:
            blob = self.random.randbytes(40)
            if set(among) <= set(self.replicas(digest(blob))):
                found.append(blob)
        return found


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    with mock.patch.object(*_PATCHES[mutant]) if mutant else contextlib.nullcontext():
        return run_judged(HandoffRun(seed).main, seed=seed, name=NAME, wanted=(Violation,))
