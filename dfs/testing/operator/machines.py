"""Simulated machines with several disks, whose daemons run as they do under systemd.

Unlike in `dfs.testing.clusters.whole_cluster`, the map changes, and the daemons gossip, probe their
disks, mark each other out and collect garbage. The data is on simulated disks. Only the links and
the marker files that `dfs node disk` examines are real files, in a temporary directory.
"""

import contextlib
import logging
import secrets
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import cache
from pathlib import Path
from random import Random
from typing import Any, Literal, NamedTuple
from unittest import mock

import trio

from dfs.admin.local import ClusterDir, format_node
from dfs.admin.storage import disks
from dfs.admin.storage.disk_hosts import DiskHost
from dfs.admin.storage.disk_paths import CHUNKS
from dfs.base.ids import SYSTEM_VOLUME, Scheme
from dfs.chunkserver.replication.transfers import RepairRate
from dfs.chunkserver.service import ChunkNode
from dfs.chunkserver.store.segments import ChunkStoreOptions
from dfs.client.connect import Cluster
from dfs.client.membership import Membership
from dfs.cluster.disks import disk_name
from dfs.cluster.map import CHUNK, METADATA, ClusterMap, ClusterNode
from dfs.daemon import trends
from dfs.daemon.datadir import MARKER
from dfs.daemon.disk_probe import DiskProbe
from dfs.daemon.lifecycle import check_not_removed
from dfs.env import Env
from dfs.errors import ConfigError, DfsError, StoreFailed, leaves
from dfs.metadata import collector
from dfs.metadata.gc.job import run_cycle
from dfs.metadata.gc.refcounts import RefCounts
from dfs.metadata.leader.checkpoints.checkpoint import inline_builder
from dfs.metadata.node import MetadataNode
from dfs.rpc.blobs import BlobClient
from dfs.rpc.mapkeeper import MapKeeper
from dfs.testing.clusters.chunk_cluster import SimClock
from dfs.testing.simulator.disk import Kind, SimDisk
from dfs.testing.simulator.network import SimNetwork
from dfs.testing.simulator.processes import SimProcesses
from dfs.testing.simulator.wrapping import wrapped
from dfs.volume import entries
from dfs.wire.reports.gc_status import GcCycleResult

log = logging.getLogger(__name__)

CAPACITY = 64 << 30  # bytes of a new disk
SCALE = 64  # bytes of space that a stored byte takes, so that a few chunks can fill a disk
RING = 256 << 10  # bytes of an intent log
START_TIMEOUT = 3.0  # seconds
RESTART_DELAY = 5.0  # seconds until a daemon that has exited on an error starts again
STORE = ChunkStoreOptions(segment_size=1 << 19, reserve=0, least_dead=1 << 16)


class MachineLayout(NamedTuple):
    """The shape of a cluster. Each machine has a metadata node and `disks` chunkservers."""

    machines: int
    disks: int
    scheme: Scheme


def make_member(number: int, host: str, position: int) -> ClusterNode:
    """Return a machine's metadata node (position 0) or one of its disks."""
    name = disk_name(host, position) if position else host
    address = f"tcp://{host}:{number}"
    addresses = ("", address) if position else (address, "")
    return ClusterNode(number, number.to_bytes(16), name, host, "", host, *addresses)


@cache
def _first_map(layout: MachineLayout) -> ClusterMap:
    places = [(f"node{m + 1}", p) for p in range(layout.disks + 1) for m in range(layout.machines)]
    members = [make_member(number, *place) for number, place in enumerate(places, 1)]
    first = ClusterMap.create(b"operator cluster", members)
    return replace(first, stripes=first.with_scheme(layout.scheme).stripes)


@contextlib.contextmanager
def saving_cpu_time() -> Iterator[None]:
    """Share decoded maps between the daemons, and collect less often on full disks."""
    decode = cache(ClusterMap.decode)
    with (
        wrapped([(ClusterMap, "decode", lambda _, data: decode(bytes(data)))]),
        mock.patch.object(collector, "NEED", tuple(max(x, 15.0) for x in collector.NEED)),
    ):
        yield


class FailingDisk(SimDisk):
    """A disk that can fail for good."""

    fault: Literal["", "dead", "hung", "unreadable"] = ""
    foreign = 0  # bytes of other programs

    def maybe_fail(self, kind: Kind, name: str) -> None:
        if self.fault == "dead" or (self.fault, kind) == ("unreadable", "read"):
            raise StoreFailed(f"{kind} {self.path(name)}: Input/output error")

    def usage(self) -> tuple[int, int]:
        used = sum(inode.used() for inode in self._names.values())
        return self.capacity, max(0, self.capacity - self.foreign - SCALE * used)

    def take(self, growth: int, name: str) -> None:
        """Never refuse, because a real daemon has a reserve for the writes that it admits."""

    async def run[*Ts, T](self, fn: Callable[[*Ts], T], *args: *Ts) -> T:
        if self.fault == "hung":
            await trio.sleep_forever()
        return await super().run(fn, *args)


