"""The entry point of `vol.*` on a metadata node, which connects the parts in `dispatch/`.

Every replica of a volume accepts its requests. The leader serves them through `VolumeService`.
Another replica forwards a request to the leader, if necessary through a third, or takes over.
"""

from collections.abc import Awaitable, Callable

import trio

from dfs.base.ids import NodeNumber
from dfs.cluster.map import ClusterMap
from dfs.env import Deferred, Env, Handler, Priority, Reply, RequestContext
from dfs.errors import UnknownMethod
from dfs.metadata.journal.host import MAX_DELETED, JournalHost
from dfs.metadata.leader.checkpoints.checkpoint import TreeBuilder, inline_builder
from dfs.metadata.leader.clients.foreign import UnusedSessionIds
from dfs.metadata.leader.clients.format_gate import FormatPermit, unknown_permit
from dfs.metadata.leader.clients.session_owners import RelayedContext, RestrictedUser
from dfs.metadata.leader.clients.sessionids import MAX_SESSION_IDS, SessionIds
from dfs.metadata.leader.commit.users import UserRestrictions
from dfs.metadata.leader.control import MAX_SESSIONS
from dfs.metadata.leader.dispatch.failover import FAILOVER_TIMEOUT, SUSPECT_TIMEOUT, FailoverPolicy
from dfs.metadata.leader.dispatch.fitness import LeaderFitness
from dfs.metadata.leader.dispatch.forwarding import RequestForwarder
from dfs.metadata.leader.dispatch.lease_handlers import LeaseHandlers
from dfs.metadata.leader.dispatch.local_volumes import LocalVolumes
from dfs.metadata.leader.dispatch.lock_handlers import lock_handlers
from dfs.metadata.leader.dispatch.prevote import LeaderPreVote
from dfs.metadata.leader.dispatch.serving import MAX_HANDLING, LeaderRouter
from dfs.metadata.leader.dispatch.session_handlers import SessionHandlers
from dfs.metadata.leader.dispatch.stepdown import LeaderStepDown
from dfs.metadata.leader.dispatch.volume_handlers import VolumeHandlers
from dfs.metadata.leader.dispatch.watch_handlers import WatchHandlers
from dfs.metadata.leader.inspection import VolumeInspector
from dfs.metadata.leader.replica import VolumeReplica
from dfs.metadata.leader.routed_methods import SESSION_ARGUMENTS
from dfs.metadata.leader.usage import UsageReader
from dfs.metadata.store.engine import Store
from dfs.rpc.blobs import BlobClient
from dfs.system.scheduling.future import ResultWaiter
from dfs.wire.catalogue import CHECKS
from dfs.wire.message_format import WireTuple
from dfs.wire.method import Method
from dfs.wire.methods import intent_rpc, session_rpc
from dfs.wire.methods.intent_rpc import PermitReply, PermitRequest, ReplayRequest
from dfs.wire.methods.session_rpc import WireTxn
from dfs.wire.volume_fields import VolumeRequest

__all__ = ["FAILOVER_TIMEOUT", "SUSPECT_TIMEOUT", "TreeBuilder", "VolumeDispatcher"]

