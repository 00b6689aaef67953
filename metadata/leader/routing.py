"""The RPC handlers of `vol.*`, which serve a request here or forward it to the volume's leader.

Every replica of a volume accepts its requests. The leader serves them through `VolumeService`.
Another replica forwards a request to the leader, at most once (`hops`). A replica takes over:

- when its calls to the leader have failed for `FAILOVER_TIMEOUT`, or for `SUSPECT_TIMEOUT` if
  gossip or other calls also found the leader unresponsive;
- when it knows no leader and cannot reach the replicas before it in the map's order;
- when a nearby lease holder asks for it (`vol.lead`).

A volume thus keeps its leader while nothing fails, without an election or synchronised clocks.
Competing replicas cost round trips but never cause a wrong answer. The timeouts grow while the
leader answers pings slowly (`dfs.rpc.latency`), because a failover would only add to the load.

The handlers share some names. `own` holds a method's arguments between the volume and `hops`, which
is 0 from a client and 1 from a forwarding replica. `local` serves the request if this node leads.
`ctx.grants` is None unless the caller is a restricted user. docs/reference/rpc.md describes the
arguments and replies.
"""

import contextlib
import logging
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Any

import trio

from dfs.base.hashing import digest, partition_of
from dfs.base.ids import NodeNumber
from dfs.cluster.map import METADATA, ClusterMap
from dfs.env import Deferred, Env, Handler, Priority, Reply, RequestContext
from dfs.errors import (
    Busy,
    DeadlineExceeded,
    DfsError,
    DiskFull,
    NoQuorum,
    NotHome,
    StaleEpoch,
    StoreFailed,
    UnknownMethod,
    Unreachable,
    VolumeNotFound,
    to_wire,
)
from dfs.metadata.journal.host import MAX_DELETED, JournalHost
from dfs.metadata.journal.schedule import VolumeSchedule
from dfs.metadata.leader.checkpoints.checkpoint import TreeBuilder, inline_builder
from dfs.metadata.leader.checkpoints.checkpointer import TURNS, Checkpointer
from dfs.metadata.leader.clients import session_owners
from dfs.metadata.leader.clients.foreign import UnusedSessionIds
from dfs.metadata.leader.clients.session_owners import (
    RelayedContext,
    RestrictedUser,
    label_for,
    user_of,
)
from dfs.metadata.leader.clients.sessionids import MAX_SESSION_IDS, SessionIds
from dfs.metadata.leader.commit.replay import rpc_sealer
from dfs.metadata.leader.commit.requests import Open
from dfs.metadata.leader.commit.users import DeleteOnlyVolume, check_user
from dfs.metadata.leader.control import MAX_SESSIONS
from dfs.metadata.leader.deletion import answer_for_deleted
from dfs.metadata.leader.inspection import VolumeInspector
from dfs.metadata.leader.leases.recall import OUTAGE
from dfs.metadata.leader.leases.support import FEATURES, ReplicaSupport
from dfs.metadata.leader.replica import VolumeReplica
from dfs.metadata.leader.service import VolumeService
from dfs.metadata.leader.sessions import EXCLUSIVE
from dfs.metadata.leader.term import OwnershipLost
from dfs.metadata.leader.usage import WRITE_BACK, UsageReader
from dfs.metadata.leader.view.change_feed import read_changes
from dfs.metadata.leader.view.watch_groups import WatchGroups
from dfs.metadata.leader.view.watch_service import LONG_WATCH, MAX_WATCH
from dfs.metadata.store.engine import Store
from dfs.rpc.blobs import BlobClient
from dfs.rpc.latency import MARGIN, Latency, latencies_of
from dfs.rpc.unresponsive import unresponsive_nodes_of
from dfs.system.scheduling.beat import round_to_beat
from dfs.volume.grants.leases import LeaseStep
from dfs.volume.grants.lock_requests import SURVEY_WAIT
from dfs.wire.catalogue import CHECKS

log = logging.getLogger(__name__)

FAILOVER_TIMEOUT = 1.0  # seconds of failing calls to the leader before a failover
FORWARD_TIMEOUT = 1.5  # seconds for one forwarded call, besides what it waits on purpose
SUSPECT_TIMEOUT = 0.4  # seconds for a ping to a node that is suspected to be down
PROBE = 1.0  # seconds between pings to the other replicas while forwarding
FORGET = 3.0  # seconds without another failure after which failed calls no longer count
LEAVE = 0.8  # the part of a caller's time that a forwarded call may take
MAX_HANDLING = 30.0  # seconds, whatever deadline the caller has
PERMIT = 3.0  # seconds that a witness waits for a permit: as long as the holder waits for it
STAYS = 5.0  # minimum seconds between leader changes that sessions request
CLOSED = 30.0  # seconds until a user may ask again for the lease of a delete-only volume
TICK = 1.0  # seconds between housekeeping runs

# Errors that leave the outcome open, so that the request is tried again.
_UNDECIDED = (
    Unreachable,
    DeadlineExceeded,
    NoQuorum,
    NotHome,
    VolumeNotFound,
    StaleEpoch,
    DiskFull,
    StoreFailed,
)

__all__ = ["TreeBuilder", "VolumeDispatcher"]

Local = Callable[[VolumeService], Awaitable[tuple[Any, ...]]]