class HostClock(SimClock):
    """The clock of one machine, whose wall clock may be wrong."""

    def __init__(self, skews: dict[str, int], host: str) -> None:
        self._skews = skews
        self._host = host

    def time_ns(self) -> int:
        return super().time_ns() + self._skews.get(self._host, 0)


class SimDaemon:
    """The process of one member, and its disk."""

    def __init__(self, room: MachineRoom, member: ClusterNode) -> None:
        self.member = member
        self.role = METADATA if member.metadata_addr else CHUNK
        self.service: Any = None  # of the last process that has served from this disk
        self._room = room
        self._scope: trio.CancelScope | None = None
        self._serving = trio.Event()
        self.disk = self._new_disk()

    def _new_disk(self) -> FailingDisk:
        return FailingDisk(Random(self._room.random.random()), capacity=CAPACITY)

    def exchange_disk(self) -> None:
        """Stop the daemon, and mount an empty disk in place of its own."""
        self.stop()
        self.disk = self._new_disk()
        self.service = None
        host = self._room.host(self.member.host)
        (host.base / self.member.name / CHUNKS / MARKER).unlink(missing_ok=True)

    def format(self, newest: ClusterMap) -> None:
        format_node(self._room.host(self.member.host).base / self.member.name, newest, self.member)
        self.disk.write_atomic(MARKER, b"marker")
        self.disk.write_atomic("map", newest.encode())

    async def start(self) -> None:
        """Return when the daemon serves. Raises `ConfigError` if it cannot."""
        if self._scope is None:
            if self.member.host in self._room.destroyed or not self.disk.exists(MARKER):
                raise ConfigError(f"{self.member.name} has no data directory")
            self._scope = trio.CancelScope()
            self._serving = trio.Event()
            self._room.nursery.start_soon(self._supervise, self._scope)
        with trio.move_on_after(START_TIMEOUT):
            await self._serving.wait()
            return
        raise ConfigError(f"{self.member.name} does not start")

    def stop(self, *, power_cut: bool = False) -> None:
        if self._scope is not None:
            self._scope.cancel()
            self._scope = None
        self._end(power_cut=power_cut)

    def _end(self, *, power_cut: bool = False) -> None:
        self._room.network.endpoint(self.member.name).close()
        if power_cut:
            self.disk.crash()
        else:
            self.disk.kill()

    async def _supervise(self, scope: trio.CancelScope) -> None:
        with scope:
            while True:
                try:
                    await self._run()
                except* DfsError as group:
                    log.debug("%s has exited: %s", self.member.name, next(leaves(group)))
                await trio.lowlevel.checkpoint()
                self._end()
                await trio.sleep(RESTART_DELAY)

    async def _run(self) -> None:
        room = self._room
        disk = self.disk
        address = self.member.address(self.role)
        with contextlib.closing(disk.open("map")) as file:
            known = ClusterMap.decode(file.pread(file.size(), 0))
        check_not_removed(known, self.member.node_id)
        rpc = room.network.endpoint(self.member.name)
        random = Random(room.random.random())
        env = Env(HostClock(room.skews, self.member.host), disk, rpc, SimProcesses(random), random)

        def save(data: bytes) -> None:
            disk.write_atomic("map", data)

        keeper = MapKeeper(known, save=save, rpc=rpc, clock=room.clock, random=random, own=address)
        keeper.subscribe(room.observe_map)
        with contextlib.closing(RefCounts(":memory:")) as counts:
            service = self._make_service(env, keeper, counts)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(keeper.poll)
                nursery.start_soon(DiskProbe(disk, service.health).run)
                await nursery.start(service.run, address)
                self.service = service
                self._serving.set()
                while True:
                    check_not_removed(keeper(), self.member.node_id)
                    now, epoch = trio.current_time(), keeper().epoch
                    service.health.trends.sample_work(now, epoch, service.backlogs())
                    service.health.trends.sample_disk(now, disk.usage()[1], 0, 0.0)
                    with trio.move_on_after(trends.INTERVAL):
                        await keeper.wait_for(epoch + 1)

    def _make_service(
        self, env: Env, keeper: MapKeeper, counts: RefCounts
    ) -> ChunkNode | MetadataNode:
        number = self.member.number
        if self.role == CHUNK:
            return ChunkNode(env, number, keeper, options=STORE)
        blobs = BlobClient(env.rpc, keeper, env.clock)

        async def collect(urgent: bool, dry: bool) -> GcCycleResult:
            cluster = Cluster(
                env.rpc, keeper, blobs, env.clock, env.random, is_here=lambda _: False
            )
            return (await run_cycle(cluster, counts, urgent=urgent, dry=dry)).as_dict()

        builder = inline_builder(blobs)
        return MetadataNode(env, number, keeper, builder=builder, collect=collect, ring=RING)


