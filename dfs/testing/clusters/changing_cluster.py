"""Simulated metadata nodes whose cluster map changes while they run.

The default map's chunkservers have separate numbers, never change and never start, so a transition
has no chunks to move.
"""

from functools import cache
from random import Random
from typing import TYPE_CHECKING, Any, cast

import trio

from dfs.base.clock import Clock, SystemClock
from dfs.cluster.map import ClusterMap, ClusterNode
from dfs.errors import DfsError, StaleEpoch
from dfs.metadata.gc.report import GcReport
from dfs.metadata.journal.host import JournalHandle, JournalHost
from dfs.metadata.journal.records import RecoveredState
from dfs.metadata.leader.checkpoints.checkpoint import inline_builder
from dfs.metadata.node import MetadataNode
from dfs.rpc.blobs import BlobClient
from dfs.rpc.mapkeeper import MapKeeper
from dfs.testing.leader.journal_model import Violation
from dfs.testing.simulator.host import SimHost
from dfs.testing.simulator.network import SimEndpoint, SimNetwork
from dfs.volume import entries
from dfs.wire.reports.gc_status import GcCycleResult

if TYPE_CHECKING:
    from collections.abc import Callable

CLUSTER_ID = b"maps that change"
SALT = b"salt of volumes."
RING = 256 << 10  # bytes; small, so that the intent rings wrap


def member(number: int) -> ClusterNode:
    return ClusterNode(
        number=number,
        node_id=number.to_bytes(16, "big"),
        name=f"node{number}",
        zone=f"z{number}",
        rack="r",
        host=f"node{number}",
        metadata_addr=f"tcp://node{number}:1",
        chunk_addr="",
    )


def _chunks(number: int) -> ClusterNode:
    address = f"tcp://chunks{number}:1"
    return ClusterNode(number, b"chunks" + bytes([number]) * 10, f"chunks{number}", "z", "r",
                f"chunks{number}", "", address)  # fmt: skip


@cache
def first_map(count: int) -> ClusterMap:
    nodes = [member(n) for n in range(1, count + 1)]
    return ClusterMap.create(CLUSTER_ID, [*nodes, *(_chunks(n) for n in (101, 102, 103))])


async def _collects_nothing(_urgent: bool, _dry: bool) -> GcCycleResult:
    """Collect nothing: no chunkservers run here. `scenario_collect` tests the collector."""
    return GcReport().as_dict()


class _Watched(JournalHandle):
    """Reports each entry at the moment when this node learns that it is chosen."""

    def __init__(self, host: JournalHost, volume: bytes, state: RecoveredState) -> None:
        super().__init__(host, volume, state)
        watch = cast("_WatchedHost", host).watch
        self.subscribe(lambda seq, payload: watch(volume, seq, payload))


class _WatchedHost(JournalHost):
    journal_class: type[JournalHandle] = _Watched

    def watch(self, volume: bytes, seq: int, payload: bytes) -> None:
        raise NotImplementedError


