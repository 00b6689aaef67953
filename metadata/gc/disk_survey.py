"""Follows the free space of all disks, and says how much history must leave to each.

At its first level, `near`, a disk refuses keys, and kubelet evicts pods from a node that shares it.
History therefore keeps a *margin* below that level: what the disk gains, at its recent rate, in the
time that the collector needs to free space. Growth that has stopped can resume, so the margin fades
slowly, and a small part stays. A disk that has never grown has no margin, which is why an upgrade
alone expires nothing.
"""

import logging
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple, Protocol

import trio

from dfs.base.disk_limits import DiskLevel, DiskLimits
from dfs.base.hashing import PARTITIONS, partition_of
from dfs.base.ids import stored_ids
from dfs.client.connect import Cluster
from dfs.cluster import chunk_replicas
from dfs.cluster.map import CHUNK, METADATA
from dfs.errors import DfsError
from dfs.metadata.gc import object_ids
from dfs.metadata.gc.refcounts import RefCounts
from dfs.wire.message_format import WireTuple
from dfs.wire.method import Method
from dfs.wire.methods import chunk_rpc, gc_rpc, node_rpc
from dfs.wire.reports.node_status import NodeSpace

log = logging.getLogger(__name__)

SECOND = 10**9
REACTION_SECONDS = 20  # to notice growth, and for the pauses between the cycles that follow
REACTION_CYCLES = 4  # from an expiry to the deletion of chunks that were just written
SHORTEST_SAMPLE = 5 * SECOND  # Over less time, one large write would look like a high rate.
RATE_HALF_LIFE = 3600 * SECOND
STILL_GROWING = 0.25  # of that rate
# Shares of a disk
LASTING_MARGIN = 0.02
MAX_MARGIN = 0.10
NOISE = 0.005  # of growth

TIMEOUT = 5.0  # seconds
LOCATE_LIMIT = 1000  # chunks in one request
ROLES = {object_ids.CHUNK: CHUNK, object_ids.NODE: METADATA}


class GcCall(Protocol):
    """Sends a request to the daemon of a node that stores this kind of objects."""

    async def __call__[RequestT: WireTuple, ReplyT: WireTuple](
        self,
        kind: int,
        number: int,
        method: Method[RequestT, ReplyT],
        request: RequestT,
        timeout: float,
    ) -> ReplyT:
        """Return the reply, or raise `DfsError`."""


class GcDisk(NamedTuple):
    """The disk of one daemon."""

    kind: int  # of its objects
    number: int


class DiskTrend(NamedTuple):
    """What the collector remembers of a disk, in bytes and ns."""

    total: int
    free: int
    time: int
    most_free: int
    rate: int  # of growth in a second: the highest, with a `RATE_HALF_LIFE`

    def continued(self, total: int, free: int, time: int) -> DiskTrend:
        """Add a sample. Those of a disk of another size do not count."""
        if abs(total - self.total) > total * NOISE:
            return DiskTrend(total, free, time, most_free=free, rate=0)
        passed = max(0, time - self.time)
        faded = int(self.rate * 0.5 ** (passed / RATE_HALF_LIFE))
        rate = (self.free - free) * SECOND // max(passed, SHORTEST_SAMPLE)
        return DiskTrend(total, free, time, max(self.most_free, free), max(rate, faded))