class SimDiskHost(DiskHost):
    """A machine as `dfs node disk` sees it."""

    def __init__(self, room: MachineRoom, directory: Path) -> None:
        super().__init__(ClusterDir(directory), directory)
        self._room = room

    async def start(self, newest: ClusterMap, member: ClusterNode, _credentials: object) -> None:
        await self._room.install(newest, member)

    async def stop(self, name: str) -> None:
        if name in self._room.daemons:
            self._room.daemons[name].stop()


class MachineRoom:
    """All machines of a cluster."""

    def __init__(
        self, layout: MachineLayout, network: SimNetwork, nursery: trio.Nursery, directory: Path
    ) -> None:
        self.network = network
        self.nursery = nursery
        self.directory = directory
        self.random = network.random
        self.clock = SimClock()
        self.map = _first_map(layout)  # the newest that any daemon has seen
        self.daemons: dict[str, SimDaemon] = {}
        self.skews: dict[str, int] = {}  # ns by which the clock of a machine is ahead
        self.destroyed: set[str] = set()  # machines
        self.repair_rate = 0.0  # in place of the setting, which the servers read only every 10 s

    def controlling_repair_rate(self) -> contextlib.AbstractContextManager[None]:
        def construct(
            real: Any, rate: RepairRate, clock: SimClock, _setting: object, contended: object
        ) -> None:
            real(rate, clock, lambda: self.repair_rate, contended)

        return wrapped([(RepairRate, "__init__", construct)])

    def observe_map(self, _old: ClusterMap, new: ClusterMap) -> None:
        if new.epoch > self.map.epoch:
            self.map = new

    async def start(self) -> None:
        """Start all daemons, and create the system volume."""
        for member in self.map.nodes:
            await self.install(self.map, member)
        replicas = tuple(sorted(self.map.volume_replicas(SYSTEM_VOLUME)))
        params = {"salt": b"system volume ..", "n": 3, "w": 2}
        genesis = entries.encode(entries.GENESIS, 1, params, 1, replicas)
        rpc = self.network.endpoint("founder")
        for replica in replicas:
            address = self.map.address(METADATA, replica)
            await rpc.call(
                address, "jrnl.genesis", (SYSTEM_VOLUME, genesis), timeout=30, epoch=self.map.epoch
            )

    async def install(self, newest: ClusterMap, member: ClusterNode) -> None:
        """Format a member's disk if it is empty, and start its daemon."""
        daemon = self.daemons.get(member.name)
        if daemon is None or daemon.member.number != member.number:
            daemon = self.daemons[member.name] = SimDaemon(self, member)
        daemon.member = member
        if not daemon.disk.exists(MARKER):
            daemon.format(newest)
        await daemon.start()

    def host(self, name: str) -> SimDiskHost:
        return SimDiskHost(self, self.directory / name)

    def new_path(self) -> Path:
        """Return the mount point of a new disk."""
        return self.directory / f"disk-{self.random.getrandbits(32):08x}"

    def connect(self, name: str, host: str = "") -> Cluster:
        """Connect like a new command, which knows nothing about earlier failures."""
        rpc = self.network.endpoint(name)
        random = Random(self.random.random())
        keeper = MapKeeper(self.map, rpc=rpc, clock=self.clock, random=random)
        blobs = BlobClient(rpc, keeper, self.clock)
        return Cluster(
            rpc, keeper, blobs, HostClock(self.skews, host), random, is_here=lambda _: False
        )

    @contextlib.contextmanager
    def disk_commands(self, host: str) -> Iterator[disks.LocalDisks]:
        """Provide `dfs node disk` on a machine, without its uses of threads and sockets."""
        if host in self.destroyed:
            raise ConfigError(f"the machine {host} no longer exists")

        async def never_swapped(*_: object) -> str:
            return ""

        cluster = self.connect("disk command")
        with wrapped(
            [
                (disks, "member_at", never_swapped),
                (disks, "_free_address", lambda _, m, x: f"tcp://{x.host}:{m.number_for_new()}"),
                (secrets, "token_bytes", lambda _, size: self.random.randbytes(size)),
            ]
        ):
            yield disks.LocalDisks(self.host(host), cluster, Membership(cluster), log.debug)
