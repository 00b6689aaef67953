"""The chunkserver: answers `chunk.*`, and keeps its chunks whole in the background.

A put is verified completely, every block, before anything of it is stored or acknowledged; a get is
not verified here, because the reader does it and knows what to do about it.  Requests carry the map
epoch the caller acted on; a write that is older than the partition's last change is refused, so
that no caller counts a node towards a quorum of homes that it is no longer.  A chunk never changes,
so what is here is given to readers of any epoch; only to say "absent" to a reader with an old map
would mislead it, and it is given the map instead.

The module is longer than most because it has all of `chunk.*` and puts the server together.
"""

import contextlib
import logging
from collections.abc import Callable, Sequence
from typing import Any

import trio

from dfs.auth.grants import Grants, status_for
from dfs.base.gc_epochs import CYCLE_BASE, gc_epoch_of
from dfs.base.hashing import DIGEST_SIZE, PARTITIONS, partition_of
from dfs.chunks import format as chunks
from dfs.chunkserver.accounts import UserAccounts
from dfs.chunkserver.boot import ChunkBoot
from dfs.chunkserver.catchup import CatchUp
from dfs.chunkserver.compaction import Compaction
from dfs.chunkserver.handover import HandOver
from dfs.chunkserver.metrics import measure
from dfs.chunkserver.peers import ChunkPeers
from dfs.chunkserver.presence import ChunkPresence
from dfs.chunkserver.repair import Repair
from dfs.chunkserver.scrub import Scrub
from dfs.chunkserver.segments import ChunkStoreOptions, SegmentStore, allocate_record
from dfs.chunkserver.short_circuit import ShortCircuitServer
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.daemon import credential_rollout
from dfs.daemon.arrivals import ArrivalLog
from dfs.daemon.gc_cycle import GcCycleKeeper
from dfs.daemon.gossip_driver import next_boot
from dfs.daemon.health import Health, failing_workers, watch_disk, watch_map
from dfs.daemon.metrics import MetricsPage
from dfs.daemon.workers import Worker, lines
from dfs.daemon.workers import handlers as worker_handlers
from dfs.env import Env, Handler, Priority, Reply, RequestContext
from dfs.errors import Corrupt, DfsError, DiskFull, InvalidArgument, NotFound, StoreFailed
from dfs.rpc.mapkeeper import MapKeeper, stale_epoch_error
from dfs.system.git_commit import COMMIT
from dfs.version import VERSION

log = logging.getLogger(__name__)

ROLE = "chunkserver"
INLINE = 72 << 10  # bytes (a block and its header) hashed in the loop rather than on a thread
LIST_LIMIT = 10_000
TRIAL = "trial"  # a file that shows whether a disk that failed takes writes again
TRY_AGAIN, TRY_AT_LEAST = 1.0, 60.0  # seconds between the first attempts, and the later ones
MAX_CLOCK_SKEW = 3600 * 10**9  # ns; a stamp further in the future than this is a broken clock's


class _Check:
    """A look at one copy, under way; `found`: the answer of `chunk.report`."""

    __slots__ = ("done", "found")

    def __init__(self) -> None:
        self.done = trio.Event()
        self.found = ""


