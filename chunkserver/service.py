"""`ChunkNode`, which assembles a chunkserver from its parts and runs them.

`handlers.py` serves the writes and reads, `store/segments.py` stores the chunks, and `status.py`
reports the state.
"""

import logging

import trio

from dfs.auth.audit import AuditDecoder
from dfs.auth.user_status import status_for
from dfs.chunkserver.accounts import UserAccounts
from dfs.chunkserver.boot import ChunkBoot
from dfs.chunkserver.foreground import ForegroundLoad
from dfs.chunkserver.format_lock import ChunkFormatLock
from dfs.chunkserver.handlers import ChunkHandlers
from dfs.chunkserver.metrics import measure
from dfs.chunkserver.page_lanes import LaneFiles, PageService
from dfs.chunkserver.presence import ChunkPresence
from dfs.chunkserver.readiness import ChunkReadiness
from dfs.chunkserver.relay import RelayHandlers
from dfs.chunkserver.replication.catchup import CatchUp
from dfs.chunkserver.replication.handover import HandOver
from dfs.chunkserver.replication.peers import ChunkPeers
from dfs.chunkserver.replication.rebuild import FragmentRebuilder
from dfs.chunkserver.replication.repair import Repair
from dfs.chunkserver.replication.scrub import Scrub
from dfs.chunkserver.replication.transfers import RepairRate
from dfs.chunkserver.settings import SettingsPoller
from dfs.chunkserver.short_circuit import ShortCircuitServer
from dfs.chunkserver.status import ROLE, ChunkserverStatus
from dfs.chunkserver.store.compaction import Compaction
from dfs.chunkserver.store.corruptions import CorruptionLog
from dfs.chunkserver.store.segments import ChunkStoreOptions, SegmentStore
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.daemon import credential_rollout
from dfs.daemon.arrivals import ArrivalLog
from dfs.daemon.disk_pressure import add_pressure
from dfs.daemon.gc_cycle import GcCycleKeeper
from dfs.daemon.gossip_driver import next_boot
from dfs.daemon.health import Health, failing_workers, watch_disk, watch_map
from dfs.daemon.metrics import MetricsPage
from dfs.daemon.workers import handlers as worker_handlers
from dfs.env import Answer, Env, Handler, Priority, RequestContext
from dfs.errors import DfsError, StoreFailed
from dfs.rpc import calls
from dfs.rpc.mapkeeper import MapKeeper
from dfs.wire.methods import chunk_rpc, gc_rpc, map_rpc, node_rpc, reg_rpc
from dfs.wire.reports.node_status import NodeStatus

log = logging.getLogger(__name__)

TRIAL = "trial"  # the file that tests whether a failed disk accepts writes again
MIN_TRIAL_PAUSE, MAX_TRIAL_PAUSE = 1.0, 60.0  # seconds


