"""A metadata node: composes the store, blobs, journals and volume leaders behind one RPC address.

Recovery dictates the start order: the store, the journals, the volume dispatcher, the witness.
Apart from `EARLY`, no request is served before all of them run. All parts share one nursery, so an
error in any part stops the node instead of leaving it half working.
"""

from collections.abc import Callable, Sequence
from dataclasses import astuple
from functools import partial
from pathlib import Path

import trio

from dfs.auth.audit import AuditDecoder
from dfs.auth.user_status import status_for
from dfs.base.disk_limits import DiskLevel, DiskLimits, DiskWatch
from dfs.base.ids import SYSTEM_VOLUME
from dfs.cluster.map import METADATA, ClusterMap
from dfs.daemon import credential_rollout
from dfs.daemon.client_releases import refuse_if_clients_break
from dfs.daemon.disk_pressure import add_pressure
from dfs.daemon.gc_cycle import GcCycleKeeper
from dfs.daemon.health import Health, failing_workers, watch_disk, watch_map
from dfs.daemon.job_pool import WorkerProcesses, run_dedicated
from dfs.daemon.metrics import MetricsPage, measure_disk_level, measure_members
from dfs.daemon.workers import ListedWorker, lines
from dfs.daemon.workers import handlers as worker_handlers
from dfs.env import Answer, Env, Handler, RequestContext
from dfs.errors import DfsError, DiskFull
from dfs.metadata.admission import Admission
from dfs.metadata.blobs import MAX_HINTS
from dfs.metadata.collector import Collect, Collector, in_process
from dfs.metadata.digests import Op
from dfs.metadata.expiry_host import ExpiryHost
from dfs.metadata.geo_host import GeoHost
from dfs.metadata.health_host import HealthHost
from dfs.metadata.intents.ring import RING_SIZE
from dfs.metadata.intents.witness import Witness
from dfs.metadata.journal.host import JournalHost
from dfs.metadata.kv.actors import ACTORS_ROW
from dfs.metadata.kv.keyspaces.sweep import KeyspaceSweep
from dfs.metadata.kv.replica import Reply, Request
from dfs.metadata.kv.service import KvService
from dfs.metadata.leader.checkpoints.checkpoint import process_builder
from dfs.metadata.leader.routing import TreeBuilder, VolumeDispatcher
from dfs.metadata.loops import life_loops, loops
from dfs.metadata.maps.boot import BootGuard
from dfs.metadata.maps.membership import NodeMembership
from dfs.metadata.maps.recovery import ForcedRecoverySteps
from dfs.metadata.maps.redundancy import Redundancy
from dfs.metadata.metrics import measure, measure_keyspaces
from dfs.metadata.presence import MetadataPresence
from dfs.metadata.readiness import MetadataReadiness
from dfs.metadata.recode_host import RecodeHost
from dfs.metadata.space_survey import SpaceSurvey
from dfs.metadata.store.engine import DEFAULTS, Store
from dfs.metadata.store.options import LsmOptions
from dfs.metadata.sums.service import CLEANING_JOB, SumsService
from dfs.metadata.sums.stores import SumsInMemory, SumsOnDisk, SumsStore
from dfs.metadata.sync.copies import CopyService
from dfs.metadata.sync.discard import Discard
from dfs.metadata.sync.doubtful_service import DoubtfulService
from dfs.metadata.sync.handoff import BlobHandoff
from dfs.metadata.sync.repair import OWN
from dfs.metadata.sync.scrub import StoreScrub
from dfs.metadata.sync.steps import Steps, WriteLocal
from dfs.metadata.sync.synchronise import Synchroniser
from dfs.metadata.sync.workers import AntiEntropyWorker
from dfs.metadata.sync.workers import workers as sync_workers
from dfs.metadata.sync.zones import ZoneSettlement
from dfs.metadata.user_history import UserHistoryService
from dfs.rpc import calls
from dfs.rpc.blobs import BlobClient
from dfs.rpc.budget import WriteBudget
from dfs.rpc.endpoint import RpcEndpoint
from dfs.rpc.mapkeeper import MapKeeper
from dfs.system.git_commit import COMMIT
from dfs.version import VERSION, is_earlier
from dfs.wire.methods import auth_rpc, gc_rpc, lsm_rpc, map_rpc, node_rpc
from dfs.wire.reports.node_status import LimitUse, NodeSpace, NodeStatus, RedundancyStatus