PERMIT = 3.0  # seconds that a witness waits for a permit: as long as the holder waits for it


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
        disk_fault: Callable[[], str] = lambda: "",
        format_permit: FormatPermit = unknown_permit,
    ) -> None:
        """`builder` builds checkpoints, by default in this process; `is_up` is gossip's view.

        While `is_short_of_space` returns True, the journals keep no entries for watches. While
        `disk_fault` returns a text, this node gives its volumes to other replicas.
        """
        self._env = env
        self._number = number
        self._journals = journals
        builder = builder or inline_builder(blobs)
        failover = FailoverPolicy(env, number, get_map, is_up)
        self.fitness = fitness = LeaderFitness(env.clock.monotonic, disk_fault)
        step_down = LeaderStepDown(env, journals, failover, fitness)
        volumes = LocalVolumes(
            env, number, get_map, journals, builder, is_up, is_short_of_space, fitness, step_down,
            format_permit,
        )  # fmt: skip
        prevote = LeaderPreVote(env, journals, volumes, failover, fitness)
        self._volumes = volumes
        self._forwarder = RequestForwarder(env, number, get_map, volumes, failover)
        self._sids = SessionIds(store, number)
        self._users = UserRestrictions()
        self.quorum = volumes.quorum
        router = LeaderRouter(env, number, get_map, volumes, failover, self._forwarder, prevote)
        free_ids = UnusedSessionIds(self._sids, blobs)
        usage = UsageReader(blobs)
        self._handlers = {
            **SessionHandlers(router, volumes, free_ids, self._users, format_permit).handlers(),
            **WatchHandlers(env, router, volumes, journals).handlers(),
            **LeaseHandlers(env, number, router, volumes, self._users, fitness).handlers(),
            **lock_handlers(router),
            **prevote.handlers(),
            **VolumeHandlers(env, router, volumes, self._sids, usage, self._users).handlers(),
            **VolumeInspector(volumes.replica, usage, env.clock).handlers(),
        }

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the background work of all volumes until cancelled. Call it before serving."""
        await self._volumes.run(task_status=task_status)

    def handlers(self) -> dict[str, Handler]:
        """The methods `vol.*`."""
        return self._handlers | {session_rpc.RELAY.name: self._relay}

    def _relay(
        self, ctx: RequestContext, args: WireTuple, data: memoryview
    ) -> Reply | Deferred[WireTuple] | Awaitable[Reply]:
        """Run the request that another replica has forwarded for a user.

        The reply is that of the inner method, so `calls.serve` cannot give it a type.
        """
        request = session_rpc.RELAY.request.decode(args)
        method = request.method
        if method not in SESSION_ARGUMENTS:
            raise UnknownMethod(f"{method} is no request for a session that this node knows")
        inner = (request.volume, *request.arguments)
        CHECKS[method](inner)
        user = RestrictedUser(request.user, request.writes)
        relayed = RelayedContext(ctx.peer, ctx.epoch, ctx.deadline, ctx.priority, user=user)
        return self._handlers[method](relayed, inner, data)

    @property
    def forwarded(self) -> int:
        """The number of requests that this node has forwarded."""
        return self._forwarder.forwarded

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
        cores = {
            v: s.replica.term.core for v, s in self._volumes.services.items() if s.replica.term
        }
        if cores:
            volume, core = max(cores.items(), key=lambda item: len(item[1].sessions))
            name = core.params.get("name") or volume.hex()
            found.append((f"open sessions on volume {name}", len(core.sessions), MAX_SESSIONS))
        found.append(("deleted volumes", len(self._journals.deleted), MAX_DELETED))
        return tuple(found)

    def statistics(self) -> dict[str, int]:
        """Counters since the start."""
        replicas = [service.replica for service in self._volumes.services.values()]
        return {
            "volumes": len(replicas),
            "owned": sum(replica.term is not None for replica in replicas),
            "take_overs": sum(replica.take_overs for replica in replicas),
            "forwarded": self.forwarded,
        }

    async def ask[RequestT: WireTuple, ReplyT: WireTuple](
        self, ctx: RequestContext, method: Method[RequestT, ReplyT], request: RequestT
    ) -> ReplyT:
        """Serve a request of this node as if it had come from the network."""
        result = self._handlers[method.name](ctx, request, memoryview(b""))
        if isinstance(result, Deferred):
            waiter: ResultWaiter[Reply | Exception] = ResultWaiter()
            result.bind(waiter.set)
            answer = await waiter.wait()
            if isinstance(answer, Exception):
                raise answer
            result = answer
        fields, _ = result if isinstance(result, tuple) else await result
        return method.reply.decode(fields)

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
            await self.ask(self._own_context(), session_rpc.SYNC, VolumeRequest(volume))

    async def permit(
        self, volume: bytes, epoch: int, user: RestrictedUser | None = None
    ) -> PermitReply:
        """Call `vol.permit` for this node's witness. A `user` must own the lease holder."""
        ctx = self._own_context(PERMIT, user)
        return await self.ask(ctx, intent_rpc.PERMIT, PermitRequest(volume, epoch=epoch))

    async def replay(self, volume: bytes, epoch: int, upto: int) -> None:
        """Call `vol.replay` for this node's witness."""
        await self.ask(
            self._own_context(), intent_rpc.REPLAY, ReplayRequest(volume, epoch=epoch, upto=upto)
        )

    def _own_context(
        self, timeout: float = MAX_HANDLING, user: RestrictedUser | None = None
    ) -> RequestContext:
        deadline = self._env.clock.monotonic() + timeout
        return RelayedContext(f"node {self._number}", 0, deadline, Priority.BACKGROUND, user=user)

    def check_user(self, volume: bytes, txns: tuple[WireTxn, ...]) -> None:
        """Raise `InvalidArgument` if the transactions contain changes that users may not make."""
        self._users.check(volume, txns)

    def find(self, volume: bytes) -> VolumeReplica | None:
        """This node's replica of the volume, or None."""
        return self._volumes.replica(volume)