class ChunkNode:
    """One chunkserver. The store, the workers and the handlers exist once `recover` has run."""

    store_class: type[SegmentStore] = SegmentStore
    handlers_class: type[ChunkHandlers] = ChunkHandlers

    def __init__(
        self,
        env: Env,
        number: int,
        keeper: MapKeeper,
        *,
        options: ChunkStoreOptions | None = None,
        gossip: bool = True,
    ) -> None:
        """`number` is the node's in the map.

        Simulations turn off `gossip`, and with it boot numbers and the polling of settings.
        """
        self._env = env
        self._number = number
        self._keeper = keeper
        self._options = options
        self._gossip = gossip
        self.health = Health(env.clock)
        self.run_id = env.random.getrandbits(62)
        self.peers = ChunkPeers(env, number, keeper)
        self.settings = SettingsPoller(env.rpc, number, keeper)
        self.cycles = GcCycleKeeper(env.disk, lambda: self.store.disk_watch.level())
        self.short_circuit = ShortCircuitServer(env, self.run_id, number)
        self._lane_files = LaneFiles(env.disk)
        self.foreground = ForegroundLoad(env.clock, env.rpc)
        self._format = ChunkFormatLock(env.disk)
        self.metrics_address = ""
        self.presence: ChunkPresence | None = None

    async def recover(self) -> None:
        """Load the GC cycle and the store from the disk, and create the parts that use them."""
        env = self._env
        peers = self.peers
        started = self._env.clock.monotonic()
        await self.cycles.load()
        arrivals = ArrivalLog(self.run_id, lambda: self.cycles.now, self._gc_candidates)
        self.store: SegmentStore = await self.store_class.open(
            env,
            self._options,
            on_put=arrivals.note,
            on_unlink=self._close_segment,
            on_progress=self._show_progress,
        )
        store = self.store
        self.pages = PageService(store.index, self._lane_files, self.foreground.note_request)
        self.accounts = UserAccounts(
            env.clock.monotonic, store.disk_watch.room, store.has, self._request_gc
        )
        contended = self.foreground.is_active
        rate = RepairRate(env.clock, lambda: self.settings.current.repair_rate, contended)
        self.rebuilder = FragmentRebuilder(env, peers)
        self.corruptions = CorruptionLog(env)
        self.repair = Repair(
            env, store, peers, self.rebuilder, rate, self._wake_hand_over, self._note_corruption
        )
        self.scrub = Scrub(
            env,
            store,
            self.repair.handle_corrupt,
            interval=lambda: self.settings.current.scrub_period,
            contended=contended,
        )
        self.catch_up = CatchUp(env, store, peers, self.rebuilder, self._peer_status, rate)
        self.hand_over = HandOver(env, store, peers, self.repair.verify, rate)
        self.compaction = Compaction(env, store, self.repair.handle_corrupt)
        self.workers = (self.repair, self.catch_up, self.hand_over, self.scrub, self.compaction)
        self.chunk_handlers = self.handlers_class(
            env, self.run_id, self._keeper, peers, store, self.cycles, arrivals, self.accounts,
            self.repair, self.catch_up, self.hand_over, self.health,
        )  # fmt: skip
        put = self.chunk_handlers.table()[chunk_rpc.PUT.name]
        self.relay = RelayHandlers(env.rpc, peers, store, put)
        self._status = ChunkserverStatus(
            env, started, self.health, peers, store, self.accounts, self.repair, self.catch_up,
            self.hand_over, self.scrub, self.rebuilder, self.workers,
        )  # fmt: skip

    async def run(
        self, address: str, *, task_status: trio.TaskStatus[str] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Recover the store, report the bound address, and serve until cancelled.

        Raises `StoreFailed` if the disk is unusable, and `ConfigError` if the address is.
        """
        env = self._env
        await self.recover()
        await self._format.adopt(self._keeper().founding_format)
        await self._queue_repairs()
        boot = await self._join_gossip() if self._gossip else None
        self._watch_health()
        readiness = ChunkReadiness(self.peers, self.store.index, self.catch_up, env.disk)
        self.health.catching_up = readiness.obstacle
        unsubscribe = self._keeper.subscribe(self._map_changed)
        try:
            async with trio.open_nursery() as nursery:
                for worker in self.workers:
                    nursery.start_soon(worker.run)
                if self.presence is not None:
                    nursery.start_soon(self._gossip_while_writable, self.presence)
                if boot is not None:
                    nursery.start_soon(boot.run)
                    nursery.start_soon(self.settings.run)
                if self.metrics_address:  # where a probe may be waiting
                    nursery.start_soon(readiness.run)
                nursery.start_soon(self.relay.run)
                nursery.start_soon(self.short_circuit.run)
                nursery.start_soon(self._exit_when_disk_recovers)
                nursery.start_soon(self.cycles.ask, env.rpc, self._metadata_nodes)
                self.health.starting = ""
                await env.rpc.serve(address, self.handlers(), started=task_status.started)
        finally:
            unsubscribe()
            self._lane_files.clear()
            with trio.move_on_after(10, shield=True):
                try:
                    await self.store.close()
                except DfsError as e:  # the next start only has more to verify
                    log.warning("the store was not closed cleanly: %s", e)

    def handlers(self) -> dict[str, Handler]:
        """Return the handlers of all requests, by RPC name."""
        own = [
            calls.serve(node_rpc.PING, self._ping),
            calls.serve(map_rpc.GET, self._get_map),
            calls.serve(node_rpc.STATUS, self._get_status),
            calls.serve(node_rpc.SPACE, self._get_space),
            calls.serve(gc_rpc.COMPACT, self._compact),
            calls.serve(reg_rpc.FORMAT, self._format.on_survey),
        ]
        return {
            **dict(own),
            **self.foreground.watch(self.chunk_handlers.table() | self.relay.table()),
            **self.pages.handlers(),
            **self.short_circuit.handlers(),
            **self.cycles.handlers(),
            **worker_handlers(lambda: self.workers),
            **credential_rollout.handlers(self._env.disk, self._env.rpc),
            **({} if self.presence is None else self.presence.handlers()),
        }

    def status(self) -> NodeStatus:
        """Return the fields of `node.status`."""
        unreachable = () if self.presence is None else self.presence.gossip.unreachable()
        return self._status.fields(self.metrics_address) | {
            "peer_disk_faults": () if self.presence is None else self.presence.disk_faults(),
            "unreachable": unreachable,
            "cut_links": () if self.presence is None else self.presence.gossip.cut_links(),
            "run": self.run_id,
            "repair_rate": self.settings.current.repair_rate,
            "out_after": self.settings.current.out_after,
            "corruptions": tuple(self.corruptions.recent()),
        }

    def audit_decoders(self) -> dict[str, AuditDecoder]:
        """None are needed: the declarations of its methods describe their changes."""
        return {}

    def backlogs(self) -> dict[str, int]:
        """Return the number of chunks that each kind of background work has left."""
        return {
            "catch-up": self.catch_up.waiting,
            "hand-over": self.hand_over.foreign(),
            "repair": self.repair.backlog() - len(self.repair.lost),
        }

    def measure(self, page: MetricsPage) -> None:
        """Write the current metrics to a page."""
        served_bytes = self.chunk_handlers.served_bytes + self.pages.served_bytes
        local_bytes = self.foreground.local_bytes
        measure(page, self._status, self.presence, served_bytes, local_bytes, self.pages.reads)

    def _close_segment(self, number: int) -> None:
        self.short_circuit.revoke(number)
        self._lane_files.forget(number)

    def _show_progress(self, progress: str) -> None:
        self.health.starting = f"starting: loading data from disk ({progress})"

    async def _queue_repairs(self) -> None:
        store = self.store
        for text in store.recovery.notes:
            log.info("recovery: %s", text)
        for text in store.recovery.errors:
            log.error("recovery: %s", text)
        if store.recovery.suspects:  # A hint between two drops would declare the rest intact.
            await store.drop(chunk_id for chunk_id, _ in store.recovery.suspects)
        for chunk_id, reason in store.recovery.suspects:
            log.warning("recovery: chunk %s was written before a crash: %s", chunk_id.hex(), reason)
            self.repair.add(chunk_id, reason)
        for chunk_id, reason in store.recovery.missing:
            self.repair.add(chunk_id, reason)
        for chunk_id in sorted(store.quarantine.ids):
            self.repair.add(chunk_id, "quarantined earlier")

    async def _join_gossip(self) -> ChunkBoot:
        """Register a boot number that no earlier process has used, and prepare the gossip."""
        env = self._env
        keeper = self._keeper
        number = await env.disk.run(next_boot, env.disk)
        boot = ChunkBoot(env, keeper().node(self._number), keeper, number, self._format.adopt)
        while await boot.register():
            pass
        self.presence = ChunkPresence(
            env,
            self._number,
            keeper,
            self.catch_up,
            boot=boot.boot,
            load=self._running_workers,
            silent=lambda: bool(self.health.disk_fault),
        )
        return boot

    def _watch_health(self) -> None:
        store = self.store
        health = self.health
        health.add(
            lambda: store.failed and f"writes are refused: {store.failed}", code="DISK_FAILED"
        )
        health.add(store.vanished, code="DISK_FAILED")
        watch_disk(health, self._env.disk, store.disk_watch)
        health.add(lambda: failing_workers(self.workers), code="WORKER_FAILED")
        watch_map(health, self._keeper)

    def _map_changed(self, _old: ClusterMap, new: ClusterMap) -> None:
        self.catch_up.map_changed(new)
        self.repair.map_changed()
        self.hand_over.wake()

    async def _note_corruption(self) -> None:
        await self.corruptions.add(self.scrub.fields()["passes"])

    def _wake_hand_over(self) -> None:
        self.hand_over.wake()

    def _peer_status(self, number: int) -> str:
        return "alive" if self.presence is None else self.presence.gossip.status(number, CHUNK)

    def _running_workers(self) -> float:
        return float(sum(worker.state == "running" for worker in self.workers))

    def _metadata_nodes(self) -> list[str]:
        return [node.metadata_addr for node in self._keeper().nodes if node.metadata_addr]

    def _request_gc(self) -> None:
        for address in self._metadata_nodes():
            calls.notify(self._env.rpc, address, gc_rpc.WANTED, (), priority=Priority.BACKGROUND)

    def _gc_candidates(self, after: bytes, limit: int) -> list[bytes]:
        """List the stored chunks, and those awaiting repair, which may be garbage by now."""
        held = [chunk_id for chunk_id, _ in self.store.index.after(after, limit)]
        missing = (i for i in self.repair.queue if i > after and not self.store.has(i))
        return sorted((*held, *missing))[:limit]

    def _ping(
        self, _ctx: RequestContext, _request: tuple[()], _data: memoryview
    ) -> Answer[node_rpc.PingReply]:
        node_map = self._keeper()
        node_id = node_map.node(self._number).node_id
        reply = node_rpc.PingReply(
            role=ROLE, number=self._number, node_id=node_id, map_epoch=node_map.epoch
        )
        return reply, b""

    def _get_map(
        self, _ctx: RequestContext, _request: map_rpc.MapGetRequest, _data: memoryview
    ) -> Answer[map_rpc.MapGetReply]:
        return map_rpc.MapGetReply(map=self._keeper().encode()), b""

    def _get_status(
        self, ctx: RequestContext, _request: tuple[()], _data: memoryview
    ) -> Answer[node_rpc.NodeStatusReply]:
        return node_rpc.NodeStatusReply(status=status_for(ctx.grants, self.status())), b""

    def _get_space(
        self, ctx: RequestContext, _request: tuple[()], _data: memoryview
    ) -> Answer[node_rpc.NodeSpaceReply]:
        space = self._status.space()
        without_handler = self.pages.served_bytes + self.foreground.local_bytes
        space["program_bytes"] = self.chunk_handlers.program_bytes + without_handler
        add_pressure(space, self.store.disk_watch)
        return node_rpc.NodeSpaceReply(space=status_for(ctx.grants, space)), b""

    def _compact(
        self, _ctx: RequestContext, request: gc_rpc.GcCompactRequest, _data: memoryview
    ) -> Answer[tuple[()]]:
        self.compaction.reclaim(request.size)
        return (), b""

    async def _gossip_while_writable(self, presence: ChunkPresence) -> None:
        """Leave the gossip when the disk fails, so that the cluster treats this server as dead.

        The server keeps serving reads, and rejoins when it restarts.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(presence.run)
            await self.store.wait_failed()
            nursery.cancel_scope.cancel()

    async def _exit_when_disk_recovers(self) -> None:
        """Raise `StoreFailed` once the disk of a failed store accepts writes again.

        The next start then recovers the store. Until then, the server keeps serving reads.
        """
        disk = self._env.disk
        pause = MIN_TRIAL_PAUSE
        reason = await self.store.wait_failed()
        log.error("writes are refused, reads continue: %s", reason)
        while True:
            await trio.sleep(pause)
            pause = min(2 * pause, MAX_TRIAL_PAUSE)
            try:
                await disk.run(self.store.recovery.recent.check_faults)
                await disk.run(disk.write_atomic, TRIAL, reason.encode())
            except DfsError as e:
                log.warning("the disk does not accept writes yet: %s", e)
            else:
                raise StoreFailed(reason)
