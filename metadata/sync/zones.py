"""The worker `zones`, which settles the partitions of `kv/zone_moves.py`.

When a zone's replicas of a partition change, the new ones may lack the zone's `local-quorum`
writes. The partition is then *unsettled*, and refuses that level. It is settled for the zone after
these steps, all under one map:

1. The zone's former replicas have that map, so they take no more writes under an older one. Those
   that are no replicas now have handed their rows to a majority (`discard.py`).
2. One of the zone's replicas, if it has any, pulls from a majority and from the former replicas
   that have stayed. It then pushes the result to a majority of the zone's replicas.

All nodes ask each other with `sync.zones`, and take over what any of them has found settled. A node
that has missed maps also learns the former replicas that way.

Sets of partitions are integers with one bit for each. `asked` are those that a round asks about,
and `wanted` those for which a request was refused. A node reports as `unready` those in which it
may have writes that the pull of step 2 would miss.
"""

import logging
import math
from collections.abc import Callable
from typing import NamedTuple

import trio

from dfs.cluster.keyspaces import EACH_ZONE, LOCAL_QUORUM
from dfs.cluster.map import METADATA, ClusterMap
from dfs.daemon.workers import FAILED, Worker
from dfs.env import Answer, Env, Handler, RequestContext
from dfs.errors import Busy, DfsError, UnknownMethod
from dfs.metadata.digests import REGISTERS
from dfs.metadata.kv.quorum import majority
from dfs.metadata.kv.zone_moves import (
    ROW,
    UnsettledZones,
    ZoneMove,
    decode_mask,
    encode_mask,
    local_replicas,
    mask_of,
    moves_from,
    partitions_in,
    zones_of,
)
from dfs.metadata.sync.discard import Discard
from dfs.metadata.sync.steps import Steps, WriteLocal
from dfs.metadata.sync.synchronise import ATTEMPTS, Synchroniser
from dfs.rpc import calls
from dfs.rpc.mapkeeper import MapKeeper, stale_epoch_error
from dfs.wire.methods import sync_rpc

log = logging.getLogger(__name__)

INTERVAL = 3.0  # seconds between rounds while partitions are unsettled
MIN_PAUSE = 0.05  # the same while refused requests wake the worker
TIMEOUT = 1.0  # seconds for a node's report
BATCH = 512  # partitions that one round pulls, so that a wanted one soon gets its turn


class _ZoneReport(NamedTuple):
    """The reply to `sync.zones`. `moves` is None for a node of release 0.4."""

    unready: int
    moves: dict[ZoneMove, int] | None


