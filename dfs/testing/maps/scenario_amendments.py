"""A membership change stalls under load, and is then amended or cancelled.

Three machines have the data, and three are spares. A change moves data to the spares, but the
background transfers are held back, so only new writes and the journals arrive there. The seed
selects one of the `STORIES`, and a daemon that loses power after the amendment.

Every machine without a weight is destroyed as soon as the change ends. All acknowledged commits,
blobs, KV entries and chunks must be readable after each amendment and at the end. The chunks have
three replicas, one replica, or erasure coding.
"""

import contextlib
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import replace
from functools import cache, partial
from random import Random
from typing import Any
from unittest import mock

import trio

from dfs.base.clock import SystemClock
from dfs.base.ids import CLUSTER_SPACE, Scheme
from dfs.chunkserver.replication.catchup import CatchUp
from dfs.chunkserver.replication.completeness import ReplicaCompleteness
from dfs.chunkserver.replication.handover import HandOver
from dfs.cluster import map as cluster_map
from dfs.cluster.changes import joint_quorum
from dfs.cluster.changes.amendments import MetadataMove, move_metadata
from dfs.cluster.changes.cancellation import cancelled
from dfs.cluster.changes.edits import Edit, Remove, SetWeight, Undrain, apply_edits, declare_lost
from dfs.cluster.changes.joint_quorum import TransitionRules
from dfs.cluster.map import CHUNK, ROLES, ClusterMap
from dfs.cluster.node import Table
from dfs.cluster.settings import KEY, ClusterSettings
from dfs.errors import DfsError
from dfs.metadata.maps.journalmoves import JournalMoves
from dfs.metadata.maps.rebalance import Rebalance
from dfs.testing.clusters.changing_cluster import CLUSTER_ID
from dfs.testing.leader.journal_model import Violation
from dfs.testing.maps.scenario_growth import DataClient, GrowthRun, whole_machine
from dfs.testing.simulator.network import SimNetwork
from dfs.testing.simulator.seeded import run_judged

NAME = "amendments"
SCHEME = Scheme(2, 1)
STORIES = ("cancel", "redirect", "dead_spares", "two_dead_disks", "mark_out", "change_of_mind")
END_TIMEOUT = 45.0  # seconds for a change to end once nothing holds it back
SPARES = (4, 5, 6)


def _from_the_target(m: ClusterMap, target: Table) -> MetadataMove:
    return move_metadata(
        m if target == m.tables[0] else replace(m, transition=None, stripes=()), target
    )


MUTANTS = {
    "no_hand_over": "a server leaves with the chunks that an abandoned placement gave it",
    "journals_left": "journals that have moved to abandoned replicas are not waited for",
    "unfilled_source": "an amendment reads the metadata from replicas that were never filled",
    "dead_source": "a new replica waits for a quorum of old replicas that no longer exists",
}
_RULES: dict[str, tuple[object, str, Any]] = {
    "no_hand_over": (TransitionRules, "handed_over", lambda *_: True),
    "journals_left": (joint_quorum, "_journals", lambda *_: ([], [])),
    "unfilled_source": (cluster_map, "move_metadata", _from_the_target),
    "dead_source": (ReplicaCompleteness, "can_supply_later", lambda *_: False),
}


@cache
def _first_map() -> ClusterMap:
    spares = [replace(whole_machine(x), metadata_weight=0.0, chunk_weight=0.0) for x in SPARES]
    nodes = [*map(whole_machine, (1, 2, 3)), *spares]
    return ClusterMap.create(CLUSTER_ID, nodes, voters=(1, 2, 3))


