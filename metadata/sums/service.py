"""Serves the methods `sums.*`, and keeps the tables of the volumes that have been asked about.

Each update forces a checkpoint. If updates take seconds, those for background work are therefore up
to two minutes apart instead of one, unless a GC cycle asks for them.
"""

import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from math import inf

import trio

from dfs.cluster.map import METADATA, ClusterMap
from dfs.env import Answer, Env, Handler, RequestContext
from dfs.errors import Busy, DfsError, InUse, InvalidArgument, VolumeDeleted, VolumeNotFound
from dfs.metadata.leader.sessions import EXCLUSIVE
from dfs.metadata.sums.spare_room import spare_room
from dfs.metadata.sums.stores import SumsStore
from dfs.metadata.sums.table import SummedTree
from dfs.rpc import calls
from dfs.system.scheduling.deferral import REQUEST_GRACE, deferring_jobs
from dfs.volume import ageing
from dfs.volume.directory_quotas import MAX_SUMS, MAX_SUMS_WAIT
from dfs.volume.entries import JOURNALED, SAME
from dfs.volume.items import MAX_EXTENT
from dfs.wire.methods import sums_rpc, volume_rpc
from dfs.wire.methods.sums_rpc import AgedReply, SumsReply, SumsRequest, WastefulReply
from dfs.wire.methods.volume_rpc import MarkRequest
from dfs.wire.volume_fields import ReplicaRequest, VolumeRequest

log = logging.getLogger(__name__)

CLEANING_JOB = "dfs.metadata.cleaning_job:clean"
INTERVAL = 60.0  # seconds between the updates that no request has asked for
# Each update forces a checkpoint, which rewrites many leaves of a busy database. After a slow one,
# the interval grows beyond that of the GC cycles, which ask for an update in any case.
INTERVAL_FACTOR = 40  # from the duration of an update to the interval after it
UNUSED = 7 * 24 * 3600.0  # seconds without a request after which a table is deleted
MAX_REST = 5.0  # seconds; otherwise a volume rests for as long as its last update took
RETRY = 2.0  # seconds after a failed update
MARK_TIMEOUT = 10.0  # seconds for one `vol.mark`, which waits only briefly for the tree
MAX_AGED = 4096  # windows in one pass of defragmentation
# Seconds between two such passes. The collector first has to count what the history has gained.
AGED_REST = 300.0

CleanVolume = Callable[[bytes], Awaitable[None]]  # see `dfs.metadata.cleaning_job`


@dataclass(slots=True)
class _KeptVolume:
    """The updates of one table. Times are monotonic."""

    since: float
    asked: float
    current_at: float = -inf  # the table has everything that was committed before
    wanted_at: float = -inf  # what requests need `current_at` to be
    took: float = 0.0  # seconds, for the last successful update
    error: DfsError | None = None  # of the last update
    cleans: bool = False  # the collector has asked for it, and work may be left
    next_aged_pass: float = -inf  # no client gets aged windows before
    next_aged_job: float = -inf  # aged windows alone start no job before
    wanted: trio.Event = field(default_factory=trio.Event)
    updated: trio.Event = field(default_factory=trio.Event)

    @property
    def interval(self) -> float:
        """The age in seconds that the table may have for background work."""
        return min(max(INTERVAL, INTERVAL_FACTOR * self.took), 2 * INTERVAL)


