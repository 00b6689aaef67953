"""Polling the cluster for a newer map and for its free space.

File data needs W chunkservers with free space. Names, attributes and inline data need a majority of
the volume's replicas whose disks are below their limit (`dfs.base.disk_limits`). The space above
that limit is kept for operations that free space. A client that sees too few such servers therefore
refuses growth (`FileSystem.refuse`). New writes then fail before they are acknowledged, while
deletes, renames and commits of acknowledged data continue until the journals cannot be written at
all (`stalled_by_disks`). An unresponsive server counts as having space.

The garbage collector frees deleted data and history on demand, so a refused write waits while it
finds any. A GC cycle that finds nothing ends the wait only if it started after the disks became
full and after this client's last deletion (`freed`). Only such a cycle has seen all the garbage.

Cycles can also find garbage for ever without making room: deletion may be held up, and every commit
leaves some. A soft client therefore limits the time of its wait. A hard client limits only the time
without progress (`stalled_for`), which it judges by cycles, because one cycle may take long.
"""

import contextlib
import inspect
import logging
from collections.abc import AsyncIterator, Callable, Iterable
from math import inf
from typing import Final, Protocol

import trio

from dfs.base.disk_limits import DiskLevel
from dfs.base.ids import expansion_of, replicas_in
from dfs.client.connect import Cluster
from dfs.cluster.map import CHUNK, METADATA, ClusterMap
from dfs.cluster.node import ClusterNode
from dfs.env import Priority
from dfs.errors import DfsError, UnknownMethod
from dfs.rpc import calls
from dfs.rpc.hedging import all_answers
from dfs.rpc.peers import peers_of
from dfs.wire.methods import gc_rpc, node_rpc
from dfs.wire.reports.node_status import NodeSpace, NodeStatus

log = logging.getLogger(__name__)

MAP_INTERVAL = 5.0  # seconds between polls for a newer map
SPACE_INTERVAL = 30.0  # seconds between polls of the free space
NEAR_INTERVAL = 1.0  # the same while a disk is near its limit
MAX_SLOWDOWN = 4  # while nodes are slow, the first two intervals grow by up to this factor
TIMEOUT = 5.0
SURVEY_TIMEOUT = 1.0  # seconds of that time for a metadata node to answer for all daemons
STALL_TIMEOUT = 0.5  # seconds for a volume's replicas to report whether they can write
FIRST_POLL_TIMEOUT = 0.5  # seconds that `tell_now` waits for the first poll
# Fields of `node.space`: whether the node's garbage collector is freeing space (None: it runs on
# another node), and (GC cycles started, the last cycle that found nothing).
GIVES_BACK: Final = "gives_back"
SEARCHED: Final = "searched"
FREED_IN: Final = "freed_in"  # another field: the last GC cycle that made progress
PATIENT_CYCLES = 8  # GC cycles that may pass without progress; garbage is deleted within four
MIN_FREE_BYTES = 4 << 20  # bytes: a chunkserver with less free space may refuse the next chunk


class Refuse(Protocol):
    """Receives the reasons for refusing all growth and new file data; "" allows it."""

    def __call__(self, full: str, full_of_data: str, /, *, coming: bool) -> None:
        """`coming`: the garbage collector is freeing space."""


Statuses = dict[tuple[str, int], NodeSpace]  # (role, node number) -> `node.space`


def _accepting_coming(refuse: Callable[..., None]) -> Refuse:
    """COMPAT(0.1): callbacks written for that release take only the two reasons."""
    try:
        inspect.signature(refuse).bind("", "", coming=False)
    except TypeError:
        return lambda full, full_of_data, /, *, coming: refuse(full, full_of_data)
    return refuse