class ChunkNode:
    """One chunkserver.  `store` and `workers` are there once `run` has recovered the disk."""

    store_class: type[SegmentStore] = SegmentStore
    presence_class: type[ChunkPresence] | None = ChunkPresence  # None: no gossip, no boot number
    boot_class: type[ChunkBoot] = ChunkBoot

    def __init__(
        self,
        env: Env,
        number: int,
        get_map: Callable[[], ClusterMap],
        *,
        options: ChunkStoreOptions | None = None,
    ) -> None:
        """`number` is the node's in the map; `get_map` returns the newest map known here."""
        self._env = env
        self._number = number
        self._get_map = get_map
        self._options = options
        self._started = 0.0
        self._errors: dict[str, int] = {}
        self._checks: dict[bytes, _Check] = {}
        self.health = Health(env.clock)
        self.run_id = env.random.getrandbits(62)
        self.peers = ChunkPeers(env, number, get_map)
        self.rounds = GcCycleKeeper(env.disk, lambda: self.store.disk_watch.level())
        self.arrivals: ArrivalLog
        self.accounts: UserAccounts
        self.store: SegmentStore
        self.repair: Repair
        self.scrub: Scrub
        self.catch_up: CatchUp
        self.hand_over: HandOver
        self.compaction: Compaction
        self.short_circuit: ShortCircuitServer
        self.workers: tuple[Worker, ...] = ()
        self.metrics_address = ""
        self.presence: ChunkPresence | None = None
        self.boot: ChunkBoot | None = None

    async def run(
        self, address: str, *, task_status: trio.TaskStatus[str] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Recover the store, serve `address` until cancelled; reports the bound address.

        Raises `StoreFailed` when the disk cannot be used, `ConfigError` for the address.
        """
        env = self._env
        self._started = env.clock.monotonic()
        store = await self.recover()
        self.scrub = Scrub(env, store, self.handle_corrupt)
        self.catch_up = CatchUp(env, store, self.peers)
        self.hand_over = HandOver(env, store, self.peers, self._look_at)
        self.short_circuit = ShortCircuitServer(env, store, lambda: self.run_id)
        self.compaction = Compaction(env, store, self.handle_corrupt)
        self.workers = (
            self.repair,
            self.catch_up,
            self.hand_over,
            self.scrub,
            self.compaction,
        )
        for text in store.recovery.notes:
            log.info("recovery: %s", text)
        for text in store.recovery.errors:
            log.error("recovery: %s", text)
            self._count(text)
        for chunk_id, reason in store.recovery.suspects:
            log.warning("recovery: chunk %s was written before a crash: %s", chunk_id.hex(), reason)
            await store.drop([chunk_id])
            self.repair.add(chunk_id, reason, doubtful=True)
        for chunk_id, reason in store.recovery.missing:
            self.repair.add(chunk_id, reason)
        for chunk_id in sorted(store.quarantine.ids):
            self.repair.add(chunk_id, "quarantined earlier")
        keeper = self._get_map
        if isinstance(keeper, MapKeeper) and self.presence_class is not None:
            number = await env.disk.run(next_boot, env.disk)
            node = keeper().node(self._number)
            self.boot = self.boot_class(env, node, keeper, number)
            while await self.boot.register():  # gossip begins with a number that is new
                pass
            self.presence = self.presence_class(
                env, self._number, keeper, self.catch_up, boot=self.boot.boot, load=self._load
            )
        self._watch_health()
        unsubscribe = self._follow_map()
        try:
            async with trio.open_nursery() as nursery:
                for worker in self.workers:
                    nursery.start_soon(worker.run)
                if self.presence is not None:
                    nursery.start_soon(self._gossip_while_writable, self.presence)
                if self.boot is not None:
                    nursery.start_soon(self.boot.run)
                nursery.start_soon(self.short_circuit.run)
                nursery.start_soon(self._end_when_that_helps)
                nursery.start_soon(self.rounds.ask, env.rpc, self._metadata_nodes)
                self.health.starting = ""
                await env.rpc.serve(address, self.handlers(), started=task_status.started)
        finally:
            unsubscribe()
            with trio.move_on_after(10, shield=True):
                try:
                    await store.close()
                except DfsError as e:  # the next start verifies more, nothing else
                    log.warning("the store was not closed cleanly: %s", e)

    async def recover(self) -> SegmentStore:
        """Know what is on the disk: the collector's round, and the chunks."""
        await self.rounds.load()
        self.arrivals = ArrivalLog(self.run_id, lambda: self.rounds.now, self._stored)
        self.store = store = await self.store_class.open(self._env, self._options)
        store.on_put = self.arrivals.note
        self.accounts = UserAccounts(
            self._env.clock.monotonic, store.disk_watch.room, store.has, self._hurry_collector
        )
        self.repair = Repair(self._env, store, self.peers)
        return store

    def _hurry_collector(self) -> None:
        for address in self._metadata_nodes():
            self._env.rpc.cast(address, "gc.wanted", priority=Priority.BACKGROUND)

    def _metadata_nodes(self) -> list[str]:
        """Where the collector's round is known."""
        return [node.metadata_addr for node in self._get_map().nodes if node.metadata_addr]

    def _follow_map(self) -> Callable[[], None]:
        """Begin to move chunks as soon as homes do; returns what ends it."""
        keeper = self._get_map
        if not isinstance(keeper, MapKeeper):
            return lambda: None

        def changed(_old: ClusterMap, new: ClusterMap) -> None:
            self.catch_up.map_changed(new)
            self.hand_over.wake()

        return keeper.subscribe(changed)

    def handlers(self) -> dict[str, Handler]:
        """Every method of a chunkserver; see `dfs.wire.catalogue`."""
        keeper = self._get_map
        if not isinstance(keeper, MapKeeper):
            return self._handlers()

        def one(args: tuple[Any, ...]) -> list[int]:
            return [_partition(args[0])]

        def many(args: tuple[Any, ...]) -> list[int]:
            return [_partition(i) for i in args[0]]

        methods = self._handlers()
        if self.presence is not None:
            methods |= self.presence.gossip.handlers()
        for name, partitions in (("put", one), ("touch", many), ("delete", many)):
            method = f"chunk.{name}"
            methods[method] = keeper.guard(methods[method], partitions, role=CHUNK)
        return methods

    def _handlers(self) -> dict[str, Handler]:
        return {
            "ping": self._ping,
            "map.get": self._map,
            "node.status": self._status,
            **worker_handlers(lambda: self.workers),
            **credential_rollout.handlers(self._env.disk, self._env.rpc),
            "chunk.put": self._put,
            "chunk.touch": self._touch,
            "chunk.sync": self._sync,
            "chunk.get": self._get,
            "chunk.report": self._report,
            "chunk.list": self._list,
            "chunk.summary": self._summary,
            "chunk.delete": self._delete,
            "chunk.arrived": self._arrived,
            "chunk.accounts": self._show_accounts,
            "chunk.fence": self._fence,
            "chunk.progress": self._progress,
            **self.short_circuit.handlers(),
            **self.rounds.handlers(),
        }

    # ------------------------------------------------------------------------------------- chunks

    async def _put(self, ctx: RequestContext, args: tuple[Any, ...], data: memoryview) -> Reply:
        chunk_id, durable, stamp, *more = args
        self._check(ctx, chunk_id)
        store = self.store
        copy, known = bool(more and more[0]), self.rounds.now
        # By a clock of a writer that is wrong the chunk could seem old enough to be collected.
        stamp = self._stamp(stamp if copy else 0)
        if copy and store.condemned(chunk_id, stamp):
            return (False, self.run_id, known), b""  # a copy of garbage: as good as stored
        if ctx.grants is not None:
            self.accounts.check(ctx.grants, chunk_id, len(data))
        new = False
        if not await store.renew(chunk_id, stamp):
            header, pages = await self._verify(chunk_id, data)
            # whom it is not home to, a nearly full disk leaves to the next fallback
            moved = copy or not self.peers.is_replica(chunk_id)
            new = await store.put(
                *(chunk_id, [data], len(data), header.length, stamp),
                moved=moved,
                copy=copy,
                pages=pages,
            )
        if ctx.grants is not None:
            self.accounts.add(ctx.grants, chunk_id, len(data), new=new)
        if durable:
            await store.sync()
        if chunk_id in store.quarantine.ids:
            await store.sync()
            await store.release_quarantine(chunk_id)
        return (new, self.run_id, known), b""

    async def _verify(
        self, chunk_id: bytes, data: memoryview
    ) -> tuple[chunks.ChunkHeader, memoryview | None]:
        """The verified header; and pages to write, with room for that of the record, if large."""
        if len(data) <= INLINE:
            return chunks.verify(data, chunk_id), None
        return await self._env.disk.run(_verify, chunk_id, data)

    async def _touch(self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        ids, _, *more = args
        for chunk_id in ids:
            self._check(ctx, chunk_id)
        if more and len(more[0]) != len(ids):
            raise InvalidArgument(f"{len(more[0])} GC epochs for {len(ids)} chunks")
        if more:  # for copies no round is answered: servers of before take one value only
            stamps = [self._stamp(s) for s in more[0]]
            return (tuple(await self.store.touch(ids, stamps)),), b""
        known = self.rounds.now
        if ctx.grants is not None:
            return (await self._touch_for(ctx.grants, ids), known), b""
        return (tuple(await self.store.touch(ids, self._stamp(0))), known), b""

    async def _touch_for(self, user: Grants, ids: Sequence[bytes]) -> tuple[bool, ...]:
        """`touch` by a user: what has no room on the account is as good as absent."""
        get, renewed = self.store.index.get, []
        for chunk_id in ids:
            if (entry := get(chunk_id)) is None:
                continue
            with contextlib.suppress(DiskFull):
                self.accounts.check(user, chunk_id, entry.stored)
                self.accounts.add(user, chunk_id, entry.stored, new=False)
                renewed.append(chunk_id)
        there = await self.store.touch(renewed, self._stamp(0))
        found = {i for i, held in zip(renewed, there, strict=True) if held}
        return tuple(i in found for i in ids)

    async def _sync(self, _ctx: RequestContext, _args: tuple[Any, ...], _data: memoryview) -> Reply:
        await self.store.sync()
        return (self.run_id,), b""

    async def _get(self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        chunk_id, first, count = args
        partition = _partition(chunk_id)
        entry = self.store.index.get(chunk_id)
        try:
            plain, buffers = await self.store.read(chunk_id, first, count)
        except NotFound:
            self._check_epoch(ctx, partition)
            raise
        except Corrupt as e:
            await self.handle_corrupt(chunk_id, str(e))
            raise
        return (plain, entry.stamp if entry else 0), buffers

    async def _report(
        self, _ctx: RequestContext, args: tuple[Any, ...], _data: memoryview
    ) -> Reply:
        """Look at a copy; who asks while somebody does waits for what that comes to."""
        (chunk_id,) = args
        while (check := self._checks.get(chunk_id)) is not None:
            await check.done.wait()
            if check.found:  # else its caller went away
                return (check.found,), b""
        check = self._checks[chunk_id] = _Check()
        try:
            check.found = await self._look_at(chunk_id)
        finally:
            del self._checks[chunk_id]
            check.done.set()
        return (check.found,), b""

    async def _look_at(self, chunk_id: bytes) -> str:
        try:
            await self.store.check(chunk_id)
        except NotFound:
            if self.peers.is_replica(chunk_id):
                self.repair.add(chunk_id, "a reader did not find it on this chunkserver")
            return "quarantined" if chunk_id in self.store.quarantine.ids else "absent"
        except Corrupt as e:
            await self.handle_corrupt(chunk_id, f"reported by a reader: {e}")
            return "quarantined"
        return "ok"

    def _list(self, _ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        after, limit, *more = args
        last = more[0] if more else 0
        page = self.store.index.after(after, max(1, min(limit, LIST_LIMIT)), last)
        return (tuple((i, e.plain, e.stored, e.stamp) for i, e in page),), b""

    def _summary(self, _ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        index = self.store.index
        copies = args[0] if args else 0
        return (PARTITIONS, index.replication_factors()), index.summary(copies)

    async def _delete(self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        ids, *more = args
        before = more[0] if more else 0
        for chunk_id in ids:
            self._check(ctx, chunk_id)
        if before:  # what was touched since the collector decided stays
            await self.store.delete(ids, before - 1, unwanted=True)
        else:
            await self.store.delete(ids, self._env.clock.time_ns())
        left = tuple(i for i in ids if self.store.has(i))
        self.accounts.release(set(ids).difference(left))
        self.accounts.note_spared(left)
        return (left,), b""

    def _show_accounts(
        self, _ctx: RequestContext, args: tuple[Any, ...], _data: memoryview
    ) -> Reply:
        at, limit, named = args
        self.accounts.release(named)
        at, found = self.accounts.page_for_gc(at, max(1, min(limit, LIST_LIMIT)))
        return (at, tuple(found)), b""

    def _stored(self, after: bytes, limit: int) -> list[bytes]:
        """What the collector is to judge: also what should be here and may be garbage by now."""
        held = [chunk_id for chunk_id, _ in self.store.index.after(after, limit)]
        missing = (i for i in self.repair.queue if i > after and not self.store.has(i))
        return sorted((*held, *missing))[:limit]

    def _arrived(self, _ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        cursor, upto, limit = args
        after, names = self.arrivals.after(cursor, upto, max(1, min(limit, LIST_LIMIT)))
        get = self.store.index.get
        return (after, tuple((i, e.stored if (e := get(i)) else 0) for i in names)), b""

    async def handle_corrupt(self, chunk_id: bytes, reason: str) -> None:
        """The copy here is bad: quarantine it, tell it, fetch a good one."""
        log.error("chunk %s is bad: %s", chunk_id.hex(), reason)
        self._count("a corrupt chunk replica is quarantined until a good replica is fetched")
        try:
            await self.store.quarantine_chunk(chunk_id, reason)
        except StoreFailed as e:  # nothing can be written any more; readers verify
            self._count(str(e))
            return
        self.repair.add(chunk_id, reason)

    async def _fence(self, _ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        """What is listed after the answer has every write of epochs before it."""
        (epoch,) = args
        keeper = self._get_map
        fenced = keeper().epoch
        if isinstance(keeper, MapKeeper):
            if epoch > fenced:
                await keeper.catch_up(epoch)
            fenced = keeper.fenced
        doubtful = sorted({partition_of(chunk_id) for chunk_id in self.repair.pending()})
        return (fenced, tuple(doubtful)), b""

    def _progress(self, _ctx: RequestContext, _args: tuple[Any, ...], _data: memoryview) -> Reply:
        return self.catch_up.complete(), b""

    def _check(self, ctx: RequestContext, chunk_id: Any) -> None:
        self._check_epoch(ctx, _partition(chunk_id))

    def _check_epoch(self, ctx: RequestContext, partition: int) -> None:
        node_map = self._get_map()
        if ctx.epoch and ctx.epoch < node_map.epoch:
            changed = node_map.last_change(CHUNK, partition)
            if ctx.epoch < changed:
                raise stale_epoch_error(node_map, ctx.epoch, changed)

    def _stamp(self, stamp: Any) -> int:
        """The stamp of another server's copy, if it can be one; else that of now."""
        now, known = self._env.clock.time_ns(), self.rounds.now
        if isinstance(stamp, int) and (0 < stamp < now + MAX_CLOCK_SKEW or stamp >= CYCLE_BASE):
            return stamp
        return gc_epoch_of(known) if known else now

    def _count(self, text: str) -> None:
        self._errors[text] = self._errors.get(text, 0) + 1

    # --------------------------------------------------------------------------------------- node

    def _ping(self, _ctx: RequestContext, _args: tuple[Any, ...], _data: memoryview) -> Reply:
        node_map = self._get_map()
        return (ROLE, self._number, node_map.node(self._number).node_id, node_map.epoch), b""

    def _map(self, _ctx: RequestContext, _args: tuple[Any, ...], _data: memoryview) -> Reply:
        return (self._get_map().encode(),), b""

    def _status(self, ctx: RequestContext, _args: tuple[Any, ...], _data: memoryview) -> Reply:
        return (status_for(ctx.grants, self.status()),), b""

    def _load(self) -> float:
        """Workers that move or repair something now."""
        return float(sum(worker.state == "running" for worker in self.workers))

    def measure(self, page: MetricsPage) -> None:
        """Write the numbers of now into a page of metrics."""
        measure(page, self)

    def _watch_health(self) -> None:
        """Name every state in which this server cannot do its work."""
        store, keeper, health = self.store, self._get_map, self.health
        health.add(lambda: store.failed and f"writes are refused: {store.failed}")
        watch_disk(health, self._env.disk, store.disk_watch)
        health.add(lambda: failing_workers(self.workers))
        if isinstance(keeper, MapKeeper):
            watch_map(health, keeper)

    async def _gossip_while_writable(self, presence: ChunkPresence) -> None:
        """Leave the gossip when the disk fails, so that other servers take over as from a dead one.

        This server goes on serving reads, and joins again when it restarts.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(presence.run)
            await self.store.wait_failed()
            nursery.cancel_scope.cancel()

    async def _end_when_that_helps(self) -> None:
        """Raise `StoreFailed` once the disk of a store that failed takes writes again.

        The next start finds out what is on it.  Until then what is here can be read.
        """
        disk, pause = self._env.disk, TRY_AGAIN
        reason = await self.store.wait_failed()
        log.error("writes are refused, reads continue: %s", reason)
        while True:
            await trio.sleep(pause)
            pause = min(2 * pause, TRY_AT_LEAST)
            try:
                await disk.run(disk.write_atomic, TRIAL, reason.encode())
            except DfsError as e:
                log.warning("the disk does not accept writes yet: %s", e)
            else:
                raise StoreFailed(reason)

    def to_move(self) -> int:
        """Chunks that are not where they belong, as far as this server is concerned."""
        return self.hand_over.foreign() + self.catch_up.waiting

    def status(self) -> dict[str, Any]:
        """The fields of `node.status`."""
        total, free = self._env.disk.usage()
        node_map = self._get_map()
        store = self.store
        errors = list(self._errors.items())
        if self.health.exit_reason:
            errors.append((self.health.exit_reason, 1))
        if self.repair.lost:
            errors.append(("chunks with no good replica on any chunkserver", len(self.repair.lost)))
        number, silent = self.repair.missing()
        if number:
            names = ", ".join(node_map.node(n).name for n in silent)
            text = f"chunks with no good replica, unless {names} has one: bring {names} back"
            errors.append((text, number))
        return {
            "role": ROLE,
            "number": self._number,
            "name": node_map.node(self._number).name,
            "map_epoch": node_map.epoch,
            "version": VERSION,
            "commit": COMMIT,
            "uptime": self._env.clock.monotonic() - self._started,
            "disk_total": total,
            "disk_free": free,
            "disk_level": store.disk_watch.level().label,
            "disk_room": store.disk_watch.room(),
            "disk_path": self._env.disk.path(),
            "lenient": credential_rollout.is_lenient(self._env.rpc),
            "used": store.index.stored_bytes,
            "errors": tuple(errors),
            "unhealthy": str(self.health),
            "metrics": self.metrics_address,
            "workers": lines(self.workers),
            "chunks": len(store.index),
            "copies": store.index.replication_factors(),
            "seals": True,  # takes chunks of sealed blocks
            "chunk_bytes": store.index.stored_bytes,
            "to_move": self.to_move(),
            "single": self.hand_over.foreign_single_copies(),
            "incomplete": self.catch_up.incomplete(),
            "quarantined": len(store.quarantine.ids),
            "repair_queue": len(self.repair.queue),
            "lost": len(self.repair.lost),
            "store": store.statistics(),
        }


def _verify(chunk_id: bytes, data: memoryview) -> tuple[chunks.ChunkHeader, memoryview]:
    """Verify a large chunk while copying it to where it can be written from."""
    pages, chunk = allocate_record(len(data))
    return chunks.verify(data, chunk_id, chunk), pages


def _partition(chunk_id: Any) -> int:
    if not isinstance(chunk_id, bytes) or len(chunk_id) != DIGEST_SIZE:
        raise InvalidArgument("a chunk id has 32 bytes")
    return partition_of(chunk_id)
