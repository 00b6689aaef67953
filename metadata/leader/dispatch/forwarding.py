"""Forwards the requests for a volume to another replica."""

import contextlib
from collections.abc import Callable
from operator import attrgetter

from dfs.base.hashing import digest, partition_of
from dfs.base.ids import NodeNumber
from dfs.cluster.map import METADATA, ClusterMap
from dfs.env import Answer, Env, Priority
from dfs.errors import (
    SENDER_REMOVED,
    Busy,
    DeadlineExceeded,
    DiskFull,
    Forbidden,
    NoQuorum,
    NotHome,
    StaleEpoch,
    StoreFailed,
    UnknownMethod,
    Unreachable,
    VolumeNotFound,
)
from dfs.metadata.leader.clients.session_owners import RestrictedUser
from dfs.metadata.leader.dispatch.failover import SUSPECT_TIMEOUT, FailoverPolicy
from dfs.metadata.leader.dispatch.local_volumes import LocalVolumes
from dfs.rpc import calls
from dfs.rpc.peers import peers_of
from dfs.wire.message_format import WireTuple
from dfs.wire.method import Method
from dfs.wire.methods import node_rpc, session_rpc
from dfs.wire.methods.session_rpc import RelayRequest

FORWARD_TIMEOUT = 1.5  # seconds for one forwarded call, besides what it waits on purpose
LEAVE = 0.8  # the part of a caller's time that a forwarded call may take

# The values of `hops`. A client's request has none.
TO_LEADER = 1  # The receiver does not forward the request.
ON_DETOUR = 2  # The receiver may forward it once more, to the leader.

# Errors that leave the outcome open, so that the request is tried again.
UNDECIDED = (
    Unreachable,
    DeadlineExceeded,
    NoQuorum,
    NotHome,
    VolumeNotFound,
    StaleEpoch,
    DiskFull,
    StoreFailed,
)

# These are the first and the last field of every request that can be forwarded.
volume_and_hops: Callable[[WireTuple], tuple[bytes, int | None]] = attrgetter("volume", "hops")


class RequestForwarder:
    """Calls other replicas for a client. A call may block for `waits` seconds on purpose."""

    def __init__(
        self,
        env: Env,
        number: NodeNumber,
        get_map: Callable[[], ClusterMap],
        volumes: LocalVolumes,
        failover: FailoverPolicy,
    ) -> None:
        self.forwarded = 0
        self._env = env
        self._number = number
        self._get_map = get_map
        self._volumes = volumes
        self._failover = failover
        self._peers = peers_of(env.rpc, env.clock)

    async def forward[RequestT: WireTuple, ReplyT: WireTuple](
        self,
        target: NodeNumber,
        method: Method[RequestT, ReplyT],
        request: RequestT,
        deadline: float,
        waits: float,
        user: RestrictedUser | None,
        hops: int = TO_LEADER,
    ) -> Answer[ReplyT]:
        """Send the request to `target` once, and record whether that node has answered."""
        volume, _ = volume_and_hops(request)
        forwarded = method.request.decode((*request[:-1], hops))
        # Time out before the caller does, or it would consider this node unresponsive.
        left = LEAVE * (deadline - self._env.clock.monotonic())
        if left <= 0:  # The call could only fail, and would make the target a suspect.
            raise DeadlineExceeded(f"{method.name}: no time is left to forward it to node {target}")
        address = self._get_map().address(METADATA, target)
        self.forwarded += 1
        latency = self._peers.metadata[target].latency
        timeout = latency.stretch(FORWARD_TIMEOUT) + waits
        if hops == ON_DETOUR:  # The target passes only a part of its time on to the leader.
            timeout /= LEAVE
        try:
            if self._failover.is_suspect(target):
                with contextlib.suppress(UnknownMethod):
                    await calls.call(
                        self._env.rpc,
                        address,
                        node_rpc.PING,
                        (),
                        timeout=min(left, latency.stretch(SUSPECT_TIMEOUT)),
                        priority=Priority.HIGH,
                    )
            reply = await self._call_for(
                user,
                address,
                method,
                forwarded,
                timeout=min(left, timeout),
            )
        except (Unreachable, DeadlineExceeded) as e:
            self._peers.failed(METADATA, target)
            route = self._volumes.routes.get(volume)
            if route is not None and isinstance(e, Unreachable):
                route.unreachable.add(target)
            raise
        except Forbidden as e:
            if SENDER_REMOVED not in e.details:
                raise
            # The client would take this node's refusal for its own, and would try no other node.
            name = self._get_map().name_of(self._number)
            raise Busy(f"{name} may not forward requests ({e}): use another node") from e
        self._peers.answered(METADATA, target)
        return reply

    async def _call_for[RequestT: WireTuple, ReplyT: WireTuple](
        self,
        user: RestrictedUser | None,
        address: str,
        method: Method[RequestT, ReplyT],
        request: RequestT,
        *,
        timeout: float,
    ) -> Answer[ReplyT]:
        rpc = self._env.rpc
        if user is not None:
            volume, _ = volume_and_hops(request)
            relay = RelayRequest(
                volume=volume,
                user=user.name,
                writes=user.writes,
                method=method.name,
                arguments=request[1:],
            )
            with contextlib.suppress(UnknownMethod):  # COMPAT(0.3): its leaders check no owners
                return await calls.forward(rpc, address, session_rpc.RELAY, relay, timeout=timeout)
        return await calls.forward(rpc, address, method, request, timeout=timeout)

    async def serve_without_journal[RequestT: WireTuple, ReplyT: WireTuple](
        self,
        method: Method[RequestT, ReplyT],
        request: RequestT,
        deadline: float,
        waits: float,
        user: RestrictedUser | None,
    ) -> Answer[ReplyT]:
        """Serve a request for a volume that has no journal here: it is moving here, or absent."""
        volume, hops = volume_and_hops(request)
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
                return await self.forward(target, method, request, deadline, waits, user)
            except VolumeNotFound:
                missing.add(target)
            except UNDECIDED as e:
                error = e
                redirect = e.details[0] if isinstance(e, NotHome) and e.details else None
                if isinstance(redirect, int) and redirect in replicas and redirect not in asked:
                    others = [redirect, *(n for n in others if n != redirect)]
        # A volume exists once a majority of its replicas has its genesis.
        if len(missing.intersection(deciding)) > len(deciding) // 2 or error is None:
            raise absent
        raise error