class ZoneSettlement(Worker):
    """Runs only while a partition is unsettled."""

    name = "zones"

    def __init__(
        self,
        env: Env,
        keeper: MapKeeper,
        sync: Synchroniser,
        discard: Discard,
        is_clearing: Callable[[int], bool],
    ) -> None:
        """`is_clearing` is that of `KvReplica`. Raises `Corrupt`."""
        super().__init__(env, INTERVAL, first=0.0)
        self._keeper = keeper
        self._sync = sync
        self._discard = discard
        self._is_clearing = is_clearing
        self._silent: dict[str, str] = {}  # zone -> the awaited former replicas that are down
        self._refused: set[str] = set()  # those of these zones for which a request has failed
        self._stored = sync.store.get(ROW)
        self._zones = UnsettledZones(self._stored, keeper())
        self._wanted = 0  # the partitions for which requests wait
        keeper.subscribe(self._map_changed)

    def _map_changed(self, _old: ClusterMap, new: ClusterMap) -> None:
        self._zones.follow(new)
        self.wake()

    def check(self, zone: str | None, partition: int) -> None:
        """Raise `Busy` if a partition is unsettled for a zone, and then settle it first.

        None stands for every zone.
        """
        unsettled_zones = self._zones.unsettled_in(partition)
        if zone is not None:
            unsettled_zones &= {zone}
        if not unsettled_zones:
            return
        self._wanted |= 1 << partition
        self.wake()
        named_zone = min(unsettled_zones.intersection(self._silent) or unsettled_zones)
        advice = "try again"
        if names := self._silent.get(named_zone):
            self._refused.add(named_zone)
            advice = f"bring back or remove {names}, or use the level quorum"
        raise Busy(
            f"the replicas of partition {partition} in zone {named_zone} have changed, and"
            f" {EACH_ZONE if zone is None else LOCAL_QUORUM} waits until the former ones have"
            f" handed over their writes: {advice}"
        )

    def warning(self) -> str:
        """Name the zones that fail requests until the operator acts, or return ""."""
        return "; ".join(
            f"zone {zone} is closed to {LOCAL_QUORUM} and {EACH_ZONE} for some keys: bring back or"
            f" remove {names}"
            for zone, names in self._silent.items()
            if zone in self._refused
        )

    def postponed(self) -> float:
        """See `Worker.postponed`."""
        return 0.0 if self._zones.moves or self.state == FAILED else math.inf

    def is_dormant(self) -> bool:
        """Only a new map unsettles partitions."""
        return not self._zones.moves

    async def run_once(self) -> int:
        """Settle what can be settled, and return the number of those partitions."""
        if before := self._count():
            await self._settle()
            await trio.sleep(MIN_PAUSE)
        if not self._zones.moves:
            self._silent = {}
        self._refused.intersection_update(self._silent)
        if (data := self._zones.encode()) != self._stored:
            await self._sync.run(_storing(data))
            self._stored = data
        waits = (f"; zone {zone} waits for {names}" for zone, names in self._silent.items())
        self.progress = f"{self._count()} partitions are closed to local-quorum{''.join(waits)}"
        return max(0, before - self._count())

    def _count(self) -> int:
        return sum(mask.bit_count() for mask in self._zones.by_zone().values())

    async def _settle(self) -> None:
        zones = self._zones
        me = self._sync.me
        cluster = self._zones.map
        wanted = self._wanted
        self._wanted = 0
        alive = [node for node in zones_of(cluster) if node == me or self._sync.alive(node)]
        # Ask about the moves that wait for no node that is down. If requests want some of those
        # partitions, ask only about them.
        asked = 0
        for move, mask in zones.moves.items():
            asked |= 0 if zones.missing(move, alive, alive) else mask
        asked = asked & wanted or asked
        reports = await self._ask(cluster, alive, asked, wanted)
        if zones.map is not cluster:
            return
        for report in reports.values():
            if report.moves is not None:
                zones.learn(report.moves)
        pulls: dict[int, frozenset[int]] = {}  # partition -> the zone's former replicas
        # COMPAT(0.4): its nodes do not pull, so no node waits for that.
        able = {node for node, report in reports.items() if report.moves is not None}
        for zone, ready in self._handed_over(reports, asked, alive).items():
            settled = []
            for partition in partitions_in(ready):
                local = local_replicas(cluster, zone, partition)
                if all(node in reports and node not in able for node in local):
                    settled.append(partition)
                elif me in local:
                    pulls[partition] = zones.holders_of(zone, partition).intersection(reports)
            zones.settle(zone, mask_of(settled))
        chosen = sorted(pulls)[:BATCH]
        if chosen:
            filled = await self._fill(cluster, {p: pulls[p] for p in chosen}, reports)
            if filled and zones.map is cluster:
                zones.settle(cluster.node(me).zone, filled)
                self.wake()

    def _handed_over(
        self, reports: dict[int, _ZoneReport], asked: int, alive: list[int]
    ) -> dict[str, int]:
        """For each zone, the partitions that have completed step 1."""
        zones = self._zones
        ready = {zone: mask & asked for zone, mask in zones.by_zone().items()}
        silent: dict[str, set[int]] = {}
        for move, mask in zones.moves.items():
            if missing := zones.missing(move, reports, alive):
                ready[move.zone] &= ~mask
                if down := missing.difference(alive):
                    silent.setdefault(move.zone, set()).update(down)
            for node in zones.holders(move).intersection(reports):
                ready[move.zone] &= ~(mask & reports[node].unready)
        self._silent = {
            zone: ", ".join(map(zones.map.name_of, sorted(nodes))) for zone, nodes in silent.items()
        }
        return ready

    async def _fill(
        self,
        cluster: ClusterMap,
        former: dict[int, frozenset[int]],
        reports: dict[int, _ZoneReport],
    ) -> int:
        """Do step 2 for the partitions in `former`, and return those for which it succeeded."""
        sync = self._sync
        zone = cluster.node(self._sync.me).zone
        rows = {p: frozenset(cluster.read_replicas(METADATA, p)) for p in former}
        local = {p: local_replicas(cluster, zone, p) for p in former}
        pulled = await self._transfer(rows, reports, is_pull=True)
        pushed = await self._transfer(local, reports, is_pull=False)
        # A comparison passes over a partition that has moved, and a node that has begun to wait
        # withholds rows. Only the nodes that still report the same map and readiness count.
        later = await self._ask(cluster, list(reports), mask_of(former), 0)
        filled = []
        for p, row in rows.items():
            ready = {node for node, report in later.items() if not report.unready >> p & 1}
            sources = pulled[p] & ready
            has_all = len(sources) >= majority(len(row)) and sources >= former[p] & row
            if has_all and sync.me in sources and len(pushed[p]) >= majority(len(local[p])):
                filled.append(p)
        return mask_of(filled)

    async def _transfer(
        self, nodes: dict[int, frozenset[int]], reports: dict[int, _ZoneReport], *, is_pull: bool
    ) -> dict[int, set[int]]:
        """Pull or push each partition with its `nodes`, and return those that took part."""
        sync = self._sync
        entropy = self._sync.antientropy
        done: dict[int, set[int]] = {p: set() for p in nodes}
        for node, report in reports.items():
            some = [p for p in nodes if node in nodes[p] and not report.unready >> p & 1]
            failed: list[int] = []
            if some and node != sync.me:
                if is_pull:
                    steps = entropy.exchange(
                        node, sync.now(), tables=(REGISTERS,), partitions=some, forced=True,
                        push=False,
                    )  # fmt: skip
                else:
                    steps = entropy.push_partitions(some, node, sync.now(), tables=(REGISTERS,))
                try:
                    failed = (await sync.run(steps, attempts=ATTEMPTS)).failed
                except DfsError as e:
                    self.last_error = f"{self._keeper().name_of(node)}: {e}"
                    continue
            for partition in set(some).difference(failed):
                done[partition].add(node)
        return done

    async def _ask(
        self, cluster: ClusterMap, nodes: list[int], asked: int, wanted: int
    ) -> dict[int, _ZoneReport]:
        """The reports of those nodes that have the same map."""
        reports: dict[int, _ZoneReport] = {}
        request = sync_rpc.SyncZonesRequest(asked=encode_mask(asked), wanted=encode_mask(wanted))

        async def ask(node: int) -> None:
            try:
                reply, _ = await calls.call(
                    self._env.rpc,
                    cluster.address(METADATA, node),
                    sync_rpc.ZONES,
                    request,
                    timeout=TIMEOUT,
                    epoch=cluster.epoch,
                )
            except UnknownMethod:  # COMPAT(0.4): it hands nothing over
                reports[node] = _ZoneReport(0, None)
            except DfsError as e:
                self._keeper.learn(e)
                log.debug("%s does not report its zones: %s", cluster.name_of(node), e)
            else:
                reports[node] = _ZoneReport(decode_mask(reply.unready), moves_from(reply.moves))

        async with trio.open_nursery() as nursery:
            for node in nodes:
                nursery.start_soon(ask, node)
        return dict(sorted(reports.items()))

    def handlers(self) -> dict[str, Handler]:
        """For the node's dispatch table."""
        return dict([calls.serve(sync_rpc.ZONES, self._on_ask)])

    async def _on_ask(
        self, ctx: RequestContext, request: sync_rpc.SyncZonesRequest, _data: memoryview
    ) -> Answer[sync_rpc.SyncZonesReply]:
        sync = self._sync
        asked = decode_mask(request.asked)
        wanted = decode_mask(request.wanted)
        await self._keeper.catch_up(ctx.epoch)
        # After this, the writes that an older map has admitted are in the store.
        await sync.run(_storing(None))
        cluster = self._zones.map
        if ctx.epoch != cluster.epoch:
            raise stale_epoch_error(cluster, ctx.epoch, cluster.epoch)
        if not sync.digests.built(REGISTERS):
            raise Busy("this node is still building its digests")
        unready = asked
        if sync.me not in sync.hints.waiting():  # Those are the old rows of regained partitions.
            unready = mask_of(p for p in partitions_in(asked) if self._is_unready(cluster, p))
        self._discard.hurry(partitions_in(unready & wanted))
        reply = sync_rpc.SyncZonesReply(unready=encode_mask(unready), moves=self._zones.fields())
        return reply, b""

    def _is_unready(self, cluster: ClusterMap, partition: int) -> bool:
        """Whether this node may have writes that no pull from the read replicas would find."""
        sync = self._sync
        if sync.me in cluster.read_replicas(METADATA, partition):
            return sync.pull_first.waiting(partition) or self._is_clearing(partition)
        return bool(sync.digests.total(REGISTERS, partition))


def _storing(data: bytes | None) -> Steps[None]:
    """Store the value of `ROW`. With None, only wait for the writes that are already queued."""
    yield WriteLocal([] if data is None else [(ROW, data)])