class DiskOutlook(NamedTuple):
    """One disk in this cycle, in bytes."""

    space: NodeSpace  # the reply to `node.space`
    room: int  # until `near`; negative beyond it
    lasting_margin: int
    margin: int
    has_grown: bool  # since this collector first saw it

    @classmethod
    def of(cls, space: NodeSpace, trend: DiskTrend, cycle_seconds: int) -> DiskOutlook:
        """Judge a disk, whose `trend` includes the reply `space`."""
        grown = trend.most_free - trend.free
        lasting = min(grown, int(trend.total * LASTING_MARGIN))
        expected = trend.rate * (REACTION_SECONDS + REACTION_CYCLES * cycle_seconds)
        margin = max(lasting, min(expected, int(trend.total * MAX_MARGIN)))
        room = trend.free - limits_of(space).free_to_leave(DiskLevel.NEAR, trend.total)
        if grown <= trend.total * NOISE and expected <= trend.total * LASTING_MARGIN:
            return cls(space, room, lasting_margin=0, margin=0, has_grown=False)
        return cls(space, room, lasting, margin, has_grown=True)

    def beyond_near(self, level: DiskLevel) -> int:
        """Return the bytes between `near` and this level."""
        limits = limits_of(self.space)
        total = self.space["disk_total"]
        return limits.free_to_leave(DiskLevel.NEAR, total) - limits.free_to_leave(level, total)

    @property
    def refusing_levels(self) -> list[DiskLevel]:
        """See `DiskWatch.refusing_levels`."""
        # A disk that is OK and refuses nothing omits the field. COMPAT(0.6): all its daemons do, so
        # the level that they have reached may refuse.
        labels = self.space.get("disk_refusing", (self.space["disk_level"],))
        return [DiskLevel[label.upper()] for label in labels if label != DiskLevel.OK.label]

    @property
    def alarm(self) -> int:
        """The free bytes below which the next cycle must not wait for its time."""
        step = max((self.room - self.margin) // 4, int(self.space["disk_total"] * NOISE))
        return self.space["disk_free"] - step


def limits_of(space: NodeSpace) -> DiskLimits:
    """Return the thresholds in a reply to `node.space`."""
    return DiskLimits(*space.get("disk_limits", ()))  # COMPAT(0.4): the defaults


def shared_pairs(
    spaces: Mapping[GcDisk, NodeSpace], hosts: Mapping[int, str]
) -> Iterator[list[GcDisk]]:
    """Yield each chunkserver and metadata daemon that seem to use one file system.

    They have one host, but on Kubernetes they are different members of the cluster.
    """
    unpaired = defaultdict[str | None, list[GcDisk]](list)  # chunkservers by host
    for disk in sorted(disk for disk in spaces if disk.kind == object_ids.CHUNK):
        unpaired[hosts.get(disk.number)].append(disk)
    for disk in sorted(disk for disk in spaces if disk.kind == object_ids.NODE):
        neighbours = unpaired[hosts.get(disk.number)]
        if alike := [other for other in neighbours if _is_alike(spaces[disk], spaces[other])]:
            neighbours.remove(alike[0])
            yield [alike[0], disk]


def _is_alike(one: NodeSpace, other: NodeSpace) -> bool:
    is_as_full = abs(one["disk_free"] - other["disk_free"]) <= one["disk_total"] * NOISE
    return one["disk_total"] == other["disk_total"] and is_as_full


class DiskSurvey:
    """The disks that have answered in one GC cycle."""

    def __init__(self, cluster: Cluster, counts: RefCounts, call: GcCall) -> None:
        """`counts` keeps the trends between cycles."""
        self._cluster = cluster
        self._counts = counts
        self._call = call
        self._silent: set[int] = set()  # chunkservers that have failed to weigh chunks
        self.outlooks: dict[GcDisk, DiskOutlook] = {}
        self._shared: dict[GcDisk, list[GcDisk]] = {}
        self.growing: set[GcDisk] = set()  # those that still grow at about their recent rate
        self.is_filling = False  # A disk has just grown so much that it is about to be short.

    async def sample(
        self, disks: Collection[GcDisk], cycle_seconds: int, *, afresh: bool = False
    ) -> None:
        """Replace the `outlooks`. `cycle_seconds` is the length of the last cycle.

        `afresh` forgets the growth so far.
        """
        replies: dict[GcDisk, NodeSpace] = {}

        async def ask(disk: GcDisk) -> None:
            try:
                reply = await self._call(*disk, node_rpc.SPACE, (), TIMEOUT)
                replies[disk] = reply.space
            except DfsError as e:
                log.info("node %d does not report its free space: %s", disk.number, e)

        async with trio.open_nursery() as nursery:
            for disk in sorted(disks):
                nursery.start_soon(ask, disk)
        now = self._cluster.clock.time_ns()
        self.outlooks = {}
        hosts = {node.number: node.host for node in self._cluster.get_map().nodes}
        self._shared = {disk: pair for pair in shared_pairs(replies, hosts) for disk in pair}
        with self._counts.transaction():
            for disk, space in sorted(replies.items()):
                notes = [note_name(disk, field) for field in DiskTrend._fields]
                earlier = DiskTrend(*map(self._counts.note, notes))
                if afresh:
                    earlier = earlier._replace(total=0)
                trend = earlier.continued(space["disk_total"], space["disk_free"], now)
                for note, value in zip(notes, trend, strict=True):
                    self._counts.put_note(note, value)
                outlook = self.outlooks[disk] = DiskOutlook.of(space, trend, cycle_seconds)
                growth = earlier.free - trend.free
                if growth * SECOND > STILL_GROWING * trend.rate * max(SECOND, now - earlier.time):
                    self.growing.add(disk)
                if outlook.has_grown and growth > trend.total * NOISE:
                    self.is_filling |= outlook.room - outlook.margin < 2 * REACTION_CYCLES * growth

    @property
    def is_tight(self) -> bool:
        """Whether a growing disk is close to its margin, so that garbage must go at once."""
        growing = (outlook for outlook in self.outlooks.values() if outlook.has_grown)
        return self.is_filling or any(outlook.room < 2 * outlook.margin for outlook in growing)

    def has_refused(self, disk: GcDisk) -> bool:
        """Whether the metadata daemon beside a disk is short of space, and has refused writes."""
        number = self.sharing(disk)[-1].number
        outlook = self.outlooks.get(GcDisk(object_ids.NODE, number))
        return outlook is not None and outlook.room < 0 and bool(outlook.space.get("refused"))

    def stored_chunks(self) -> int:
        """Estimate the bytes of chunks on all disks. A silent one counts like the others."""
        used = [o.space["used"] for o in self.outlooks.values() if "used" in o.space]
        servers = sum(bool(node.chunk_addr) for node in self._cluster.get_map().nodes)
        return int(sum(used) * servers / len(used)) if used else 0

    def sharing(self, disk: GcDisk) -> list[GcDisk]:
        """Return the disks that seem to be one file system with this one, that of chunks first."""
        return self._shared.get(disk, [disk])

    async def request_compaction(self, disk: GcDisk, size: int) -> None:
        """Have a daemon free this many dead bytes, even if it would tolerate them."""
        try:
            await self._call(*disk, gc_rpc.COMPACT, gc_rpc.GcCompactRequest(size), TIMEOUT)
        except DfsError as e:  # COMPAT(0.5): also `UnknownMethod`
            log.warning("node %d does not compact the space of expired history: %s", disk.number, e)

    def shares(self) -> dict[GcDisk, float]:
        """Return the part of all stored bytes of its kind that placement gives to each disk."""
        known = self._cluster.get_map()
        shares: dict[GcDisk, float] = {}
        for kind, role in ROLES.items():
            places = Counter(n for p in range(PARTITIONS) for n in known.replicas(role, p))
            shares |= {GcDisk(kind, n): held / places.total() for n, held in places.items()}
        return shares

    async def weigh(self, kind: int, sizes: Mapping[bytes, int]) -> dict[bytes, int]:
        """Return the bytes on disk of compressed tree nodes, or plain chunks, of these sizes.

        Only a server knows how well a chunk was compressed, so one replica or fragment is looked
        up. A chunk that no server shows counts with its plain size.
        """
        known = self._cluster.get_map()
        if kind == object_ids.NODE:
            return {
                name: size * len(known.replicas(METADATA, partition_of(name)))
                for name, size in sizes.items()
            }
        places = {
            name: [
                (n, part)
                for part in stored_ids(name)
                for n in chunk_replicas.replicas_of(known, part)
            ]
            for name in sizes
        }
        weights: dict[bytes, int] = {}
        for attempt in range(max(map(len, places.values()), default=0)):
            asked = defaultdict[int, dict[bytes, bytes]](dict)  # server -> stored ID -> chunk
            for name, options in places.items():
                if name not in weights and attempt < len(options):
                    number, part = options[attempt]
                    asked[number][part] = name
            for number, names in asked.items():
                for part, size in (await self._stored_sizes(number, [*names])).items():
                    weights[names[part]] = size * len(places[names[part]])
        return {**sizes, **weights}

    async def _stored_sizes(self, number: int, ids: list[bytes]) -> dict[bytes, int]:
        disk = GcDisk(object_ids.CHUNK, number)
        sizes = {}
        for start in range(0, len(ids), LOCATE_LIMIT):
            if disk not in self.outlooks or number in self._silent:
                break
            page = tuple(ids[start : start + LOCATE_LIMIT])
            try:
                request = chunk_rpc.ChunkLocateRequest(chunk_ids=page)
                reply = await self._call(*disk, chunk_rpc.LOCATE, request, TIMEOUT)
            except DfsError as e:
                log.info("node %d does not report the sizes of chunks: %s", number, e)
                self._silent.add(number)
                break
            for stored_id, place in zip(page, reply.places, strict=True):
                if place is not None:
                    _segment, _offset, sizes[stored_id], _plain = place
        return sizes


def note_name(disk: GcDisk, what: str) -> str:
    """Return the name of a note of `RefCounts` about a disk."""
    return f"{ROLES[disk.kind]} disk {disk.number}: {what}"