class ClusterWatch:
    """Tracks the map and the free space of a cluster."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._statuses: Statuses = {}
        self._fresh = True  # whether they were measured after this client asked for them
        self._surveyor = 0  # the position of the metadata node to ask; all clients begin alike
        self._reported: tuple[str, str, bool] = ("", "", False)
        self._cycles_when_full: dict[int, int] = {}  # node -> GC cycles started before that
        self._stalled_since = inf
        self._volume = b""
        self._subscriber: Refuse | None = None
        self._polled = trio.Event()
        self._poll_now = trio.Event()
        self.copies: Callable[[], int] = lambda: 0  # see `use_copies`

    def use_copies(self, copies: Callable[[], int]) -> None:
        """Count space for a volume's redundancy class; 0 stands for the cluster's default."""
        self.copies = copies

    def capacity(self) -> tuple[int, int]:
        """Return the (total, free) bytes for file data after replication; zeros before any reply.

        The servers' own reserves are excluded. Space that only history uses counts as free, because
        history expires before a write fails.
        """
        total = free = stored = 0
        share = 0.0  # the fraction of stored bytes that expiring history would free
        for (role, _), status in self._statuses.items():
            if role == CHUNK:
                unused = int(status.get("disk_free", 0))
                usable = int(status.get("disk_room", unused))
                total += status.get("disk_total", 0) - unused + usable
                free += usable
                stored += status.get("used", 0)
            elif (reclaimable := status.get("reclaimable", (0, 0)))[1]:
                share = reclaimable[0] / reclaimable[1]
        free += round(stored * share)
        known = self._cluster.get_map()
        servers = sum(bool(node.chunk_addr) for node in known.nodes)  # below N while it grows
        expansion = expansion_of(self.copies()) or max(1, min(known.n, servers))
        return int(total // expansion), int(free // expansion)

    def tell(self, volume: bytes, refuse: Refuse) -> None:
        """Subscribe `refuse` to changes in whether the volume and its file data may grow."""
        self._volume, self._subscriber = volume, _accepting_coming(refuse)
        if self._statuses:
            self._update_refusal(self._cluster.get_map())

    async def tell_now(self, volume: bytes, refuse: Refuse) -> None:
        """`tell`, then briefly wait for the first poll, so that even the first write is checked."""
        self.tell(volume, refuse)
        with trio.move_on_after(FIRST_POLL_TIMEOUT):
            await self._polled.wait()

    async def wait_looked(self) -> None:
        """Wait for the first poll, after which `capacity` is known."""
        await self._polled.wait()

    @property
    def stalled_for(self) -> float:
        """Seconds since the garbage collector used up its `PATIENT_CYCLES`; 0 if it has not."""
        return max(0.0, trio.current_time() - self._stalled_since)

    def look(self) -> None:
        """Poll the free space now."""
        self._poll_now.set()

    def freed(self) -> None:
        """Report a deletion. Space then counts as coming until a later GC cycle finds nothing."""
        self._cycles_when_full.clear()
        self._stalled_since = inf
        self._reported = *self._reported[:2], True
        if self._subscriber is not None:
            self._subscriber(*self._reported[:2], coming=True)
        self.look()

    async def run(self) -> None:
        """Poll until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._follow_map)
            nursery.start_soon(self._follow_space)

    async def _sleep(self, seconds: float, wanted: trio.Event) -> None:
        """Sleep between two polls, or until `wanted` is set; longer while the nodes are slow."""
        for _ in range(MAX_SLOWDOWN):
            with trio.move_on_after(seconds):
                await wanted.wait()
            if wanted.is_set() or not peers_of(self._cluster.rpc, self._cluster.clock).slow:
                return

    async def _follow_map(self) -> None:
        """Ask the nodes in turn for their epoch, and fetch the map if it is newer."""
        turn = 0
        while True:
            await self._sleep(MAP_INTERVAL, trio.Event())
            known = self._cluster.get_map()
            nodes = [n.number for n in known.nodes if n.metadata_addr]
            turn += 1
            address = known.address(METADATA, nodes[turn % len(nodes)])
            try:
                reply, _ = await calls.call(
                    self._cluster.rpc, address, node_rpc.PING, (), timeout=TIMEOUT
                )
                if reply.map_epoch > known.epoch:
                    await self._cluster.refresh_map(address)
            except DfsError as e:
                log.debug("the request for a newer cluster map failed: %s", e)

    async def _follow_space(self) -> None:
        """Poll the free space, more often while a disk is nearly full."""
        max_age = 0.0
        while True:
            known = self._cluster.get_map()
            self._statuses, age = await self._poll(known, max_age)
            self._fresh = not max_age
            self._update_refusal(known)
            self._polled.set()
            await self._request_gc(known)
            ok = DiskLevel.OK.label
            if any(s.get("disk_level", ok) != ok for s in self._statuses.values()):
                interval = NEAR_INTERVAL
                with trio.move_on_after(max(0.0, interval - age)):
                    await self._poll_now.wait()
            else:
                interval = SPACE_INTERVAL
                await self._sleep(max(0.0, interval - age), self._poll_now)
            max_age = 0.0 if self._poll_now.is_set() else interval / 2
            self._poll_now = trio.Event()

    async def _poll(self, known: ClusterMap, max_age: float) -> tuple[Statuses, float]:
        """Return the space of all daemons that reply, and its age in seconds.

        A metadata node collects it (`dfs.metadata.space_survey`). This client asks the daemons that
        the node has not reached, or all of them if the node fails or is of an older release.
        """
        deadline = trio.current_time() + TIMEOUT
        daemons = [(CHUNK, n.number) for n in known.nodes if n.chunk_addr]
        nodes = [n.number for n in known.nodes if n.metadata_addr]
        daemons += [(METADATA, number) for number in nodes]
        found: Statuses = {}
        age = 0.0
        if survey := await self._ask_surveyor(known, nodes[self._surveyor % len(nodes)], max_age):
            age = survey.age
            found = {
                (role, n): space for role, n, space in survey.spaces if role == CHUNK or n in nodes
            }
            daemons = [daemon for daemon in daemons if daemon in survey.unresponsive]
        else:
            self._surveyor += 1
        with trio.move_on_at(deadline):
            async with trio.open_nursery() as nursery:
                for role, n in daemons:
                    nursery.start_soon(
                        _fetch_space, self._cluster, known, known.node(n), role, found, TIMEOUT
                    )
        return found, age

    async def _ask_surveyor(
        self, known: ClusterMap, number: int, max_age: float
    ) -> node_rpc.NodeSurveyReply | None:
        """Return the reply to `node.survey`, or None if it is of no use."""
        with trio.move_on_after(SURVEY_TIMEOUT):
            try:
                survey, _ = await calls.call(
                    self._cluster.rpc,
                    known.address(METADATA, number),
                    node_rpc.SURVEY,
                    node_rpc.NodeSurveyRequest(max_age_ms=int(max_age * 1000)),
                    timeout=TIMEOUT,
                )
            except DfsError as e:
                log.debug("node %d did not report the cluster's free space: %s", number, e)
            else:
                return survey if survey.map_epoch >= known.epoch else None
        return None

    def _update_refusal(self, known: ClusterMap) -> None:
        """Decide whether the volume may grow, and notify the subscriber of a change."""
        if self._subscriber is None:
            return
        replicas = known.volume_replicas(self._volume)
        servers = [n.number for n in known.nodes if n.chunk_addr]
        least = replicas_in(self.copies()) // 2 + 1 if self.copies() else known.w
        full = self._why_full(known, METADATA, replicas, len(replicas) // 2 + 1)
        full_of_data = self._why_full(known, CHUNK, servers, min(least, len(servers)))
        full_now = bool(full or full_of_data)
        state = full, full_of_data, self._space_coming(full_now=full_now)
        if self._is_collector_stalled(full_now=full_now):
            self._stalled_since = min(self._stalled_since, trio.current_time())
        else:
            self._stalled_since = inf
        if state != self._reported:
            before = self._reported
            self._reported = state
            for why in state[:2]:
                if why and why not in before:
                    log.warning("%s", why)
            if any(before[:2]) and not any(state[:2]):
                log.warning("disk space is available again")
            self._subscriber(*state[:2], coming=state[2])

    def _space_coming(self, *, full_now: bool) -> bool:
        if not full_now:
            self._cycles_when_full.clear()
        answers: set[bool | None] = set()
        for (_, number), status in self._statuses.items():
            if GIVES_BACK not in status:
                continue
            coming = status[GIVES_BACK]
            begun, fruitless = status.get(SEARCHED, (0, 0))
            if full_now and begun and not self._fresh and number not in self._cycles_when_full:
                coming = True  # An older count may precede this client's last deletion.
                self.look()
            elif full_now and begun:  # the count restarts with the node
                before = self._cycles_when_full[number] = min(
                    begun, self._cycles_when_full.get(number, begun)
                )
                coming = fruitless <= before
            answers.add(coming)
        # If no node runs the collector, it has failed and a successor will take over.
        return True in answers or answers == {None}

    def _is_collector_stalled(self, *, full_now: bool) -> bool:
        for (_, number), status in self._statuses.items():
            begun, _ = status.get(SEARCHED, (0, 0))
            if begun:
                before = self._cycles_when_full.get(number, begun) if full_now else 0
                freed_in = status.get(FREED_IN, 0)  # COMPAT(0.5): it reports no progress
                return bool(begun > max(before, freed_in) + PATIENT_CYCLES)
        # A successor of the collector cannot take over without writing to a journal.
        return any(status.get("journals_full") for status in self._statuses.values())

    async def _request_gc(self, known: ClusterMap) -> None:
        """Notify the garbage collector while this client is waiting for space."""
        *full_now, coming = self._reported
        if not (any(full_now) and coming):
            return
        for (_, number), status in self._statuses.items():
            if SEARCHED in status and status.get(GIVES_BACK) is not None:
                with contextlib.suppress(DfsError):  # GC cycles also start without a request
                    await calls.call(
                        self._cluster.rpc,
                        known.address(METADATA, number),
                        gc_rpc.WANTED,
                        (),
                        timeout=STALL_TIMEOUT,
                        priority=Priority.BACKGROUND,
                    )

    def _why_full(self, known: ClusterMap, role: str, numbers: Iterable[int], wanted: int) -> str:
        """Return a message if fewer than `wanted` of the servers have space, otherwise ""."""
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


async def _fetch_space(
    cluster: Cluster,
    known: ClusterMap,
    node: ClusterNode,
    role: str,
    found: Statuses,
    timeout: float,
) -> None:
    """Put a server's report of its free space into `found` if it replies."""
    address = known.address(role, node.number)
    rpc = cluster.rpc
    priority = Priority.BACKGROUND
    try:
        try:
            reply, _ = await calls.call(
                rpc, address, node_rpc.SPACE, (), timeout=timeout, priority=priority
            )
            space = reply.space
        except UnknownMethod:  # COMPAT(0.2): its daemons have these fields only in `node.status`.
            whole, _ = await calls.call(
                rpc, address, node_rpc.STATUS, (), timeout=timeout, priority=priority
            )
            space = whole.status
    except DfsError as e:
        log.debug("node %s did not report its free space: %s", node.name, e)
    else:
        found[role, node.number] = space


async def chunkservers(cluster: Cluster) -> dict[str, NodeStatus]:
    """Return the status of each chunkserver that replies, by node name."""
    addresses = {n.name: n.chunk_addr for n in cluster.get_map().nodes if n.chunk_addr}

    async def ask(name: str) -> NodeStatus:
        reply, _ = await calls.call(
            cluster.rpc, addresses[name], node_rpc.STATUS, (), timeout=TIMEOUT
        )
        return reply.status

    answers = await all_answers(addresses, ask)
    return {name: reply for name, reply in answers.items() if not isinstance(reply, DfsError)}


async def stalled_by_disks(cluster: Cluster, volume: bytes) -> str:
    """Return a message if full disks keep a majority of the volume's replicas from writing.

    Only replies count, so the result is "" if the replicas are unresponsive.
    """
    known = cluster.get_map()
    replicas = known.volume_replicas(volume)
    peers = peers_of(cluster.rpc, cluster.clock)
    found: Statuses = {}
    async with trio.open_nursery() as nursery:
        for number in replicas:
            timeout = peers.metadata[number].latency.stretch(STALL_TIMEOUT)
            nursery.start_soon(
                _fetch_space, cluster, known, known.node(number), METADATA, found, timeout
            )
    full = [n for n in replicas if found.get((METADATA, n), {}).get("journals_full")]
    if len(replicas) - len(full) > len(replicas) // 2:
        return ""
    names = ", ".join(
        f"{known.node(n).name} {found[METADATA, n].get('disk_path', '')}".strip() for n in full
    )
    return (
        f"{len(full)} of {len(replicas)} metadata nodes of the volume cannot write because their"
        f" disks are full: {names}; writes resume when you free space there (`dfs cluster status`)"
    )


@contextlib.asynccontextmanager
async def watching(cluster: Cluster) -> AsyncIterator[ClusterWatch]:
    """Run a `ClusterWatch` for the duration of a `with` block."""
    watch = ClusterWatch(cluster)
    error: Exception | None = None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch.run)
        try:
            yield watch
        except Exception as e:  # re-raised below, without an exception group
            error = e
        nursery.cancel_scope.cancel()
    if error is not None:
        raise error


def is_full(role: str, status: NodeSpace) -> bool:
    """Whether a server with this status accepts no data from clients, or almost none."""
    if role == CHUNK and status.get("disk_room", MIN_FREE_BYTES) < MIN_FREE_BYTES:
        return True
    return bool(status.get("disk_level") == DiskLevel.FULL.label)