class _Route:
    """This node's recent failures in reaching the leader of one volume."""

    __slots__ = ("failed_at", "failing_since", "leader", "stays_until", "timeout", "unreachable")

    def __init__(self) -> None:
        self.leader: NodeNumber | None = None  # the node to which the other fields refer
        self.failing_since: float | None = None  # the start of the first failed call since `reset`
        self.failed_at = 0.0  # time of the last failure
        self.timeout = FAILOVER_TIMEOUT
        self.unreachable: set[NodeNumber] = set()
        self.stays_until = float("-inf")  # `vol.lead` is refused until then

    def reset(self) -> None:
        """Forget the failures, after a successful call or a change of leader."""
        self.failing_since = None
        self.unreachable.clear()


class VolumeDispatcher:
    """Dispatches the requests for all volumes that have a replica on this node."""

    def __init__(
        self,
        env: Env,
        number: NodeNumber,
        get_map: Callable[[], ClusterMap],
        journals: JournalHost,
        blobs: BlobClient,
        store: Store,
        *,
        builder: TreeBuilder | None = None,
        is_up: Callable[[NodeNumber], bool] = lambda number: True,
        is_short_of_space: Callable[[], bool] = lambda: False,
    ) -> None:
        """`builder` builds checkpoints, by default in this process; `is_up` is gossip's view.

        While `is_short_of_space` returns True, the journals keep no entries for watches.
        """
        self._env = env
        self._number = number
        self._get_map = get_map
        self._journals = journals
        self._builder = builder or inline_builder(blobs)
        self._turns = trio.Semaphore(TURNS)  # The checkpoint builds of all volumes share it.
        self._is_up = is_up
        self._is_short_of_space = is_short_of_space
        self._seal = rpc_sealer(env.rpc, get_map)
        self._support = ReplicaSupport(env.rpc, number, get_map)
        self._silence = unresponsive_nodes_of(env.rpc, env.clock)
        self._latencies = latencies_of(env.rpc, env.clock)
        self.quorum = Latency(env.clock.monotonic)  # latency of majorities, over all volumes
        self._sids = SessionIds(store, number)
        self._free_ids = UnusedSessionIds(self._sids, blobs)
        self._usage_reader = UsageReader(blobs)
        self._services: dict[bytes, VolumeService] = {}
        self._routes: dict[bytes, _Route] = {}
        self._ticks = VolumeSchedule(journals)
        self._watch_groups = WatchGroups(env.clock)
        self._nursery: trio.Nursery | None = None
        self._closed: dict[bytes, DeleteOnlyVolume] = {}  # delete-only volumes
        self.forwarded = 0
        journals.before_forget(self._drop)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the background work of all volumes until cancelled. Call it before serving."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            task_status.started()
            try:
                await self._tick_forever()
            finally:  # Journals and connections may still call back, and must then start no task.
                self._nursery = None
                for service in self._services.values():
                    service.replica.stop()

    async def _tick_forever(self) -> None:
        while True:
            due = self._ticks.take_due(self._env.clock.monotonic())
            short_of_space = bool(due) and self._is_short_of_space()
            for volume in due:
                # Every replica needs its service, which trims the journal after checkpoints.
                service = self._find(volume)
                if service is not None:
                    self._excuse_sessions(service, frozen=False)
                    service.replica.trim(short_of_space=short_of_space)
                    service.tick(self._env.clock.monotonic())
                    self._ticks.visit_at(volume, service.next_tick())
            asleep_at = self._env.clock.monotonic()
            await trio.sleep(round_to_beat(TICK))
            # After such a long sleep, the silence of the sessions may be this process's own fault.
            if self._env.clock.monotonic() - asleep_at > OUTAGE / 2:
                for service in self._services.values():
                    self._excuse_sessions(service, frozen=True)

    def _excuse_sessions(self, service: VolumeService, *, frozen: bool) -> None:
        """Restart the sessions' timeouts if this leader was frozen, or is cut off."""
        if (term := service.replica.term) is not None:
            members = service.replica.journal.members
            if frozen or 2 * sum(map(self._is_up, members)) <= len(members):
                term.recall.timers.restart(self._env.clock.monotonic())

    def handlers(self) -> dict[str, Handler]:
        """The methods `vol.*`."""
        handlers: dict[str, Handler] = {
            "vol.open": self._open,
            "vol.succeed": self._succeed,
            "vol.resume": self._resume,
            "vol.commit": self._commit,
            "vol.watch": self._watch,
            "vol.follow": self._follow,
            "vol.tail": self._tail,
            "vol.changes": self._changes,
            "vol.watched": lambda _ctx, _args, _data: ((self._keeps_old_trees(),), b""),
            "vol.look": self._look,
            "vol.claim": self._acquire_oplocks,
            "vol.omit": self._omit,
            "vol.parts": self._parts,
            "vol.promised": lambda _ctx, args, _data: ((self._journals.promised(*args),), b""),
            "vol.held": self._held,
            "vol.sync": self._sync,
            "vol.delegate": self._delegate,
            "vol.return": self._return,
            "vol.lease": self._lease,
            "vol.features": lambda _ctx, _args, _data: ((FEATURES,), b""),
            "vol.lead": self._lead,
            "vol.permit": self._permit,
            "vol.replay": self._replay,
            "vol.lock": self._lock,
            "vol.granted": self._granted,
            "vol.reclaim": self._reclaim,
            "vol.awaited": self._awaited,
            "vol.close": self._close,
            "vol.withdraw": self._withdraw,
            "vol.usage": self._usage,
            "vol.usages": self._usages,
            "vol.delete": self._delete,
            "vol.mark": self._mark,
            "vol.wrote": self._wrote,
            "vol.flush": self._flush,
            "vol.flushed": self._flushed,
            "vol.clients": self._clients,
            "vol.evict": self._evict,
            "vol.fence": self._fence,
            "vol.silence": self._host_silence,
            "vol.locks": self._locks,
            "vol.surveyed": self._surveyed,
            "vol.take": self._take,
            "vol.rollback": self._rollback,
            "vol.ended": self._ended,
            "vol.closed": self._close_to_users,
            **VolumeInspector(self.find, self._usage_reader, self._env.clock).handlers(),
        }
        return handlers | {"vol.relay": partial(_relayed, handlers)}

    def _keeps_old_trees(self) -> bool:
        return any(s.replica.retention.keeps_old_trees for s in self._services.values())

    def status(self) -> list[tuple[bytes, int, int]]:
        """Return (volume, last chosen seq, leader's node number or -1) for each local journal."""
        found = []
        for volume in self._journals.volumes():
            journal = self._journals.get(volume)
            if journal is not None:
                leader = self._number if journal.is_leader else journal.leader
                found.append((volume, journal.chosen, -1 if leader is None else leader))
        return found

    def limits(self) -> tuple[tuple[str, int, int], ...]:
        """Return (what, used, limit) of each limit that `LIMIT_NEAR` watches on this node."""
        found = [("session IDs", self._sids.reserved(), MAX_SESSION_IDS)]
        cores = {v: s.replica.term.core for v, s in self._services.items() if s.replica.term}
        if cores:
            volume, core = max(cores.items(), key=lambda item: len(item[1].sessions))
            name = core.params.get("name") or volume.hex()
            found.append((f"open sessions on volume {name}", len(core.sessions), MAX_SESSIONS))
        found.append(("deleted volumes", len(self._journals.deleted), MAX_DELETED))
        return tuple(found)

    def statistics(self) -> dict[str, int]:
        """Counters since the start."""
        replicas = [service.replica for service in self._services.values()]
        return {
            "volumes": len(replicas),
            "owned": sum(replica.term is not None for replica in replicas),
            "take_overs": sum(replica.take_overs for replica in replicas),
            "forwarded": self.forwarded,
        }

    # -------------------------------------------------------------------------------- handlers

    async def _open(self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        volume, (mode, nonce, name), hops = _parse(args, 3)
        own = mode, nonce, label_for(ctx, volume, name, hops)

        async def local(service: VolumeService) -> tuple[Any, ...]:
            sid = await self._free_ids.mint(service.replica)
            return await service.open(Open(sid, *own))

        return await self._serve(ctx, "vol.open", volume, own, hops, local)

    async def _succeed(
        self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview
    ) -> Reply:
        return await self._open_successor(ctx, "vol.succeed", *_parse(args, 4))

    async def _resume(self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        return await self._open_successor(ctx, "vol.resume", *_parse(args, 5))

    async def _open_successor(
        self, ctx: RequestContext, method: str, volume: bytes, given: tuple[Any, ...], hops: int
    ) -> Reply:
        mode, nonce, name, before, *since = given
        own = mode, nonce, label_for(ctx, volume, name, hops), before, *since

        async def local(service: VolumeService) -> tuple[Any, ...]:
            request = Open(await self._free_ids.mint(service.replica), *own)
            if (user := user_of(ctx, volume)) is not None:
                core = service.replica.current_term().core
                request.before = session_owners.own_predecessors(user, core, before)
            return await service.recover_session(request)

        return await self._serve(ctx, method, volume, own, hops, local)

    def _commit(
        self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview
    ) -> Deferred | Awaitable[Reply]:
        """Handle `vol.commit`: through a callback in the common case, otherwise in a task."""
        if len(args) == 7:  # the epoch is optional, except in a forwarded request
            args = (*args, 0)
        # `own` is (sid, no, base, have, txns, oldest, epoch).
        volume, own, hops = _parse(args, 7)
        if ctx.grants is not None:
            self.check_user(volume, own[4])
        if (service := self._service_nowait(ctx, volume, own[0])) is not None:
            later = Deferred()

            def decided(answer: tuple[Any, ...] | DfsError) -> None:
                if isinstance(answer, tuple):
                    later.answer((answer, b""))
                elif isinstance(answer, _UNDECIDED) and self._nursery is not None:
                    self._nursery.start_soon(self._retry_commit, later, ctx, volume, own, hops)
                else:
                    later.answer(answer)

            if service.commit_with_callback(own, decided):
                return later
        return self._serve(ctx, "vol.commit", volume, own, hops, lambda s: s.commit(own))

    async def _retry_commit(
        self, later: Deferred, ctx: RequestContext, volume: bytes, own: tuple[Any, ...], hops: int
    ) -> None:
        try:
            later.answer(
                await self._serve(ctx, "vol.commit", volume, own, hops, lambda s: s.commit(own))
            )
        except DfsError as e:
            later.answer(e)

    async def _watch(self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        volume, own, hops = _parse(args, 3)
        sid, have, wait = own
        waits = self._watch_time(ctx, wait)

        async def local(service: VolumeService) -> tuple[Any, ...]:
            return await service.watches.watch(sid, have, self._watch_groups.join(waits))

        return await self._serve(ctx, "vol.watch", volume, own, hops, local, waits=waits)

    async def _follow(self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        volume, own, hops = _parse(args, 4)
        sid, have, wait, held = own
        waits = self._watch_time(ctx, wait)

        async def local(service: VolumeService) -> tuple[Any, ...]:
            return await service.watches.watch(sid, have, self._watch_groups.join(waits), held)

        return await self._serve(ctx, "vol.follow", volume, own, hops, local, waits=waits)

    async def _tail(self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        volume, own, hops = _parse(args, 6)
        sid, have, wait, *rest = own
        waits = self._watch_time(ctx, wait)

        async def local(service: VolumeService) -> tuple[Any, ...]:
            return await service.watches.tail(sid, have, self._watch_groups.join(waits), *rest)

        return await self._serve(ctx, "vol.tail", volume, own, hops, local, waits=waits)

    async def _changes(
        self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview
    ) -> Reply:
        volume, own, hops = _parse(args, 3)
        have, stamp, wait = own
        waits = self._watch_time(ctx, wait)

        async def local(service: VolumeService) -> tuple[Any, ...]:
            return await read_changes(service.replica, have, stamp, waits)

        return await self._serve(ctx, "vol.changes", volume, own, hops, local, waits=waits)

    def _look(
        self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview
    ) -> Reply | Awaitable[Reply]:
        volume, own, hops = _parse(args, 3)
        service = self._service_nowait(ctx, volume, own[0])
        if service is not None and (reply := service.watches.look_nowait(*own)):
            return reply, b""
        return self._serve(ctx, "vol.look", volume, own, hops, lambda s: s.watches.look(*own))

    def _acquire_oplocks(
        self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview
    ) -> Reply | Awaitable[Reply]:
        volume, own, hops = _parse(args, 6)
        service = self._service_nowait(ctx, volume, own[0])
        if service is not None and (reply := service.watches.acquire_oplocks_nowait(*own)):
            return reply, b""
        return self._serve(
            ctx, "vol.claim", volume, own, hops, lambda s: s.watches.acquire_oplocks(*own)
        )

    def _service_nowait(self, ctx: RequestContext, volume: bytes, sid: int) -> VolumeService | None:
        """The service for a fast path, if this node leads and the caller may use the session."""
        service = self._services.get(volume)
        if service is None or not service.replica.is_leader():
            return None
        user = user_of(ctx, volume)
        core = service.replica.current_term().core
        admitted = user is None or session_owners.owns_open_session(user, core, sid)
        return service if admitted and sid not in core.evicted else None

    async def _omit(self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        volume, own, hops = _parse(args, 1)
        return await self._serve(ctx, "vol.omit", volume, own, hops, lambda s: s.watches.omit(*own))

    async def _parts(self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        volume, own, hops = _parse(args, 2)
        return await self._serve(
            ctx, "vol.parts", volume, own, hops, lambda s: s.watches.parts(*own)
        )

    def _watch_time(self, ctx: RequestContext, wait: float) -> float:
        """Seconds to hold a watch. Older releases forward long watches with a short deadline."""
        left = ctx.deadline - self._env.clock.monotonic()
        return min(wait, LONG_WATCH, max(MAX_WATCH, left - FORWARD_TIMEOUT))

    async def _held(self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        volume, own, hops = _parse(args, 2)
        return await self._serve(ctx, "vol.held", volume, own, hops, lambda s: s.open_orphans(*own))

    async def _sync(self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        volume, own, hops = _parse(args, 0)
        return await self._serve(ctx, "vol.sync", volume, own, hops, VolumeService.sync)

    async def _delegate(
        self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview
    ) -> Reply:
        volume, own, hops = _parse(args, 1)
        # A lease holder sends whole items instead of patches, which a delete-only volume rejects.
        if ctx.grants is not None and volume in self._closed:
            # The reply is (epoch, seq, wait, leader). Epoch 0 refuses, and -1 names no leader.
            return (0, 0, CLOSED, -1), b""
        return await self._serve(
            ctx, "vol.delegate", volume, own, hops, lambda s: s.leases.grant_volume(own[0])
        )

    async def _return(self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        volume, own, hops = _parse(args, 2)
        sid, epoch = own
        return await self._serve(
            ctx, "vol.return", volume, own, hops, lambda s: s.leases.return_volume(sid, epoch)
        )

    async def _lease(self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        volume, own, hops = _parse(args, 5)  # `own` is (sid, have, step, roots, proof).
        if ctx.grants is not None and volume in self._closed and own[2] >= LeaseStep.WRITE:
            return (CLOSED, 0, (), -1), b""  # (wait, seq, entries, leader); see `_delegate`
        return await self._serve(
            ctx, "vol.lease", volume, own, hops, lambda s: s.leases.change_subtrees(*own)
        )

    async def _lead(self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        """Handle `vol.lead`: become the leader, because the lease holder is near this node."""
        (volume,) = args
        service = self._find(volume)
        if service is None or self._number not in service.replica.journal.members:
            raise NotHome(f"node {self._number} is not a replica of volume {volume.hex()}")
        if not service.replica.is_leader():
            now = self._env.clock.monotonic()
            route = self._routes[volume]
            if now < route.stays_until:
                raise Busy(
                    f"the leader of volume {volume.hex()} moved to this node less than {STAYS:g} s"
                    " ago"
                )
            if await self._leader_awaits_client(ctx, volume):
                raise Busy(f"the leader of volume {volume.hex()} waits for a client to return")
            route.stays_until = now + STAYS
            await service.replica.take_over(prepared=True)
            route.reset()
        return (self._number,), b""

    async def _leader_awaits_client(self, ctx: RequestContext, volume: bytes) -> bool:
        """Whether a change of the leader would lose a `LockHistory` that is still needed."""
        try:
            (awaited, _), _ = await self._awaited(ctx, (volume,), memoryview(b""))
        except UnknownMethod:  # COMPAT(0.4): that leader has no history.
            return False
        return bool(awaited)

    async def _awaited(
        self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview
    ) -> Reply:
        volume, own, hops = _parse(args, 0)
        return await self._serve(ctx, "vol.awaited", volume, own, hops, lambda s: s.locks.awaited())

    async def _reclaim(
        self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview
    ) -> Reply:
        volume, own, hops = _parse(args, 3)

        async def local(service: VolumeService) -> tuple[Any, ...]:
            return await service.locks.reclaim(*own)

        return await self._serve(ctx, "vol.reclaim", volume, own, hops, local)

    async def _permit(self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        volume, own, hops = _parse(args, 1)
        return await self._serve(ctx, "vol.permit", volume, own, hops, lambda s: s.permit(*own))

    async def _replay(self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        volume, own, hops = _parse(args, 2)
        return await self._serve(ctx, "vol.replay", volume, own, hops, lambda s: s.replay(*own))

    async def _lock(self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        volume, own, hops = _parse(args, 5)
        return await self._serve(ctx, "vol.lock", volume, own, hops, lambda s: s.locks.lock(*own))

    async def _granted(
        self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview
    ) -> Reply:
        volume, (sid, have, tickets, wait), hops = _parse(args, 4)

        async def local(service: VolumeService) -> tuple[Any, ...]:
            return await service.locks.granted(sid, have, tickets, min(wait, MAX_WATCH))

        own = (sid, have, tickets, wait)
        return await self._serve(ctx, "vol.granted", volume, own, hops, local, waits=MAX_WATCH)

    async def _close(self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        volume, own, hops = _parse(args, 1)
        return await self._serve(ctx, "vol.close", volume, own, hops, lambda s: s.close(own))

    async def _withdraw(
        self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview
    ) -> Reply:
        volume, own, hops = _parse(args, 1)
        return await self._serve(ctx, "vol.withdraw", volume, own, hops, lambda s: s.withdraw(*own))

    async def _usage(self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        volume, own, hops = _parse(args, 0)

        async def local(service: VolumeService) -> tuple[Any, ...]:
            return await self._usage_reader.read(service.replica)

        return await self._serve(ctx, "vol.usage", volume, own, hops, local, waits=WRITE_BACK)

    async def _usages(self, ctx: RequestContext, args: tuple[Any, ...], data: memoryview) -> Reply:
        """Run `vol.usage` for many volumes. A failed or slow one does not affect the others."""
        (volumes,) = args
        now = self._env.clock.monotonic()
        seconds = min(LEAVE * (ctx.deadline - now), MAX_HANDLING)
        each = replace(ctx, deadline=now + LEAVE * seconds)
        late = NoQuorum(f"no leader with a majority answered within {seconds:.1f} s")
        # Each volume gets (answer, None) or (None, error).
        found: dict[bytes, tuple[Any, Any]] = dict.fromkeys(volumes, (None, to_wire(late)))

        async def ask(volume: bytes) -> None:
            while True:
                try:
                    found[volume] = (await self._usage(each, (volume,), data))[0], None
                except Busy:  # a failover is in progress
                    await trio.sleep(0.1)
                    continue
                except DfsError as e:
                    found[volume] = None, to_wire(e)
                return

        with trio.move_on_after(seconds):
            async with trio.open_nursery() as nursery:
                for volume in found:
                    nursery.start_soon(ask, volume)
        return (tuple(found[volume] for volume in volumes),), b""

    async def _delete(self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        volume, own, hops = _parse(args, 2)
        force, name = own

        async def local(service: VolumeService) -> tuple[Any, ...]:
            return await service.delete(await self._sids.mint(), name, force=force)

        return await self._serve(ctx, "vol.delete", volume, own, hops, local)

    async def _mark(self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        volume, own, hops = _parse(args, 1)
        return await self._serve(
            ctx, "vol.mark", volume, own, hops, lambda s: s.mark(own[0]), waits=MAX_WATCH
        )

    async def _wrote(self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        volume, own, hops = _parse(args, 0)
        return await self._serve(ctx, "vol.wrote", volume, own, hops, lambda s: s.recent_writers())

    async def _flush(self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        volume, own, hops = _parse(args, 1)
        return await self._serve(
            ctx, "vol.flush", volume, own, hops, lambda s: s.flush(own[0]), waits=MAX_WATCH
        )

    async def _flushed(
        self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview
    ) -> Reply:
        volume, own, hops = _parse(args, 2)
        return await self._serve(ctx, "vol.flushed", volume, own, hops, lambda s: s.flushed(*own))

    async def _clients(
        self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview
    ) -> Reply:
        volume, own, hops = _parse(args, 0)
        return await self._serve(
            ctx, "vol.clients", volume, own, hops, lambda s: s.clients.sessions()
        )

    async def _evict(self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        volume, own, hops = _parse(args, 3)
        client, force, forget_oldest = own

        async def local(service: VolumeService) -> tuple[Any, ...]:
            return await service.evict(client, force=force, forget_oldest=forget_oldest)

        return await self._serve(ctx, "vol.evict", volume, own, hops, local)

    async def _fence(self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        volume, own, hops = _parse(args, 2)
        return await self._serve(ctx, "vol.fence", volume, own, hops, lambda s: s.fence_host(*own))

    async def _host_silence(
        self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview
    ) -> Reply:
        volume, own, hops = _parse(args, 1)
        return await self._serve(
            ctx, "vol.silence", volume, own, hops, lambda s: s.clients.silence(*own)
        )

    async def _locks(self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        volume, own, hops = _parse(args, 0)
        return await self._serve(
            ctx, "vol.locks", volume, own, hops, lambda s: s.clients.survey(), waits=SURVEY_WAIT
        )

    async def _surveyed(
        self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview
    ) -> Reply:
        volume, own, hops = _parse(args, 4)
        return await self._serve(
            ctx, "vol.surveyed", volume, own, hops, lambda s: s.clients.note_answer(*own)
        )

    async def _take(self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        volume, (nonce, name), hops = _parse(args, 2)
        own = nonce, label_for(ctx, volume, name, hops)

        async def local(service: VolumeService) -> tuple[Any, ...]:
            sid = await self._free_ids.mint(service.replica)
            return await service.open(Open(sid, EXCLUSIVE, *own), force=True)

        return await self._serve(ctx, "vol.take", volume, own, hops, local)

    async def _rollback(
        self, ctx: RequestContext, args: tuple[Any, ...], _data: memoryview
    ) -> Reply:
        volume, own, hops = _parse(args, 3)
        sid, root, force = own

        async def local(service: VolumeService) -> tuple[Any, ...]:
            return await service.roll_back(sid, root, force=force)

        return await self._serve(ctx, "vol.rollback", volume, own, hops, local)

    async def _ended(self, _ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        """Handle `vol.ended`: return those of the volumes that this node knows to be deleted."""
        (volumes,) = args
        found = []
        for volume in volumes:
            try:
                replica = self.find(volume)
                if volume in self._journals.deleted or (
                    replica is not None and await replica.is_deleted()
                ):
                    found.append(volume)
            except DfsError as e:
                log.info(
                    "volume %s: this node cannot determine whether it was deleted: %s",
                    volume.hex(),
                    e,
                )
        return (tuple(found),), b""

    def _close_to_users(
        self, _ctx: RequestContext, args: tuple[Any, ...], _data: memoryview
    ) -> Reply:
        """Handle `vol.closed`: replace the delete-only volumes by these (volume, reason) pairs."""
        closed = dict(args[0])
        for volume in closed.keys() - self._closed.keys():
            log.warning("users can now only delete from this volume: %s", closed[volume])
        self._closed = {volume: DeleteOnlyVolume(why) for volume, why in closed.items()}
        return (), b""

    # --------------------------------------------------------------------------------- routing

    def leads(self, volume: bytes) -> bool:
        """Whether this node is the volume's leader, as far as it knows."""
        replica = self.find(volume)
        return replica is not None and replica.is_leader()

    async def ensure_leader(self, volume: bytes) -> None:
        """Send a request as a client would, so that a dead leader is noticed and replaced.

        Does nothing unless this node is a replica. Raises `DfsError` if there is no quorum.
        """
        replica = self.find(volume)
        if replica is not None and self._number in replica.journal.members:
            await self._sync(self._own_context(), (volume,), memoryview(b""))

    async def permit(
        self, volume: bytes, epoch: int, user: RestrictedUser | None = None
    ) -> tuple[int, tuple[int, ...], int]:
        """Call `vol.permit` for this node's witness. A `user` must own the lease holder."""
        ctx = self._own_context(PERMIT, user)
        answer: tuple[int, tuple[int, ...], int]
        answer, _ = await self._permit(ctx, (volume, epoch), memoryview(b""))
        return answer

    async def replay(self, volume: bytes, epoch: int, upto: int) -> None:
        """Call `vol.replay` for this node's witness."""
        await self._replay(self._own_context(), (volume, epoch, upto), memoryview(b""))

    def _own_context(
        self, timeout: float = MAX_HANDLING, user: RestrictedUser | None = None
    ) -> RequestContext:
        deadline = self._env.clock.monotonic() + timeout
        return RelayedContext(f"node {self._number}", 0, deadline, Priority.BACKGROUND, user=user)

    def check_user(self, volume: bytes, txns: tuple[Any, ...]) -> None:
        """Raise `InvalidArgument` if the transactions contain changes that users may not make."""
        check_user(txns, self._closed.get(volume))

    def find(self, volume: bytes) -> VolumeReplica | None:
        """This node's replica of the volume, or None."""
        service = self._find(volume)
        return None if service is None else service.replica

    def _drop(self, volume: bytes) -> None:
        """Discard the state of a deleted volume, whose journal is about to be removed."""
        self._routes.pop(volume, None)
        service = self._services.pop(volume, None)
        if service is not None:
            service.replica.leave()

    def _find(self, volume: bytes) -> VolumeService | None:
        """The volume's service, which the first call creates. None without a local journal."""
        service = self._services.get(volume)
        if service is None:
            journal = self._journals.get(volume)
            if journal is None:
                return None
            if self._nursery is None:
                raise OwnershipLost(f"node {self._number} is still starting, or is stopping")
            clock = self._env.clock
            nursery = self._nursery
            tick_soon = partial(self._ticks.visit_soon, volume)
            replica = VolumeReplica(
                volume,
                journal,
                self._number,
                clock,
                nursery,
                self._seal,
                self.quorum,
                tick_soon,
                self._support,
            )
            checkpoints = Checkpointer(replica, clock, nursery, self._builder, self._turns)
            service = VolumeService(replica, checkpoints, clock, nursery)
            self._services[volume] = service
            self._routes[volume] = _Route()
        return service

    async def _serve(
        self,
        ctx: RequestContext,
        method: str,
        volume: bytes,
        own: tuple[Any, ...],
        hops: int,
        local: Local,
        *,
        waits: float = 0.0,
    ) -> Reply:
        """Run `local` if this node leads; otherwise forward the request or take over.

        `own` holds the method's arguments, and `waits` the seconds that it may block on purpose. A
        request with an unknown outcome is retried until the deadline.
        """
        clock = self._env.clock
        random = self._env.random
        deadline = min(ctx.deadline, clock.monotonic() + MAX_HANDLING)
        hint: NodeNumber | None = None  # the leader that the last `NotHome` error has named
        user = user_of(ctx, volume) if method in session_owners.SESSION_ARGUMENTS else None
        while True:
            service = self._find(volume)
            if service is None:
                if volume in self._journals.deleted:
                    return answer_for_deleted(method, volume, own), b""
                return await self._serve_without_journal(
                    method, volume, own, hops, deadline, waits, user
                )
            replica = service.replica
            route = self._routes[volume]
            started = clock.monotonic()
            leader = replica.journal.leader
            try:
                if replica.is_leader():
                    is_admitted = user is None or await session_owners.admit(
                        user, replica.current_term(), method, own
                    )
                    session_owners.refuse_evicted(replica.current_term().core, method, own)
                    return await local(service) if is_admitted else (), b""
                target = self._target(replica, hops, hint, started)
                if target is None:
                    await replica.take_over()
                    route.reset()
                    continue
                if hops:
                    name = self._get_map().name_of
                    raise NotHome(
                        f"{name(target)} is the leader of volume {volume.hex()}, not"
                        f" {name(self._number)}",
                        *self._leader_first(replica, target),
                    )
                hint = None
                self._probe(replica.journal.members)
                reply = await self._forward(target, method, volume, own, deadline, waits, user)
            except OwnershipLost as e:
                error: DfsError = e
            except _UNDECIDED as e:
                if hops:
                    raise
                error = e
                # A failure of the previous leader does not count against a new one.
                if not replica.is_leader() and replica.journal.leader in (
                    leader,
                    None,
                    self._number,
                ):
                    hint = self._record_failure(route, e, started)
            except DfsError:
                route.reset()  # even an error reply shows that the leader is alive
                raise
            else:
                route.reset()
                return reply
            pause = random.uniform(0.02, 0.1)
            if clock.monotonic() + pause >= deadline:
                # the caller would blame this node
                if isinstance(error, Unreachable | DeadlineExceeded):
                    raise NoQuorum(f"volume {volume.hex()} has no leader: {error}") from error
                raise error
            await trio.sleep(pause)

    def _probe(self, members: tuple[NodeNumber, ...]) -> None:
        """Measure the other replicas now, so that their latency is known when a call times out."""
        for member in members:
            if member != self._number:
                address = self._get_map().address(METADATA, member)
                self._latencies.probe(self._env.rpc, address, every=PROBE)

    def _leader_first(self, replica: VolumeReplica, first: NodeNumber) -> tuple[NodeNumber, ...]:
        return (first, *(m for m in replica.journal.members if m != first))

    def _target(
        self, replica: VolumeReplica, hops: int, hint: NodeNumber | None, now: float
    ) -> NodeNumber | None:
        """The node to forward to, or None to take over. Raises `NotHome` on a non-member."""
        me = self._number
        journal = replica.journal
        route = self._routes[replica.volume]
        members = journal.members
        if me not in members:
            raise NotHome(
                f"node {me} is not a replica of volume {replica.volume.hex()}: nodes {members} are",
                *members,
            )
        leader = None if journal.leader == me else journal.leader
        if leader != route.leader or now > route.failed_at + FORGET:
            route.leader = leader
            route.reset()
        failed_for = 0.0 if route.failing_since is None else now - route.failing_since
        target = self._likely_leader(replica, leader, hops, hint)
        if target is None or not failed_for:
            return target
        usual = MARGIN * self._usual_latency(target, members)
        if failed_for >= route.timeout + max(0.0, usual - FAILOVER_TIMEOUT):
            return None
        return (
            None
            if failed_for >= max(SUSPECT_TIMEOUT, usual) and self._is_suspect(target)
            else target
        )

    def _usual_latency(self, leader: NodeNumber, members: tuple[NodeNumber, ...]) -> float:
        """Seconds that the leader's reply may take without indicating a failure.

        This is the leader's recent latency, or that of the majority which this node would need
        without it. If those replicas are slow too, the cause is the load or this node.
        """
        address = partial(self._get_map().address, METADATA)
        others = (m for m in members if m not in (leader, self._number))
        quickest = sorted(self._latencies.at_least(address(m)) for m in others)[: len(members) // 2]
        return max([self._latencies.of(address(leader)).seconds, *quickest])

    def _likely_leader(
        self, replica: VolumeReplica, leader: NodeNumber | None, hops: int, hint: NodeNumber | None
    ) -> NodeNumber | None:
        """The node that leads the volume or should lead it; None means this node."""
        me = self._number
        members = replica.journal.members
        route = self._routes[replica.volume]
        if hint is not None and hint != me:
            return hint
        if leader is not None or hops:
            return leader
        order = [m for m in self._get_map().volume_replicas(replica.volume) if m in members]
        order += [m for m in members if m not in order]
        first = next(m for m in order if m == me or m not in route.unreachable)
        return None if first == me else first

    def _is_suspect(self, node: NodeNumber) -> bool:
        return self._silence.avoids(METADATA, node) or not self._is_up(node)

    def _record_failure(self, route: _Route, error: DfsError, started: float) -> NodeNumber | None:
        """Record a failed call, and return the node to which its error redirects, if any."""
        route.failed_at = self._env.clock.monotonic()
        if route.failing_since is None:
            route.failing_since = started
            # The jitter keeps replicas that lost the same leader from taking over together.
            route.timeout = FAILOVER_TIMEOUT + self._env.random.uniform(0.0, 0.5)
        if isinstance(error, NotHome) and error.details:
            redirect = error.details[0]
            return redirect if isinstance(redirect, int) else None
        return None

    async def _forward(
        self,
        target: NodeNumber,
        method: str,
        volume: bytes,
        own: tuple[Any, ...],
        deadline: float,
        waits: float,
        user: RestrictedUser | None,
    ) -> Reply:
        # Time out before the caller does, or it would consider this node unresponsive.
        left = LEAVE * (deadline - self._env.clock.monotonic())
        address = self._get_map().address(METADATA, target)
        self.forwarded += 1
        latency = self._latencies.of(address)
        try:
            if self._is_suspect(target):
                with contextlib.suppress(UnknownMethod):
                    await self._env.rpc.call(
                        address,
                        "ping",
                        timeout=min(left, latency.stretch(SUSPECT_TIMEOUT)),
                        priority=Priority.HIGH,
                    )
            reply = await self._call_for(
                user,
                address,
                method,
                (volume, *own, 1),  # With `hops` set, the target does not forward it again.
                timeout=max(0.0, min(left, latency.stretch(FORWARD_TIMEOUT) + waits)),
            )
        except (Unreachable, DeadlineExceeded) as e:
            self._silence.failed(METADATA, target)
            route = self._routes.get(volume)
            if route is not None and isinstance(e, Unreachable):
                route.unreachable.add(target)
            raise
        self._silence.answered(METADATA, target)
        return reply

    async def _call_for(
        self,
        user: RestrictedUser | None,
        address: str,
        method: str,
        args: tuple[Any, ...],
        *,
        timeout: float,
    ) -> Reply:
        call = self._env.rpc.call
        if user is not None:
            with contextlib.suppress(UnknownMethod):  # COMPAT(0.3): its leaders check no owners
                return await call(
                    address, "vol.relay", (args[0], *user, method, args[1:]), timeout=timeout
                )
        return await call(address, method, args, timeout=timeout)

    async def _serve_without_journal(
        self,
        method: str,
        volume: bytes,
        own: tuple[Any, ...],
        hops: int,
        deadline: float,
        waits: float,
        user: RestrictedUser | None,
    ) -> Reply:
        """Serve a request for a volume that has no journal here: it is moving here, or absent."""
        current = self._get_map()
        partition = partition_of(digest(volume))
        # No volume is created while replicas move, so the replicas that are read know all volumes.
        deciding = current.read_replicas(METADATA, partition)
        replicas = tuple(dict.fromkeys(sum(current.write_sets(METADATA, partition), ())))
        if self._number not in replicas:
            raise NotHome(
                f"node {self._number} is not a replica of volume {volume.hex()}:"
                f" nodes {replicas} are",
                *replicas,
            )
        # COMPAT(0.2): its clients recognize the system volume by the id in this text.
        absent = VolumeNotFound(f"no replica holds a journal of volume {volume.hex()}")
        if hops:
            raise absent
        others = [number for number in replicas if number != self._number]
        missing = {self._number}  # the replicas that have no journal of the volume
        error = None
        asked = set()
        while others:
            target = others.pop(0)
            asked.add(target)
            try:
                return await self._forward(target, method, volume, own, deadline, waits, user)
            except VolumeNotFound:
                missing.add(target)
            except _UNDECIDED as e:
                error = e
                redirect = e.details[0] if isinstance(e, NotHome) and e.details else None
                if isinstance(redirect, int) and redirect in replicas and redirect not in asked:
                    others = [redirect, *(n for n in others if n != redirect)]
        # A volume exists once a majority of its replicas has its genesis.
        if len(missing.intersection(deciding)) > len(deciding) // 2 or error is None:
            raise absent
        raise error


def _relayed(
    handlers: dict[str, Handler], ctx: RequestContext, args: tuple[Any, ...], data: memoryview
) -> Reply | Deferred | Awaitable[Reply]:
    """Handle `vol.relay`: run the request that another replica has forwarded for a user."""
    volume, name, writes, method, rest = args
    if method not in session_owners.SESSION_ARGUMENTS:
        raise UnknownMethod(f"{method} is no request for a session that this node knows")
    CHECKS[method]((volume, *rest))
    user = RestrictedUser(name, writes)
    relayed = RelayedContext(ctx.peer, ctx.epoch, ctx.deadline, ctx.priority, user=user)
    return handlers[method](relayed, (volume, *rest), data)


def _parse(args: tuple[Any, ...], count: int) -> tuple[bytes, tuple[Any, ...], int]:
    """(volume, the method's own arguments, hops)."""
    return args[0], args[1 : count + 1], args[count + 1] if len(args) == count + 2 else 0
