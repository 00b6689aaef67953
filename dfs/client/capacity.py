"""What a client asks the cluster about itself now and then: a newer map, and free space.

Space runs out in two ways.  File data needs W chunkservers with room; names, attributes and small
files need a majority of the volume's homes whose disks are not at their limit (`dfs.base.disk_limits`).  What
is left below the limit is for what gives space back, so a client that sees too few of them stops
adding (`FileSystem.refuse`): a write then fails before it is acknowledged, while deleting, renaming
and committing what was acknowledged go on.  That ends when not a byte is left for the homes'
journals (`stalled_by_disks`).  A server that does not answer counts as one with room; it is not
known to be full.

Deleted data and history make room where it is needed, so a client that is told "full" waits as long
as the collector finds any.  That it finds none counts only if its round began after the disks were
full, and after the client deleted something last (`freed`): what became garbage meanwhile is found
by the next one.
"""

import contextlib
import inspect
import logging
from collections.abc import AsyncIterator, Callable, Iterable
from typing import Any, Protocol

import trio

from dfs.base.disk_limits import DiskLevel
from dfs.client.connect import Cluster
from dfs.cluster.map import CHUNK, METADATA, ClusterMap
from dfs.cluster.node import ClusterNode
from dfs.env import Priority
from dfs.errors import DfsError
from dfs.rpc.hedging import all_answers
from dfs.rpc.latency import latencies_of

log = logging.getLogger(__name__)

MAP_INTERVAL = 5.0  # seconds between looks for a newer map
SPACE_INTERVAL = 30.0
NEAR_INTERVAL = 1.0  # the same while a disk is near its limit
SELDOM = 4  # while nodes are slow, the first two intervals are up to so many times longer
TIMEOUT = 5.0
STALL_TIMEOUT = 0.5  # seconds that homes are given to say whether they can write
LOOK_PATIENCE = 0.5  # seconds to wait for servers to say how full their disks are
# Fields of `node.status`: whether the collector there gives something back (None: it is elsewhere);
# its rounds so far, and the last if it found nothing (`dfs.metadata.collector.Collector.searched`).
GIVES_BACK, SEARCHED = "gives_back", "searched"
ENOUGH = 4 << 20  # bytes: a chunkserver with less room may refuse the next chunk


class Refuse(Protocol):
    """Told why nothing is added, and why no file data is; "": it is."""

    def __call__(self, full: str, full_of_data: str, /, *, coming: bool) -> None:
        """`coming`: the collector is making room."""
        ...


Statuses = dict[tuple[str, int], dict[str, Any]]  # (role, node number) -> `node.status`


def _ignore(_full: str, _full_of_data: str, /, *, coming: bool) -> None:
    """Nobody wants to know yet."""


def _accepting_coming(refuse: Callable[..., None]) -> Refuse:
    """COMPAT(0.1): callbacks written for that release take only the two reasons."""
    try:
        inspect.signature(refuse).bind("", "", coming=False)
    except TypeError:
        return lambda full, full_of_data, /, *, coming: refuse(full, full_of_data)
    return refuse