# Served before a majority has recorded this start, because the other nodes may still have to join.
EARLY = (
    node_rpc.PING,
    map_rpc.GET,
    node_rpc.STATUS,
    node_rpc.SPACE,
    node_rpc.SURVEY,
    node_rpc.BOOT,
    node_rpc.LINEAGE,
    auth_rpc.AUTHORITY,
    auth_rpc.INVITE,
    auth_rpc.JOIN,
)
LEAST_RESERVE = 8 << 20  # bytes
MOST_RESERVE = 5 * (32 << 20)  # one table of each input of a merge, and of its output


class MetadataNode:
    """One metadata node, with the number `number` in the cluster map.

    Daemons pass a `MapKeeper` as `get_map`, and the node takes part in map changes. Simulations of
    a fixed cluster pass a plain function; the node then runs no gossip, boot check or repair.
    """

    boot_class: type[BootGuard] = BootGuard
    life_class: type[NodeMembership] = NodeMembership
    journals_class: type[JournalHost] = JournalHost
    redundancy_class: type[Redundancy] = Redundancy

    def __init__(
        self,
        env: Env,
        number: int,
        get_map: Callable[[], ClusterMap],
        *,
        builder: TreeBuilder | None = None,
        collect: Collect | None = None,
        reserve: int = 0,
        ring: int = RING_SIZE,
        hosts_jobs: bool = False,
        index_bytes: int = DEFAULTS.index_bytes,
    ) -> None:
        """Nothing is opened before `run`.

        `builder` and `collect` override how checkpoints and GC cycles are run. `reserve` limits the
        bytes set aside for work on a full disk. `ring` is the size of a new intent log. Only a node
        that `hosts_jobs` starts the processes for geo-replication, the health log and erasure
        conversion. `index_bytes` is that of `LsmOptions`.
        """
        self._index_bytes = index_bytes
        self._hosts_jobs = hosts_jobs
        self._ring = ring
        self._reserve = reserve
        self._env = env
        self._number = number
        self._get_map = get_map
        self._builder = builder
        self._collect = collect
        self._started = 0.0
        self._disk_watch = DiskWatch(
            DiskLimits(),
            env.disk.usage,
            env.disk.path(),
            credit=True,
            monotonic=env.clock.monotonic,
        )
        self.health = Health(env.clock)
        self._health_host = HealthHost(env, number, get_map, self.is_up)
        self.store: Store
        self.journals: JournalHost
        self.homes: VolumeDispatcher
        self.witness: Witness
        self.kv: KvService
        self.sync: Synchroniser
        self.workers: tuple[ListedWorker, ...] = ()
        self.metrics_address = ""
        self.rounds: GcCycleKeeper
        self.entropy: AntiEntropyWorker | None = None
        self.boot: BootGuard | None = None
        self.life: NodeMembership | None = None
        self.presence: MetadataPresence | None = None
        self.redundancy: Redundancy | None = None

    async def run(
        self,
        address: str,
        *,
        task_status: trio.TaskStatus[str] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Recover, serve `address` until cancelled; reports the bound address when it serves.

        Raises `StoreFailed` or `Corrupt` when the data directory cannot be trusted, `ConfigError`
        when the address cannot be bound.
        """
        env = self._env
        self._started = env.clock.monotonic()
        self.store = store = await Store.open(env, options=self._options())
        self.rounds = rounds = GcCycleKeeper(env.disk, self._disk_watch.level)
        await rounds.load()
        # A full disk still accepts blobs: they are checkpoints, which let journals be trimmed.
        self.sync = sync = Synchroniser(
            env, self._number, self._get_map, store, write=self._write_kv_rows, alive=self.is_up,
            admit_move=self._disk_watch.check_move, known_round=lambda: rounds.now,
            is_clearing=lambda partition: self.kv.registers.is_clearing(partition),
            may_patch=self._may_patch,
        )  # fmt: skip
        sync.load()
        self._discard = Discard(env, sync, lambda: self.kv.keyspaces.catalog())
        self._zones: ZoneSettlement | None = None
        if isinstance(self._get_map, MapKeeper):
            self._zones = ZoneSettlement(
                env, self._get_map, sync, self._discard,
                lambda partition: self.kv.registers.is_clearing(partition),
            )  # fmt: skip
        self.blobs = blobs = sync.blobs
        self._inflight = inflight = WriteBudget()
        self.kv = kv = KvService(
            env, self._number, self._get_map, store,
            digests=sync.digests, hints=sync.keeper, is_up=self.is_up,
            admit=self._admit, waiting=sync.pull_first.waiting, inflight=inflight,
            admit_user=self._admit_user,
            is_nearly_full=self._disk_watch.refuses_keys, on_stored=self._disk_watch.charge_keys,
            on_refusal=self._disk_watch.note_refused_keys,
            on_lone_write=self._discard.expect_entries,
            check_clients=partial(refuse_if_clients_break, env.rpc, self._get_map),
            recent_pause=self._recent_pause,
            check_zone=self._zones.check if self._zones else lambda zone, partition: None,
        )  # fmt: skip
        await kv.keyspaces.load(is_new=store.get(ACTORS_ROW) is None)
        self.journals = journals = self.journals_class(env, self._number, self._get_map)
        client = BlobClient(env.rpc, self._get_map, env.clock, inflight=inflight)
        builder = self._builder or process_builder(env.processes, self._get_map, client)
        self.homes = homes = VolumeDispatcher(
            env, self._number, self._get_map, journals, client, store,
            builder=builder, is_up=self.is_up, disk_fault=lambda: self.health.disk_fault,
            is_short_of_space=lambda: self._disk_watch.level() >= DiskLevel.BACKFILL,
            format_permit=self._format_permit,
        )  # fmt: skip
        self.witness = witness = Witness(
            env, self._number, self._get_map, journals, homes, self._ring
        )
        scrub = StoreScrub(env, store)
        collect = self._collect or in_process(env, self._get_map)
        self.collector = collector = Collector(
            env, homes, self._get_map, collect, holds=journals.forks.descriptions
        )
        self.geo = GeoHost(
            env,
            self._number,
            homes,
            self._get_map,
            lambda: kv.format.allows_format_6,
            will_run=self._hosts_jobs,
        )
        self.workers = (*loops(env.clock, store, journals, homes), scrub, collector)
        summing = WorkerProcesses(1)  # Checkpoints and GC cycles never wait for it.
        sums = self._sums_service(client, summing)
        self._watch_health()
        doubtful = DoubtfulService(sync, kv.keyspaces.catalog)
        self.health.advise(doubtful.warning, code="KEYS_DOUBTFUL")
        if self._zones is not None:
            self.health.advise(self._zones.warning, code="QUORUM_PARTIAL")
        handlers: dict[str, Handler] = {
            **self._own_handlers(),
            **worker_handlers(lambda: self.workers),
            **credential_rollout.handlers(env.disk, env.rpc),
            **rounds.handlers(),
            **blobs.handlers(),
            **journals.handlers(),
            **homes.handlers(),
            **UserHistoryService(env, homes, client).handlers(),
            **witness.handlers(),
            **collector.handlers(),
            **sums.handlers(),
            **self.geo.handlers(),
            **Admission(env, self._get_map).handlers(),
            **kv.handlers(),
            **sync.handlers(),
            **doubtful.handlers(),
            **(self._zones.handlers() if self._zones else {}),
            **CopyService(sync, self._seal, self._unpushed).handlers(),
        }
        keeper = self._get_map
        async with summing, trio.open_nursery() as nursery:
            sums.start(nursery)
            nursery.start_soon(store.run)
            await kv.format.record_creation()  # The replies to `node.boot` need the level.
            nursery.start_soon(scrub.run)
            if isinstance(keeper, MapKeeper):
                await self._serve_as_member(keeper, nursery, address, handlers, task_status)
            else:
                await nursery.start(journals.run)
                await nursery.start(homes.run)
                await nursery.start(witness.run)
                await nursery.start(kv.run)
                self._start_kv_workers(nursery)
                self.health.starting = ""
                await env.rpc.serve(address, handlers, started=task_status.started)

    def _own_handlers(self) -> dict[str, Handler]:
        survey = SpaceSurvey(self._env.rpc, self._get_map)
        return dict(
            [
                calls.serve(node_rpc.PING, self._ping),
                calls.serve(map_rpc.GET, self._map_get),
                calls.serve(node_rpc.STATUS, self._status),
                calls.serve(node_rpc.SPACE, self._space),
                calls.serve(node_rpc.FORMAT, self._format),
                calls.serve(node_rpc.RELEASES, self._releases),
                calls.serve(node_rpc.SURVEY, survey.on_space),
                calls.serve(lsm_rpc.REPORT, self._lsm),
                calls.serve(gc_rpc.COMPACT, self._compact),
                calls.serve(node_rpc.HEALTH_REPORT, self._health_host.on_report),
                calls.serve(node_rpc.HEALTH_AUDITS, self._health_host.on_audits),
            ]
        )

    def _sums_service(self, blobs: BlobClient, processes: WorkerProcesses) -> SumsService:
        env = self._env
        tables: SumsStore = SumsInMemory(blobs)
        if not self._hosts_jobs:
            return SumsService(env, self._number, self._get_map, tables)
        tables = SumsOnDisk(Path(env.disk.path("sums")), processes, self._get_map)

        async def clean(volume: bytes) -> None:
            arguments = self._get_map().encode(), self._number, volume
            await run_dedicated(trio.sleep_forever, CLEANING_JOB, *arguments)

        return SumsService(env, self._number, self._get_map, tables, clean)

    async def _serve_as_member(
        self,
        keeper: MapKeeper,
        nursery: trio.Nursery,
        address: str,
        handlers: dict[str, Handler],
        task_status: trio.TaskStatus[str],
    ) -> None:
        """Serve as a member of a cluster whose map can change.

        Until a majority has recorded this start (`maps/boot.py`), only `EARLY` methods are served.
        """
        env = self._env
        number = self._number
        store = self.store
        self.boot = boot = self.boot_class(env, number, keeper().node(number), keeper, store)
        sync = self.sync
        self.life = life = self.life_class(
            env, number, keeper, store, self.journals, self.homes, sync.push,
            self.is_up, self._chunkserver_is_gone, hints=sync.blobs.hints,
            keeps_copies=self._discard.keeps_copies,
            sealed_epoch=lambda: self.kv.registers.sealed_epoch,
        )  # fmt: skip
        synchronising = sync_workers(env, sync, self._lost_registers)
        discard = self._discard
        handoff = BlobHandoff(env, sync, discard.wake)
        self.workers += (*life_loops(env.clock, life), *synchronising, handoff, discard)
        boot.begin()
        recovery = ForcedRecoverySteps(env, number, keeper)
        recovery.forget_forks()
        await self.journals.open()
        boot.load_lineage(self.journals)
        entropy, hints, _, _, repair = synchronising

        def returned(node: int) -> None:
            entropy.returned(node)
            hints.returned(node)
            repair.returned(node)
            discard.returned(node)
            handoff.wake()

        self.presence = presence = MetadataPresence(
            env, number, keeper, boot=boot.boot, load=self._load,
            returned=returned, usurped=boot.on_superseded,
            silent=lambda: bool(self.health.disk_fault),
        )  # fmt: skip
        self.redundancy = redundancy = self.redundancy_class(
            env, number, keeper, life.maps, presence.gossip.members
        )
        self.workers += (redundancy,)
        handlers |= life.handlers() | presence.handlers()
        real = life.guarded(handlers) | boot.handlers()
        early = {method.name: real[method.name] for method in EARLY}
        real = recovery.fenced(real) | early
        serving = boot.gate(real) | early
        nursery.start_soon(partial(env.rpc.serve, address, serving, started=task_status.started))
        self.health.starting = f"starting. {boot.waits_for()}"
        await boot.check()
        await self.kv.format.adopt(boot.heard_format)
        await nursery.start(self.journals.run)
        await recovery.take_journals(self.journals)
        await nursery.start(self.homes.run)
        await nursery.start(self.witness.run)
        await nursery.start(self.kv.run)
        await nursery.start(life.run)
        await sync.start()
        self.entropy = entropy
        entropy.expect_exchanges(keeper())
        keeper.subscribe(entropy.map_changed)
        keeper.subscribe(repair.map_changed)
        keeper.subscribe(discard.map_changed)
        keeper.subscribe(redundancy.map_changed)
        for worker in (*synchronising, handoff, discard, redundancy, self.collector):
            nursery.start_soon(worker.run)
        nursery.start_soon(self.collector.watch_disks)
        self._start_kv_workers(nursery)
        if self._hosts_jobs:
            recode = RecodeHost(env, number, self.homes, keeper)
            expiry = ExpiryHost(env, number, self.homes, keeper, self.kv.registers.ledger)
            self.workers += (self.geo, self._health_host, recode, expiry)
            nursery.start_soon(recode.run)
            nursery.start_soon(expiry.run)
            nursery.start_soon(self.geo.run)
            nursery.start_soon(self._health_host.run)
        nursery.start_soon(presence.run)
        readiness = MetadataReadiness(env.rpc, sync, self.journals, synchronising[0])
        self.health.catching_up = readiness.obstacle
        if self.metrics_address:  # where a probe may be waiting
            readiness.start(nursery)
        serving.update(real)  # the server looks methods up in this very dict
        boot.admitted.set()
        self.health.starting = ""
        await boot.run()

    def _start_kv_workers(self, nursery: trio.Nursery) -> None:
        sweep = KeyspaceSweep(self._env, self.store, self.kv.replica, self.kv.keyspaces)
        self.workers += (sweep,)
        nursery.start_soon(self.kv.format.run)
        nursery.start_soon(self.kv.keyspaces.run)
        nursery.start_soon(sweep.run)
        if self._zones is not None:
            self.workers += (self._zones,)
            nursery.start_soon(self._zones.run)

    async def _write_kv_rows(self, requests: Sequence[Request]) -> list[Reply]:
        return await self.kv.replica.write(requests)

    def _seal(self, epoch: int) -> list[Op]:
        if self.life is not None:
            self.life.seal_release.wake()
        return self.kv.registers.seal(epoch)

    def _unpushed(self) -> set[int]:
        return set() if self.life is None else self.life.rebalance.unpushed()

    def _lost_registers(self) -> Steps[None]:
        """Switch to a new KV actor. Later writes queue behind this change."""
        self.kv.registers.actors.renew()
        yield WriteLocal(())

    def _options(self) -> LsmOptions:
        """A reserve as large as the store, up to what a merge can need; small nodes need little."""
        if not self._reserve:
            return LsmOptions(own=OWN, index_bytes=self._index_bytes)
        disk = self._env.disk
        held = 0
        for name in disk.listdir("lsm"):
            file = disk.open(f"lsm/{name}")
            held += file.size()
            file.close()
        reserve = min(self._reserve, max(LEAST_RESERVE, held))
        return LsmOptions(own=OWN, index_bytes=self._index_bytes, reserve_bytes=reserve)

    def _admit(self, size: int) -> None:
        """Raise `DiskFull` or `Busy` if a client's value of that size cannot be accepted now."""
        self._disk_watch.check_write(size)
        self._inflight.check(size)

    def _admit_user(self, size: int) -> None:
        """Like `_admit`, but leave room for volumes and for the cluster's own keys."""
        self._disk_watch.check_keys(size)
        self._inflight.check(size)

    def is_up(self, node: int) -> bool:
        """Whether metadata node `node` answers, as far as gossip knows."""
        return self.presence is None or self.presence.is_up(node)

    def _recent_pause(self) -> float:
        return 0.0 if self.presence is None else self.presence.gossip.recent_pause()

    def _chunkserver_is_gone(self, node: int) -> bool:
        return self.presence is not None and self.presence.lacks_chunkserver(node)

    def _load(self) -> float:
        return float(self.kv.statistics().get("under_way", 0))

    def measure(self, page: MetricsPage) -> None:
        """Write the current metrics to `page`."""
        measure(
            page,
            self._get_map(),
            self._number,
            store=self.store.statistics(),
            journals=self.journals.statistics(),
            homes=self.homes.statistics(),
            intents=self.witness.statistics(),
            kv={**self.kv.statistics(), **self.sync.statistics()},
            collector=self.collector.statistics(),
            waits=len(self._redundancy().get("waits", ())),
        )
        measure_keyspaces(page, self.kv.keyspaces.statistics())
        self.geo.measure(page)
        if self.presence is not None:
            measure_members(page, self._get_map(), self.presence.gossip.status)
        page.workers(self.workers)
        measure_disk_level(page, self._disk_watch.level().label)

    def audit_decoders(self) -> dict[str, AuditDecoder]:
        """The functions that describe this node's changes in the audit log, by RPC name."""
        from dfs.metadata.audit.decoders import audit_decoders  # slow to import, and rarely needed

        return audit_decoders(self._get_map, lambda: self.kv.keyspaces.ledger.catalog)

    def backlogs(self) -> dict[str, int]:
        """Return the number of partitions that this node has yet to send to new replicas."""
        return {} if self.life is None else {"rebalance": self.life.rebalance.left}

    def _redundancy(self) -> RedundancyStatus:
        return self.redundancy.report() if self.redundancy is not None else {}

    def _watch_health(self) -> None:
        store = self.store
        journals = self.journals
        keeper = self._get_map
        health = self.health

        def quarantined() -> str:
            names = ", ".join(store.quarantined)
            return names and f"quarantined tables: {names}"

        health.add(
            lambda: store.failed and f"the store accepts no writes: {store.failed}",
            code="DISK_FAILED",
        )
        health.add(
            lambda: f"the journals stopped: {e}" if (e := journals.failed) else "",
            code="DISK_FAILED",
        )
        health.add(quarantined, code="REPLICA_CORRUPT")
        watch_disk(health, self._env.disk, self._disk_watch)
        health.add(lambda: failing_workers(self.workers), code="WORKER_FAILED")
        if isinstance(keeper, MapKeeper):
            watch_map(health, keeper)

    def _lsm(
        self, _ctx: RequestContext, _request: tuple[()], _data: memoryview
    ) -> Answer[lsm_rpc.LsmReply]:
        return lsm_rpc.LsmReply(report=self.store.lsm()), b""

    def _ping(
        self, _ctx: RequestContext, _request: tuple[()], _data: memoryview
    ) -> Answer[node_rpc.PingReply]:
        node_map = self._get_map()
        node_id = node_map.node(self._number).node_id
        reply = node_rpc.PingReply(
            role=METADATA, number=self._number, node_id=node_id, map_epoch=node_map.epoch
        )
        return reply, b""

    def _format(
        self, _ctx: RequestContext, _request: tuple[()], _data: memoryview
    ) -> Answer[node_rpc.NodeFormatReply]:
        # The system volume has no mirrors or sites, so only this cluster can refuse its permit.
        is_refused = self._format_permit(SYSTEM_VOLUME) is False
        return node_rpc.NodeFormatReply(accepts_format_6=not is_refused), b""

    def _clients(self) -> tuple[node_rpc.ClientRelease, ...]:
        rpc = self._env.rpc
        return rpc.client_releases() if isinstance(rpc, RpcEndpoint) else ()

    def _releases(
        self, _ctx: RequestContext, _request: tuple[()], _data: memoryview
    ) -> Answer[node_rpc.NodeReleasesReply]:
        return node_rpc.NodeReleasesReply(self._clients()), b""

    def _may_patch(self) -> bool:
        return self.kv.format.allows_format_6

    def _format_permit(self, volume: bytes) -> bool | None:
        return self.kv.format.allows_format_6 and self.geo.peers_accept_format_6(volume)

    def _map_get(
        self, _ctx: RequestContext, _request: map_rpc.MapGetRequest, _data: memoryview
    ) -> Answer[map_rpc.MapGetReply]:
        return map_rpc.MapGetReply(map=self._get_map().encode()), b""

    def _journals_full(self) -> bool:
        try:
            self.journals.check()
        except DfsError as e:
            return isinstance(e, DiskFull)
        return False

    def _space_fields(self) -> NodeSpace:
        """The fields of `node.space`. They are polled often, so none may visit all volumes."""
        total, free = self._env.disk.usage()
        return {
            "disk_total": total,
            "disk_free": free,
            "disk_level": self._disk_watch.level().label,
            "disk_room": self._disk_watch.room(),
            "disk_path": self._env.disk.path(),
            "disk_limits": astuple(self._disk_watch.limits),
            "compacting": self.store.is_reclaiming,
            "time_ns": self._env.clock.time_ns(),
            "refused": self._disk_watch.refused,
            "journals_full": self._journals_full(),
            "gives_back": self.collector.can_free_space,
            "searched": self.collector.searched,
            "freed_in": self.collector.freed_in,
            "reclaimable": self.collector.reclaimable,
        }

    def _space(
        self, ctx: RequestContext, _request: tuple[()], _data: memoryview
    ) -> Answer[node_rpc.NodeSpaceReply]:
        space = self._space_fields()
        add_pressure(space, self._disk_watch)
        return node_rpc.NodeSpaceReply(space=status_for(ctx.grants, space)), b""

    async def _compact(
        self, _ctx: RequestContext, request: gc_rpc.GcCompactRequest, _data: memoryview
    ) -> Answer[tuple[()]]:
        await self.blobs.reclaim(request.size)
        return (), b""

    def _limits(self, index_needed: int, index_budget: int) -> tuple[LimitUse, ...]:
        """Return (what, used, limit) of each limit that `LIMIT_NEAR` watches on this node."""
        needed = index_needed >> 20
        budget = max(1, index_budget >> 20)
        return (
            *self.homes.limits(),
            ("MiB of index memory (option index-memory)", needed, budget),
            ("tree nodes held for other nodes", len(self.blobs.hints), MAX_HINTS),
        )

    def _status(
        self, ctx: RequestContext, _request: tuple[()], _data: memoryview
    ) -> Answer[node_rpc.NodeStatusReply]:
        node_map = self._get_map()
        older = [client for client in self._clients() if is_earlier(client.release, VERSION)]
        errors = [(self.health.exit_reason, 1)] if self.health.exit_reason else []
        errors += [(f"table {name} is quarantined", 1) for name in self.store.quarantined]
        errors += [(text, 1) for text in (*self.store.errors, *self.blobs.errors)]
        errors += self.journals.errors.items()
        if isinstance(self._get_map, MapKeeper):
            errors += self._get_map.errors()
        statistics = self.store.statistics()
        used = statistics["bytes"] + statistics["memtable_bytes"]  # of which the log has a copy
        used += self.journals.statistics().get("bytes", 0)
        status: NodeStatus = {
            "role": METADATA,
            "number": self._number,
            "name": node_map.node(self._number).name,
            "map_epoch": node_map.epoch,
            "version": VERSION,
            "commit": COMMIT,
            "uptime": self._env.clock.monotonic() - self._started,
            **self._space_fields(),
            "used": used,
            "errors": tuple(errors),
            **self.health.fields(),
            "peer_disk_faults": () if self.presence is None else self.presence.disk_faults(),
            "unreachable": () if self.presence is None else self.presence.gossip.unreachable(),
            "cut_links": () if self.presence is None else self.presence.gossip.cut_links(),
            "format": self.kv.format.in_use,
            "older_clients": tuple(older),
            "old_clients": tuple((x.name, x.host, x.volumes) for x in older if not x.release),
            "starved_for": self.homes.fitness.starved_for(),
            "gc_held_up": self.collector.held_up(),
            "history_counted": self.collector.history_counted,
            "history_at_risk": self.collector.report.get("at_risk", ()),
            "clocks_behind": self.collector.report.get("clocks_behind", 0.0),
            "checks_since": self._health_host.since,
            "refilling": self.entropy is not None and self.entropy.is_behind(),
            "has_audits": bool(self._health_host.audits),
            "workers": lines(self.workers),
            "metrics": self.metrics_address,
            "forks": tuple(self.journals.forks.open()),
            "lenient": credential_rollout.is_lenient(self._env.rpc),
            "volumes": tuple(self.homes.status()),
            "limits": self._limits(statistics["index_needed"], statistics["index_budget"]),
            "store": statistics,
            "kv": self.kv.statistics(),
            "keyspaces": self.kv.keyspaces.statistics(),
            "sync": self.sync.statistics(),
            "life": self.life.status() if self.life is not None else {},
            "redundancy": self._redundancy(),
        }
        if self.boot is not None and not self.boot.admitted.is_set():
            status["needs_nodes"] = self.boot.needed(node_map)
        return node_rpc.NodeStatusReply(status=status_for(ctx.grants, status)), b""