class SumsService:
    """The sums of directories on one metadata node. It does nothing for other volumes."""

    def __init__(
        self,
        env: Env,
        number: int,
        get_map: Callable[[], ClusterMap],
        store: SumsStore,
        clean: CleanVolume | None = None,
    ) -> None:
        self._env = env
        self._get_map = get_map
        self._number = number
        self._store = store
        self._clean = clean
        self._cleaning: set[bytes] = set()  # also those that wait for their turn
        self._one_cleaning = trio.Lock()
        self._now = env.clock.monotonic
        self._kept: dict[bytes, _KeptVolume] = {}
        self._nursery: trio.Nursery | None = None

    def start(self, nursery: trio.Nursery) -> None:
        """Run the updates in this nursery, beginning with the tables that exist."""
        self._nursery = nursery
        for volume in self._store.volumes():
            self._keep(volume)

    def handlers(self) -> dict[str, Handler]:
        """`sums.get`, `sums.wasteful`, `sums.aged` and `sums.clean`."""
        return dict(
            [
                calls.serve(sums_rpc.GET, self._get),
                calls.serve(sums_rpc.WASTEFUL, self._wasteful),
                calls.serve(sums_rpc.AGED, self._aged),
                calls.serve(sums_rpc.CLEAN, self._on_clean),
            ]
        )

    def _keep(self, volume: bytes) -> _KeptVolume:
        if self._nursery is None:
            raise Busy("the node is starting")
        if volume not in self._kept:
            kept = self._kept[volume] = _KeptVolume(self._now(), self._now())
            self._nursery.start_soon(self._run, volume, kept)
        return self._kept[volume]

    async def _get(
        self, _ctx: RequestContext, request: SumsRequest, _data: memoryview
    ) -> Answer[SumsReply]:
        volume = request.volume
        if len(request.inos) > MAX_SUMS:
            raise InvalidArgument(f"one request can name at most {MAX_SUMS} directories")
        kept = self._keep(volume)
        is_current = await self._await_update(kept, request.max_age, request.wait)
        problem = str(kept.error or "")
        tree, sums = await self._store.read(volume, request.inos)
        if tree is None:
            age = self._now() - kept.since
            return SumsReply(is_current=False, seq=0, age=age, problem=problem, sums=None), b""
        age = max(0, self._env.clock.time_ns() - tree.time) / 1e9
        rows = tuple((size, files, directories) for size, files, directories, _ in sums)
        held = tuple(held for *_, held in sums)
        space = await self._store.space(volume)
        return SumsReply(
            is_current, seq=tree.seq, age=age, problem=problem, sums=rows, held=held, space=space
        ), b""

    async def _wasteful(
        self, _ctx: RequestContext, request: ReplicaRequest, _data: memoryview
    ) -> Answer[WastefulReply]:
        volume = request.volume
        kept = self._keep(volume)
        if not await self._await_update(kept, 0.0, MAX_SUMS_WAIT):
            return WastefulReply(space=None, prefixes=()), b""
        if await self._needs_cleaning(volume):
            return await self._store.cleaning_plan(volume), b""
        return WastefulReply(await self._store.space(volume), prefixes=()), b""

    async def _needs_cleaning(self, volume: bytes) -> bool:
        if (await self._store.space(volume)).excess:
            return True
        return (await self._store.window_totals(volume)).stray > ageing.MAX_STRAY

    async def _aged(
        self, _ctx: RequestContext, request: ReplicaRequest, _data: memoryview
    ) -> Answer[AgedReply]:
        kept = self._keep(request.volume)
        if not await self._await_update(kept, kept.interval, MAX_SUMS_WAIT):
            return AgedReply(windows=(), some_wait=True), b""
        reply = await self._find_aged(request.volume, kept)
        if reply.windows:
            if self._now() < kept.next_aged_pass:  # Another client has just got the same room.
                return AgedReply(windows=(), some_wait=True), b""
            kept.next_aged_pass = self._now() + AGED_REST
        return reply, b""

    async def _find_aged(self, volume: bytes, kept: _KeptVolume) -> AgedReply:
        totals = await self._store.window_totals(volume)
        if not totals.cold:
            return AgedReply(windows=(), some_wait=totals.warm > 0)
        if self._now() < kept.next_aged_pass:
            return AgedReply(windows=(), some_wait=True)
        room = await spare_room(self._env, self._get_map(), volume)
        limit = min(room // MAX_EXTENT, MAX_AGED)
        windows = await self._store.aged(volume, limit) if limit else ()
        return AgedReply(tuple(windows), some_wait=totals.warm > 0 or len(windows) == limit)

    async def _on_clean(
        self, _ctx: RequestContext, request: ReplicaRequest, _data: memoryview
    ) -> Answer[tuple[()]]:
        kept = self._keep(request.volume)
        kept.cleans = True
        await self._await_update(kept, 0.0, 0.0)
        return (), b""

    async def _await_update(self, kept: _KeptVolume, max_age: float, wait: float) -> bool:
        """Return whether the table is at most `max_age` seconds older than this call."""
        kept.asked = self._now()
        needed = kept.asked - min(max_age, UNUSED)
        if kept.current_at < needed:
            kept.wanted_at = max(kept.wanted_at, needed)
            kept.wanted.set()
        with trio.move_on_after(min(wait, MAX_SUMS_WAIT)):
            while kept.current_at < needed:
                await kept.updated.wait()
                if kept.error is not None:
                    break
        if isinstance(kept.error, VolumeDeleted | VolumeNotFound):
            raise type(kept.error)(str(kept.error))
        return kept.current_at >= needed

    async def _run(self, volume: bytes, kept: _KeptVolume) -> None:
        """Update one table until it is unused or its volume is gone, and then delete it."""
        while not isinstance(kept.error, VolumeDeleted | VolumeNotFound):
            with trio.move_on_after(INTERVAL):
                await kept.wanted.wait()
            kept.wanted = trio.Event()
            if self._now() > kept.asked + UNUSED:
                break
            if kept.current_at < kept.wanted_at or self._is_due(volume, kept):
                rest = await self._try_update(volume, kept)
                if kept.cleans and volume not in self._cleaning and self._nursery is not None:
                    self._cleaning.add(volume)
                    self._nursery.start_soon(self._clean_if_due, volume, kept)
                await trio.sleep(rest)
        try:
            await self._store.remove(volume)
        except DfsError as e:
            log.warning("the sums of volume %s are not deleted: %s", volume.hex(), e)
        del self._kept[volume]

    async def _clean_if_due(self, volume: bytes, kept: _KeptVolume) -> None:
        """Clean a volume once. After a failure, a later update of its table tries again."""
        kept.cleans = False
        try:
            if self._clean is not None and await self._needs_job(volume, kept):
                async with self._one_cleaning:
                    await self._require_no_exclusive_writer(volume)
                    await self._clean(volume)
        except DfsError as e:
            level = logging.DEBUG if isinstance(e, InUse) else logging.INFO
            log.log(level, "volume %s is not cleaned now: %s", volume.hex(), e)
            kept.cleans = True
            await trio.sleep(INTERVAL / 2)
        finally:
            self._cleaning.discard(volume)

    async def _require_no_exclusive_writer(self, volume: bytes) -> None:
        """Raise `InUse` if the leader would refuse the job, whose start costs a process."""
        address = self._get_map().address(METADATA, self._number)
        reply, _ = await calls.call(
            self._env.rpc, address, volume_rpc.CLIENTS, VolumeRequest(volume), timeout=MARK_TIMEOUT
        )
        for session in reply.sessions:
            if session.mode == EXCLUSIVE:
                raise InUse("its exclusive writer does that itself", session.sid, session.idle)

    async def _needs_job(self, volume: bytes, kept: _KeptVolume) -> bool:
        """Decide whether to start the job now, and set `kept.cleans` if it may be needed later."""
        aged = AgedReply(windows=(), some_wait=True)
        if self._now() >= kept.next_aged_job:
            aged = await self._find_aged(volume, kept)
        kept.cleans |= aged.some_wait
        if aged.windows:  # The job may be refused or leave them, and each attempt costs a process.
            kept.next_aged_job = self._now() + AGED_REST
            return True
        return await self._needs_cleaning(volume)

    def _is_due(self, volume: bytes, kept: _KeptVolume) -> bool:
        """Clients ask the first replica, so the others update their tables only on request."""
        first = self._get_map().volume_replicas(volume)[0]
        return first == self._number and self._now() >= kept.current_at + kept.interval

    async def _try_update(self, volume: bytes, kept: _KeptVolume) -> float:
        """Bring the table up to date, and return the seconds to rest."""
        began = self._now()
        time = self._env.clock.time_ns()

        def is_awaited() -> bool:
            return kept.current_at < kept.wanted_at and self._now() >= began + REQUEST_GRACE

        try:
            tree = SummedTree(*await self._checkpoint(volume), time)
            with deferring_jobs(unless=is_awaited) as deferral:
                while not await self._store.advance(volume, tree):
                    await trio.lowlevel.checkpoint()
        except DfsError as e:
            if kept.error is None:
                log.info("the sums of volume %s are not updated: %s", volume.hex(), e)
            kept.error = e
        else:
            kept.current_at = began
            kept.took = max(0.0, self._now() - began - deferral.paused)
            kept.error = None
        kept.updated.set()
        kept.updated = trio.Event()
        if kept.error is None:
            return min(kept.took, MAX_REST)
        if isinstance(kept.error, VolumeDeleted | VolumeNotFound):
            return 0.0
        kept.wanted.set()  # A long first count continues with a newer tree if its own is gone.
        return RETRY

    async def _checkpoint(self, volume: bytes) -> tuple[bytes, int]:
        """Return the root and last entry of a tree with all that is committed. It recalls no lease.

        The node asks itself, and forwards the request to the leader like that of a client.
        """
        address = self._get_map().address(METADATA, self._number)
        request = MarkRequest(volume, round=JOURNALED)
        wanted = None
        while True:
            reply, _ = await calls.call(
                self._env.rpc, address, volume_rpc.MARK, request, timeout=MARK_TIMEOUT
            )
            # COMPAT(0.2): its leader echoes this value, and builds no tree.
            if reply.cycle == request.round == JOURNALED:
                request = MarkRequest(volume, round=SAME)
                wanted = None
                continue
            wanted = reply.marked if wanted is None else wanted
            if reply.covered >= wanted:
                return reply.root, reply.covered
