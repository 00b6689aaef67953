"""Several simulated clusters with geo-replication workers, and the long lines between them."""

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from functools import cache, partial
from itertools import count
from random import Random
from typing import Any

import trio

from dfs.client.chunks.client import ChunkClient
from dfs.client.connect import Cluster
from dfs.client.registry import Registry, open_registry
from dfs.client.volume import Volume
from dfs.cluster.map import METADATA, ClusterMap
from dfs.errors import DfsError
from dfs.geo.linking import LinkEnd, add_peer
from dfs.geo.replicator import ClusterAccess
from dfs.geo.worker import run_worker
from dfs.metadata.gc.cycle import GcCycle
from dfs.metadata.gc.refcounts import RefCounts
from dfs.testing.clusters.chunk_cluster import SimClock, cluster_map, inline
from dfs.testing.clusters.whole_cluster import WholeCluster
from dfs.testing.simulator.network import SimEndpoint, SimNetwork

VOLUME = "v"
DISTANCE = 0.05  # seconds that a message takes between sites
_REMOTE = "from "  # begins the names of other sites' endpoints


class _SiteNetwork(SimNetwork):
    """The network of one cluster, in which other sites are distant clients."""

    cut_off: frozenset[str] = frozenset()  # the sites that cannot reach it
    paused_until = 0.0  # The messages from and to the cluster's worker wait until this time.

    def _arrive(self, source: SimEndpoint, target: SimEndpoint, *message: Any) -> None:
        if "worker" in (source.name, target.name) and trio.current_time() < self.paused_until:
            self.timers.at(self.paused_until, super()._arrive, source, target, *message)
        else:
            super()._arrive(source, target, *message)

    def blocked(self, source: str, target: str) -> bool:
        remote = (name.split()[1] for name in (source, target) if name.startswith(_REMOTE))
        return not self.cut_off.isdisjoint(remote) or super().blocked(source, target)

    def _post(
        self, source: SimEndpoint, target: SimEndpoint, label: str, fn: Any, *args: Any
    ) -> None:
        post = partial(super()._post, source, target, label, fn, *args)
        if source.name.startswith(_REMOTE) or target.name.startswith(_REMOTE):
            self.timers.at(trio.current_time() + DISTANCE, post)
        else:
            post()


class _CycleWithoutUsers(GcCycle):
    async def _enforce_user_limits(self, *_: object) -> None:
        """Do nothing, because looking for users would take a fifth of the CPU time."""