class AmendmentRun(GrowthRun):
    """One schedule."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.nodes = 6
        self.story = STORIES[seed % len(STORIES)]
        self.writers: list[DataClient] = []
        self.held: set[type] = set()  # the kinds of background work that stand still

    def first_map(self) -> ClusterMap:
        return _first_map()

    def check_phase(self, new: ClusterMap) -> None:
        if not new.marks.epoch:  # a cancellation enters phase 2 without moving the reads
            super().check_phase(new)

    @contextlib.contextmanager
    def holding(self) -> Iterator[None]:
        """Make the background work wait while its class is in `held`."""

        def gated(kind: type, work: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
            async def wait_and_work(*args: Any) -> Any:
                while kind in self.held:  # noqa: ASYNC110 - the clock is virtual
                    await trio.sleep(0.5)
                return await work(*args)

            return wait_and_work

        steps = {
            CatchUp: "run_once",
            HandOver: "run_once",
            Rebalance: "_push_to",
            JournalMoves: "_move",
        }
        with contextlib.ExitStack() as stack:
            for kind, name in steps.items():
                stack.enter_context(mock.patch.object(kind, name, gated(kind, getattr(kind, name))))
            yield

    async def main(self) -> None:
        """Play the story; raise `Violation`."""
        self.network = network = SimNetwork(
            Random(self.random.random()), SystemClock(), duplicate=0.01, reorder=0.02
        )
        async with network, trio.open_nursery() as nursery:
            await self.found(nursery)
            await self.propose(lambda m: m.with_scheme(SCHEME))
            fragile = {"two_dead_disks": (), "mark_out": (SCHEME.redundancy(),)}
            classes = (0, *fragile.get(self.story, (1, SCHEME.redundancy())))
            self.writers = [DataClient(self, n, copies) for n, copies in enumerate(classes)]
            self.clients = [*self.writers]
            async with trio.open_nursery() as load:
                for client in self.writers:
                    load.start_soon(client.run)
                    load.start_soon(client.write_data)
                await self.progress(self.writers)
                self.stable_map, self.held = self.cluster.newest, {CatchUp, HandOver, Rebalance}
                await getattr(self, self.story)()
                await self.finish()
                await self.check_data()
                await self.progress(self.writers)
                for client in self.writers:
                    client.stop = True
            for client in self.writers:
                self.check_journal(client.volume)
            nursery.cancel_scope.cancel()

    async def cancel(self) -> None:
        await self.edit(*_each(Undrain, *SPARES), Remove("node1"))
        if self.story == "cancel":
            self.held.add(JournalMoves)
        await self.propose(partial(cancelled, stable=self.stable_map))

    async def redirect(self) -> None:
        await self.edit(Undrain("node4", 9.0), Undrain("node5", 9.0))
        await self.edit(*_each(Remove, 1, 4, 5), Undrain("node6"))
        # While an interim server is down, no catch-up pass can find its chunks by chance.
        self.servers[4].crash()
        self.held.clear()
        with trio.move_on_after(15):
            await self.until(lambda: self.cluster.newest.transition is None, "the end")
        if self.cluster.newest.transition is None:
            del self.servers[4]
        else:
            await self.servers[4].start()

    async def dead_spares(self) -> None:
        for number in (4, 5):
            self.destroy(number)
        await self.propose(lambda m: apply_edits(m, _each(Undrain, 4, 5)))
        await trio.sleep(self.random.uniform(0, 5))
        await self.propose(partial(cancelled, stable=self.stable_map))

    async def two_dead_disks(self) -> None:
        await self.edit(*(SetWeight(f"node{x}", CHUNK, 1.0) for x in SPARES))
        self.held.clear()
        await self.until(lambda: self.cluster.newest.transition is None, "the new disks")
        for number in (4, 5):
            self.servers.pop(number).crash()
        await self.edit(declare_lost(whole_machine(4), [CHUNK]), Remove("node4"))

    async def mark_out(self) -> None:
        await self.writers[0].kv("kv.put", CLUSTER_SPACE, KEY, ClusterSettings(5.0).encode(), None)
        await self.edit(*_each(Undrain, 4, 5))
        self.destroy(victim := self.random.choice((3, 4)))
        await self.until(
            lambda: all(victim in self.cluster.newest.out(role) for role in ROLES), "marking out"
        )

    async def change_of_mind(self) -> None:
        await self.cancel()
        await self.edit(Undrain(f"node{self.random.choice(SPARES)}"), Remove("node2"))
        await self.edit(Undrain("node2"), Remove("node3"))

    async def propose(self, change: Callable[[ClusterMap], ClusterMap]) -> None:
        while True:
            new = change(self.cluster.newest)
            await self.cluster.propose(self.operator, new)
            if self.cluster.maps.get(new.epoch) == new:
                return

    async def edit(self, *edits: Edit) -> None:
        """Apply the edits, write under the new placement, and read everything."""
        await self.propose(lambda m: apply_edits(m, edits))
        await self.progress(self.writers)
        for client in self.writers * 4:
            await client.write_chunk()
        await self.check_data()

    async def check_data(self) -> None:
        for client in self.writers:
            await client.check_data()

    async def finish(self) -> None:
        """Let the change end, and destroy the machines that it has emptied."""
        if len(self.servers) == self.nodes and self.cluster.newest.transition is not None:
            hosts: Any = self.random.choice([self.servers, self.cluster.machines])
            host = hosts[self.random.choice(sorted(hosts))]
            host.crash()
            await trio.sleep(self.random.uniform(0, 2))
            await host.start()
        self.held -= {CatchUp, Rebalance}
        ended = partial(self.until, lambda: self.cluster.newest.transition is None, "the end")
        with trio.move_on_after(8):  # a change that ends now must not depend on the other work
            await ended()
        if self.cluster.newest.transition is not None:
            self.held.clear()
            with trio.move_on_after(END_TIMEOUT):
                await ended()
        if self.cluster.newest.transition is not None:
            raise Violation(f"the change does not end: {self.why()}")
        used = {x.number for x in self.cluster.newest.nodes if any(map(x.weight, ROLES))}
        for number in sorted(self.cluster.machines.keys() - used):
            self.destroy(number)
        for client in self.writers:
            self.check_journal(client.volume)
        self.held.clear()

    def destroy(self, number: int) -> None:
        for host in (self.cluster.machines.pop(number), self.servers.pop(number, None)):
            if host is not None:
                host.crash()


def _each(edit: Callable[[str], Edit], *numbers: int) -> list[Edit]:
    return [edit(f"node{number}") for number in numbers]


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    made = AmendmentRun(seed)
    with made.holding(), mock.patch.object(*_RULES[mutant]) if mutant else contextlib.nullcontext():
        return run_judged(made.main, seed=seed, name=NAME, wanted=(Violation, DfsError))