class ClusterWatch:
    """Follows a cluster's map and capacity; `capacity()` is what `statfs` shows."""

    def __init__(self, cluster: Cluster) -> None:
        """Know nothing yet."""
        self._cluster = cluster
        self._statuses: Statuses = {}
        self._told: tuple[str, str, bool] = ("", "", False)
        self._begun: dict[int, int] = {}  # rounds by node when room was missed: they prove nothing
        self._volume = b""
        self._refuse: Refuse = _ignore
        self._looked = trio.Event()
        self._wanted = trio.Event()  # a look, now
        self.copies: Callable[[], int] = lambda: 0  # that the volume asks for, 0: as the cluster

    def capacity(self) -> tuple[int, int]:
        """(total, free) bytes for file data, copies accounted for; zeros if nobody said yet.

        What a server keeps free for itself is no client's, so it is left out of both.  What only
        history keeps is free: it goes before a write fails.
        """
        total = free = stored = 0
        share = 0.0  # of what is stored that is given up where room is needed
        for (role, _), status in self._statuses.items():
            if role == CHUNK:
                unused = int(status.get("disk_free", 0))
                room = int(status.get("disk_room", unused))
                total += status.get("disk_total", 0) - unused + room
                free += room
                stored += status.get("used", 0)
            elif (known := status.get("reclaimable", (0, 0)))[1]:
                share = known[0] / known[1]
        free += round(stored * share)
        copies = self.copies() or max(1, self._cluster.get_map().n)
        return total // copies, free // copies

    def tell(self, volume: bytes, refuse: Refuse) -> None:
        """Call `refuse` whenever it changes whether the volume, or file data, may grow."""
        self._volume, self._refuse = volume, _accepting_coming(refuse)
        if self._statuses:
            self._judge(self._cluster.get_map())

    async def tell_now(self, volume: bytes, refuse: Refuse) -> None:
        """As `tell`, and wait for the first look; who does not answer at once is listened to later.

        So what a cluster without room could not keep is refused from the beginning.
        """
        self.tell(volume, refuse)
        with trio.move_on_after(LOOK_PATIENCE):
            await self._looked.wait()

    async def wait_looked(self) -> None:
        """Until `capacity` knows."""
        await self._looked.wait()

    def look(self) -> None:
        """Look at the disks now."""
        self._wanted.set()

    def freed(self) -> None:
        """Something was deleted: room may be coming until a later round finds none."""
        self._begun.clear()
        self._told = full, full_of_data, coming = *self._told[:2], True
        self._refuse(full, full_of_data, coming=coming)
        self.look()

    async def run(self) -> None:
        """Until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._follow_map)
            nursery.start_soon(self._follow_space)

    async def _rest(self, seconds: float, wanted: trio.Event) -> None:
        """Wait between two looks, or until one is `wanted`; longer while the nodes are slow."""
        for _ in range(SELDOM):
            with trio.move_on_after(seconds):
                await wanted.wait()
            if wanted.is_set() or not latencies_of(self._cluster.rpc, self._cluster.clock).slow:
                return

    async def _follow_map(self) -> None:
        """Ask one node after the other for its epoch; fetch the map when it is newer."""
        turn = 0
        while True:
            await self._rest(MAP_INTERVAL, trio.Event())
            known = self._cluster.get_map()
            nodes = [n.number for n in known.nodes if n.metadata_addr]
            turn += 1
            address = known.address(METADATA, nodes[turn % len(nodes)])
            try:
                (_, _, _, epoch), _ = await self._cluster.rpc.call(address, "ping", timeout=TIMEOUT)
                if epoch > known.epoch:
                    await self._cluster.refresh_map(address)
            except DfsError as e:
                log.debug("the request for a newer cluster map failed: %s", e)

    async def _follow_space(self) -> None:
        """Look at the disks of the servers that answer; more often when one is nearly full."""
        while True:
            found: Statuses = {}
            known = self._cluster.get_map()
            async with trio.open_nursery() as nursery:
                for node in known.nodes:
                    for role in (CHUNK, METADATA):
                        nursery.start_soon(self._look, known, node, role, found)
            self._statuses = found
            self._judge(known)
            self._looked.set()
            await self._want_room(known)
            near = {s.get("disk_level", DiskLevel.OK.label) for s in found.values()} - {
                DiskLevel.OK.label
            }
            if near:
                with trio.move_on_after(NEAR_INTERVAL):
                    await self._wanted.wait()
            else:
                await self._rest(SPACE_INTERVAL, self._wanted)
            self._wanted = trio.Event()

    async def _look(self, known: ClusterMap, node: ClusterNode, role: str, found: Statuses) -> None:
        if node.chunk_addr if role == CHUNK else node.metadata_addr:
            await _look(self._cluster, known, node, role, found, TIMEOUT)

    def _judge(self, known: ClusterMap) -> None:
        """Tell when it has changed whether things may be added."""
        if not self._volume:
            return
        homes = known.volume_replicas(self._volume)
        servers = [n.number for n in known.nodes if n.chunk_addr]
        least = self.copies() // 2 + 1 if self.copies() else known.w
        full = self._full(known, METADATA, homes, len(homes) // 2 + 1)
        full_of_data = self._full(known, CHUNK, servers, min(least, len(servers)))
        told = full, full_of_data, self._comes(missed=bool(full or full_of_data))
        if told != self._told:
            before, self._told = self._told, told
            for why in told[:2]:
                if why and why not in before:
                    log.warning("%s", why)
            if any(before[:2]) and not any(told[:2]):
                log.warning("disk space is available again")
            self._refuse(*told[:2], coming=told[2])

    def _comes(self, *, missed: bool) -> bool:
        """Whether room is coming, which somebody has missed or not yet."""
        if not missed:
            self._begun.clear()
        answers: set[bool | None] = set()
        for (_, number), status in self._statuses.items():
            if GIVES_BACK not in status:
                continue
            said = status[GIVES_BACK]
            begun, in_vain = status.get(SEARCHED, (0, 0))
            if missed and begun:  # the node counts anew after a restart
                before = self._begun[number] = min(begun, self._begun.get(number, begun))
                said = in_vain <= before
            answers.add(said)
        # Of a collector that died nobody speaks until it has a successor.
        return True in answers or answers == {None}

    async def _want_room(self, known: ClusterMap) -> None:
        """While room is missed and comes, tell who collects that somebody waits."""
        *missed, coming = self._told
        if not (any(missed) and coming):
            return
        for (_, number), status in self._statuses.items():
            if SEARCHED in status and status.get(GIVES_BACK) is not None:
                with contextlib.suppress(DfsError):  # rounds begin by themselves, too
                    await self._cluster.rpc.call(
                        known.address(METADATA, number),
                        "gc.wanted",
                        timeout=STALL_TIMEOUT,
                        priority=Priority.BACKGROUND,
                    )

    def _full(self, known: ClusterMap, role: str, numbers: Iterable[int], wanted: int) -> str:
        """Why too few of some servers have room, "" if enough have."""
        numbers = list(numbers)
        full = [n for n in numbers if is_full(role, self._statuses.get((role, n), {}))]
        if len(numbers) - len(full) >= wanted:
            return ""
        names = ", ".join(
            f"{known.node(n).name} {self._statuses[role, n].get('disk_path', '')}".strip()
            for n in full
        )
        what = "chunkservers" if role == CHUNK else "metadata nodes of the volume"
        return (
            f"{len(numbers) - len(full)} of {len(numbers)} {what} have free space, but {wanted}"
            f" must; disk full: {names}; delete data or add capacity (`dfs cluster status`)"
        )


async def _look(
    cluster: Cluster,
    known: ClusterMap,
    node: ClusterNode,
    role: str,
    found: Statuses,
    timeout: float,
) -> None:
    """Put what a server says of itself into `found`, if it answers."""
    try:
        (status,), _ = await cluster.rpc.call(
            known.address(role, node.number),
            "node.status",
            timeout=timeout,
            priority=Priority.BACKGROUND,
        )
    except DfsError as e:
        log.debug("node %s did not report its free space: %s", node.name, e)
    else:
        found[role, node.number] = status


async def chunkservers(cluster: Cluster) -> dict[str, dict[str, Any]]:
    """What chunkservers say of themselves, by the names of their nodes, but for those away.

    Who is away learns nothing wrong by what others can do.
    """
    addresses = {n.name: n.chunk_addr for n in cluster.get_map().nodes if n.chunk_addr}

    async def ask(name: str) -> dict[str, Any]:
        (status,), _ = await cluster.rpc.call(addresses[name], "node.status", timeout=TIMEOUT)
        return dict(status)

    answers = await all_answers(addresses, ask)
    return {name: said for name, said in answers.items() if not isinstance(said, DfsError)}


async def stalled_by_disks(cluster: Cluster, volume: bytes) -> str:
    """Why no majority of the volume's homes can write an entry to its disk, "" if one can.

    Only what the homes say themselves counts, so "" when they do not answer.
    """
    known = cluster.get_map()
    homes, latencies = known.volume_replicas(volume), latencies_of(cluster.rpc, cluster.clock)
    found: Statuses = {}
    async with trio.open_nursery() as nursery:
        for number in homes:
            timeout = latencies.of(known.address(METADATA, number)).stretch(STALL_TIMEOUT)
            nursery.start_soon(_look, cluster, known, known.node(number), METADATA, found, timeout)
    full = [n for n in homes if found.get((METADATA, n), {}).get("journals_full")]
    if len(homes) - len(full) > len(homes) // 2:
        return ""
    names = ", ".join(
        f"{known.node(n).name} {found[METADATA, n].get('disk_path', '')}".strip() for n in full
    )
    return (
        f"{len(full)} of {len(homes)} metadata nodes of the volume cannot write because their disks"
        f" are full: {names}; writes resume when you free space there (`dfs cluster status`)"
    )


@contextlib.asynccontextmanager
async def watching(cluster: Cluster) -> AsyncIterator[ClusterWatch]:
    """A `ClusterWatch` that runs for the length of the block."""
    watch = ClusterWatch(cluster)
    error: Exception | None = None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch.run)
        try:
            yield watch
        except Exception as e:  # as it is, not wrapped in a group
            error = e
        nursery.cancel_scope.cancel()
    if error is not None:
        raise error


def is_full(role: str, status: dict[str, Any]) -> bool:
    """Whether a server that says this of itself takes nothing from clients, or hardly anything."""
    if role == CHUNK and status.get("disk_room", ENOUGH) < ENOUGH:
        return True
    return bool(status.get("disk_level") == DiskLevel.FULL.label)