@cache
def _map_of(name: str, machines: int) -> ClusterMap:
    copies = min(machines, 3)
    return cluster_map(machines, n=copies, w=copies // 2 + 1, cluster_id=name.encode().ljust(16))


def chunk_client(cluster: Cluster, params: Mapping[str, Any]) -> ChunkClient:
    return ChunkClient(
        cluster.rpc,
        cluster.get_map,
        cluster.clock,
        salt=params["salt"],
        random=cluster.random,
        offload=inline,
    )


async def _credential(cluster: Cluster, *_: object) -> bytes:
    return cluster.get_map().cluster_id.strip()


class SimulatedSite:
    """A cluster, its workers and its collector."""

    def __init__(
        self,
        name: str,
        world: WholeCluster,
        network: _SiteNetwork,
        sites: dict[str, SimulatedSite],
    ) -> None:
        self.name = name
        self.world = world
        self._network = network
        self._sites = sites
        self._counts = RefCounts(":memory:")
        self._workers: dict[str, trio.CancelScope] = {}
        self._clients = count()

    def start_worker(self, name: str = "worker") -> None:
        """Start a worker, in place of a running one with this name."""
        self.kill_worker(name)
        self._workers[name] = scope = trio.CancelScope()
        self.world.nursery.start_soon(self._work, name, scope)

    def kill_worker(self, name: str = "worker") -> None:
        if (scope := self._workers.pop(name, None)) is not None:
            self._network.endpoint(name)  # It cannot close its sessions.
            scope.cancel()

    @contextlib.asynccontextmanager
    async def connect_to_peer(self, name: str, credential: bytes) -> AsyncIterator[Cluster]:
        """Connect the process `name` of this site to the site that has issued the credential."""
        yield self._sites[credential.decode()].world.connect(f"{_REMOTE}{self.name} {name}")

    async def _work(self, name: str, scope: trio.CancelScope) -> None:
        access = ClusterAccess(partial(self.connect_to_peer, name), chunk_client)
        host = self.world.map.address(METADATA, 1)
        with scope:
            while not scope.cancel_called:
                pause = 0.1
                try:
                    await run_worker(self.world.connect(name), host, access)
                    self.world.machines[0].services[METADATA].geo._reports = {}  # as the host does
                except* DfsError:  # The node starts a failed process again.
                    pause = 2
                await trio.sleep(pause)

    def pause_worker(self, seconds: float) -> None:
        """Hold the worker's messages, so that it continues later with an outdated view."""
        self._network.paused_until = trio.current_time() + seconds

    def cut_off(self, *, cut: bool = True) -> None:
        """Take the lines to all other sites down, or bring them up."""
        for other in self._sites.values():
            for near, far in ((self, other), (other, self)):
                names = near._network.cut_off
                near._network.cut_off = names | {far.name} if cut else names - {far.name}

    def take_image(self) -> list[Callable[[], None]]:
        """Copy all disks, for `power_cut`."""
        return [disk.image() for machine in self.world.machines for disk in machine.disks.values()]

    async def power_cut(self, seconds: float, image: Iterable[Callable[[], None]] = ()) -> None:
        for name in [*self._workers]:
            self.kill_worker(name)
        for machine in self.world.machines:
            machine.crash()
        for restore in image:
            restore()
        await trio.sleep(seconds)
        for machine in self.world.machines:
            await machine.start()
        self.start_worker()

    async def collect(self) -> int:
        """Run a GC cycle that deletes all garbage at once; returns the number of objects."""
        cycle = _CycleWithoutUsers(self.world.connect("collector"), self._counts, urgent=True)
        return (await cycle.run()).deleted

    def connect(self) -> Cluster:
        return self.world.connect(f"client{next(self._clients)}")

    async def operate[T](
        self, command: Callable[..., Awaitable[T]], *args: Any, **options: Any
    ) -> T:
        """Call a function of a registry and a volume's name, as a command does."""
        async with open_registry(self.connect()) as volumes:
            return await command(volumes, VOLUME, *args, **options)

    async def add(self, other: SimulatedSite, role: str, *, overwrite: bool = False) -> None:
        """Make another cluster a site or mirror of the volume."""
        async with open_registry(self.connect()) as here, open_registry(other.connect()) as there:
            ends = LinkEnd(here, VOLUME, self.name), LinkEnd(there, VOLUME, other.name)
            await add_peer(*ends, role, _credential, overwrite=overwrite)
        for site in (self, other):
            if not site._workers:
                site.start_worker()

    @contextlib.asynccontextmanager
    async def mount(self, mode: str = "rw") -> AsyncIterator[Volume]:
        async with self.world.filesystem(cluster := self.connect(), VOLUME, mode=mode) as fs:
            yield Volume(fs, chunk_client(cluster, fs.session.params))

    async def files(self) -> dict[str, bytes]:
        """The contents of all regular files, by path."""
        async with self.mount("ro") as volume:
            paths = [path async for path, attr in volume.walk() if attr.is_file]
            return {path.lstrip("/"): await volume.read_bytes(path) for path in paths}


@contextlib.asynccontextmanager
async def make_sites(
    random: Random, machines: Mapping[str, int], **network_options: Any
) -> AsyncIterator[list[SimulatedSite]]:
    """Start clusters by name and size. The first has the volume, without history."""
    sites: dict[str, SimulatedSite] = {}
    async with contextlib.AsyncExitStack() as stack:
        networks = [
            await stack.enter_async_context(_SiteNetwork(random, SimClock(), **network_options))
            for _ in machines
        ]
        async with trio.open_nursery() as nursery:
            for (name, size), network in zip(machines.items(), networks, strict=True):
                world = WholeCluster(random, network, nursery, size, _map_of(name, size))
                await world.start()
                sites[name] = SimulatedSite(name, world, network, sites)
            await next(iter(sites.values())).operate(Registry.create, {"history": "none"})
            yield [*sites.values()]
            nursery.cancel_scope.cancel()