class MapClusterHost(SimHost):
    """One metadata node of a `MapCluster`, with its stored map."""

    node_class: type[MetadataNode] = MetadataNode
    keeper_class: type[MapKeeper] = MapKeeper

    def __init__(self, cluster: MapCluster, number: int, initial: ClusterMap) -> None:
        """The disk is formatted with the map `initial`."""
        super().__init__(cluster, number)
        self.cluster = cluster
        self.disk.write_atomic("map", initial.encode())
        self.keeper: MapKeeper | None = None
        self.error: BaseException | None = None

    async def start(self) -> None:
        """Start from the disk's contents; return when the node listens or has refused to."""
        cluster = self.cluster
        file = self.disk.open("map")
        initial = ClusterMap.decode(file.pread(file.size(), 0))
        file.close()
        env, endpoint = self.make_env()
        self.keeper = keeper = self.keeper_class(
            initial,
            save=lambda data: self.disk.write_atomic("map", data),
            rpc=endpoint,
            clock=cluster.clock,
            random=env.random,
            own=self.address,
        )
        keeper.subscribe(lambda _old, new: cluster.observe_map(new, self.number))
        cluster.observe_map(initial, self.number)
        folder = inline_builder(BlobClient(endpoint, keeper, cluster.clock))
        self.node = node = self.node_class(
            env, self.number, keeper, builder=folder, collect=_collects_nothing, ring=RING
        )
        observe = staticmethod(cluster.observe_entry)
        node.journals_class = type("_Host", (_WatchedHost,), {"watch": observe})
        await cluster.nursery.start(self._run, node, keeper, self._scope)

    async def _run(
        self,
        node: MetadataNode,
        keeper: MapKeeper,
        scope: trio.CancelScope,
        *,
        task_status: trio.TaskStatus[Any] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        started = False

        def serving(_address: str) -> None:
            nonlocal started
            started = True
            task_status.started()

        class _Status:
            started = staticmethod(serving)

        self.error = None
        with scope:
            try:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(keeper.poll)
                    await node.run(self.address, task_status=_Status())  # type: ignore[arg-type]  # all it needs of one
            except* DfsError as group:
                self.error = group
        if not scope.cancelled_caught:
            self.node = None
            if self.endpoint is not None:
                self.endpoint.close()
        if not started:
            task_status.started()


class MapCluster:
    """The hosts by number, with the observed chain of maps and the chain of each journal."""

    machine_class: type[MapClusterHost] = MapClusterHost

    def __init__(
        self,
        seed: int,
        network: SimNetwork,
        nursery: trio.Nursery,
        *,
        nodes: int = 3,
        initial: ClusterMap | None = None,
    ) -> None:
        self.random = Random(seed)
        self.network = network
        self.nursery = nursery
        self.clock: Clock = SystemClock()
        self.maps: dict[int, ClusterMap] = {}
        self.on_map: Callable[[ClusterMap], None] = lambda _new: None  # called for each new map
        self.entries: dict[bytes, dict[int, bytes]] = {}
        initial = initial or first_map(nodes)
        self.machines = {n: self.machine_class(self, n, initial) for n in range(1, nodes + 1)}

    async def start(self) -> None:
        for machine in self.machines.values():
            await machine.start()

    async def add_machine(self, number: int) -> MapClusterHost:
        """Format and start a machine, which must be a member of the newest map."""
        machine = self.machines[number] = self.machine_class(self, number, self.newest)
        await machine.start()
        return machine

    @property
    def newest(self) -> ClusterMap:
        """The newest map that any machine has had."""
        return self.maps[max(self.maps)]

    def observe_map(self, new: ClusterMap, number: int) -> None:
        """Record a machine's map; raise `Violation` if its epoch has another map."""
        if new.epoch not in self.maps:
            self.on_map(new)
        known = self.maps.setdefault(new.epoch, new)
        if known != new:
            raise Violation(f"node {number} has another map of epoch {new.epoch}")

    def observe_entry(self, volume: bytes, seq: int, payload: bytes) -> None:
        """Record a chosen entry; raise `Violation` if its position has another entry."""
        if self.entries.setdefault(volume, {}).setdefault(seq, payload) != payload:
            raise Violation(f"two entries {seq} of volume {volume!r} were chosen")

    def live(self) -> list[MapClusterHost]:
        return [m for m in self.machines.values() if m.up]

    async def create(self, volume: bytes, client: SimEndpoint) -> None:
        """Create a volume on all its replicas."""
        current = self.newest
        params = {"salt": SALT, "name": "test"}
        entry = entries.encode(entries.GENESIS, 1, params, 1, current.volume_replicas(volume))
        for replica in current.volume_replicas(volume):
            address = current.address("metadata", replica)
            await client.call(
                address, "jrnl.genesis", (volume, entry), timeout=60, epoch=current.epoch
            )

    async def propose(self, client: SimEndpoint, new: ClusterMap, *, within: float = 60.0) -> bool:
        """Propose a map; return False if a competing map was chosen first."""
        deadline = self.clock.monotonic() + within
        while True:
            machines = self.live()
            machine = machines[self.random.randrange(len(machines))]
            try:
                await client.call(
                    machine.address,
                    "map.propose",
                    (new.epoch - 1, new.encode(), "test"),
                    timeout=5,
                )
            except StaleEpoch as e:
                newest = ClusterMap.decode(e.details[0])
                return newest.epoch > new.epoch or newest == new
            except DfsError:
                if self.clock.monotonic() > deadline:
                    raise
                await trio.sleep(0.2)
            else:
                return True
