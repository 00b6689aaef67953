"""Routing a client's requests to the leader of a volume, with failover to the other replicas."""

import errno
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from itertools import count
from math import inf

import trio

from dfs.base.backoff import backoff
from dfs.base.hashing import digest, partition_of
from dfs.client.capacity import stalled_by_disks
from dfs.client.connect import Cluster
from dfs.client.diagnosis import VolumeSilent
from dfs.cluster.map import METADATA, ClusterMap
from dfs.env import Buffer, Priority
from dfs.errors import (
    Busy,
    DeadlineExceeded,
    DfsError,
    Fenced,
    Forbidden,
    FsError,
    InUse,
    InvalidArgument,
    NotHome,
    StaleEpoch,
    Unreachable,
)
from dfs.rpc import calls
from dfs.rpc.flow.progress import SLOW_AFTER
from dfs.rpc.hedging import HEAD_START
from dfs.rpc.latency import MARGIN, MAX_TIMEOUT
from dfs.rpc.peers import peers_of
from dfs.wire.message_format import WireTuple
from dfs.wire.method import Method, by_name
from dfs.wire.methods import session_rpc, watch_rpc

ATTEMPT_TIMEOUT = 3.0  # seconds for one replica to reply, unless it was recently slow
# The leader answers these as soon as it can, apart from `waits`, so they show how busy it is.
MEASURED = frozenset(
    method.name
    for method in (
        session_rpc.COMMIT,
        watch_rpc.WATCH,
        watch_rpc.FOLLOW,
        watch_rpc.TAIL,
        watch_rpc.LOOK,
    )
)
# A timeout of these is followed by a ping.
PROBED = MEASURED | {session_rpc.OPEN.name, session_rpc.SUCCEED.name, session_rpc.RESUME.name}
PING_INTERVAL = 5.0  # seconds between pings to a replica whose requests time out
BUSY = 0.75  # seconds of latency; the estimate for a hung node is still lower at the timeout
ALIVE_MARGIN = 1.0  # seconds; see `blocker_is_alive`


def blocker_is_alive(e: InUse, began: float, now: float) -> bool:
    """Whether the session that `e` names has contacted the leader since the time `began`.

    If not, its client may be dead, and the leader closes the session once any lease has expired.
    """
    silence = e.details[1] if len(e.details) > 1 else None
    return silence is not None and now - silence > began + ALIVE_MARGIN


def _not_repeatable(name: str) -> ValueError:
    """The error for a caller's bug. It is no `DfsError`, which callers would retry."""
    return ValueError(f"{name} is not declared repeatable: send it once with `VolumeRouter.ask`")


class VolumeRouter:
    """Chooses the node for each request about one volume, and sends the request.

    Every replica forwards requests to the leader; asking the leader directly saves that hop. The
    timeouts that callers pass suit an idle cluster, and grow as `dfs.rpc.latency` describes.
    """

    def __init__(
        self, cluster: Cluster, volume: bytes, on_error: Callable[[DfsError], None] | None = None
    ) -> None:
        """`on_error` sees each failure of a request before its caller does."""
        self._on_error = on_error
        self._cluster = cluster
        self._volume = volume
        self._peers = peers_of(cluster.rpc, cluster.clock)
        self._now = cluster.clock.monotonic
        self.leader: int | None = None
        self._timed_out: int | None = None  # the last leader, if it only failed by timing out
        self._rotation = 0
        self._map: ClusterMap | None = None  # the map from which `_replicas` was computed
        self._replicas: tuple[int, ...] = ()
        self._denied_by: set[int] = set()  # replicas that answered `Forbidden`
        self._redirect: int | None = None  # the node that a `NotHome` error named
        self._answered_by: int | None = None  # the node that sent the last reply
        self._relay: int | None = None  # the replica that forwards to a leader that is silent here
        self._relayed_at = -inf  # when it last did

    def replicas(self) -> tuple[int, ...]:
        """The node numbers of the volume's replicas; during a move, the old ones come last."""
        current = self._cluster.get_map()
        if current is not self._map:
            old = current.old_replicas(METADATA, partition_of(digest(self._volume)))
            self._replicas = tuple(dict.fromkeys((*current.volume_replicas(self._volume), *old)))
            self._map = current
        return self._replicas

    numbers = replicas  # COMPAT(0.1)

    @property
    def latency(self) -> float:
        """The leader's recent latency in seconds, or the slowest replica's if none is known."""
        replicas = self.replicas()
        if self.leader in replicas:
            replicas = (self.leader,)
        return max(self._peers.metadata[node].latency.seconds for node in replicas)

    def stretch(self, seconds: float) -> float:
        """Lengthen a pause or a timeout while the leader is slow."""
        return max(seconds, MARGIN * self.latency)

    def _choose(self) -> tuple[int, str, int]:
        """The number and address of the node to ask next, and the epoch of the map used."""
        current = self._cluster.get_map()
        node = self.leader
        if self._redirect is not None:
            node = self._redirect
            self._redirect = None
        elif node is None or node not in self.replicas():
            node = self._busy_leader()
            node = self._next_replica() if node is None else node
        elif self._relay is not None:
            node = self._leader_or_relay(node, self._relay)
        return node, current.address(METADATA, node), current.epoch

    def _leader_or_relay(self, leader: int, relay: int) -> int:
        """Keep to a replica that reaches the leader, until the leader answers this client again.

        A leader stays while a majority reaches it, so each direct attempt could cost a timeout.
        A leader whose replies are merely slow is asked directly, as in `_busy_leader`.
        """
        if not self._is_silent(leader) or self.latency > BUSY or relay not in self.replicas():
            self._relay = None
            return leader
        rpc = self._cluster.rpc
        address = self._cluster.get_map().address(METADATA, leader)
        self._peers.recheck(
            rpc, METADATA, leader, address, timeout=MAX_TIMEOUT, priority=Priority.NORMAL
        )
        return relay

    def _is_silent(self, node: int) -> bool:
        return self._peers.failed_at(METADATA, node) > -inf

    def _busy_leader(self) -> int | None:
        """The leader that timed out, if it has since proved to be alive and very busy.

        Another replica would only forward the request to that leader, which takes even longer.
        """
        node = self._timed_out
        if node is None or node not in self.replicas():
            return None
        return node if self._peers.metadata[node].latency.seconds > BUSY else None

    def _next_replica(self) -> int:
        """The next replica in rotation, preferring those that were not recently unresponsive."""
        replicas = self.replicas()
        at = self._rotation % len(replicas)
        replicas = (*replicas[at:], *replicas[:at])
        avoids = self._peers.avoids
        return next((node for node in replicas if not avoids(METADATA, node)), replicas[0])

    def note_leader(self, leader: int | None) -> None:
        """Record the leader that a reply named; None or a negative number means unknown."""
        if leader is not None and leader >= 0:
            is_cut_off = self._answered_by != leader and self._is_silent(leader)
            self._relay = self._answered_by if is_cut_off else None
            if is_cut_off:
                self._relayed_at = self._now()
            self.leader = leader
            self._timed_out = None

    async def ask[RequestT: WireTuple, ReplyT: WireTuple](
        self,
        method: Method[RequestT, ReplyT],
        args: RequestT,
        *,
        timeout: float,
        waits: float = 0.0,
        priority: int = Priority.NORMAL,
    ) -> ReplyT:
        """Make one attempt at one node; after a failure, the next attempt goes to another.

        `waits` is the part of `timeout` for which the leader may hold the request on purpose.
        """
        if isinstance(method, str):  # COMPAT(0.5)
            method = by_name(method)
        node, address, epoch = self._choose()
        timeout = waits + self._peers.metadata[node].latency.stretch(timeout - waits)
        start = self._latency_start(method.name, node) + waits
        try:
            # Unlike a wait for a callback, `call` withdraws the request on cancellation.
            result, _ = await calls.call(
                self._cluster.rpc,
                address,
                method,
                args,
                timeout=timeout,
                priority=priority,
                epoch=epoch,
            )
        except DfsError as e:
            self._measure(method.name, node, start, e)
            self._note_failure(node, e)
            await self._learn(node, e)
            raise
        self._measure(method.name, node, start, result)
        self._peers.answered(METADATA, node)
        self._denied_by.clear()
        self._answered_by = node
        return result

    def _latency_start(self, method: str, node: int) -> float:
        """The time from which a request's latency counts; infinity if it is not measured.

        A forwarded request may wait for a failover, which is no sign of load.
        """
        return self._now() if node == self.leader and method in MEASURED else inf

    def _measure(self, method: str, node: int, start: float, reply: object) -> None:
        """Update a node's latency from its reply, or with a ping if the request timed out."""
        latency = self._peers.metadata[node].latency
        if isinstance(reply, DeadlineExceeded) and method in PROBED:
            address = self._cluster.get_map().address(METADATA, node)
            latency.probe(self._cluster.rpc, address, every=PING_INTERVAL)
        elif not isinstance(reply, DfsError):
            latency.note(self._now() - start)

    async def ask_any[RequestT: WireTuple, ReplyT: WireTuple](
        self,
        method: Method[RequestT, ReplyT],
        args: RequestT,
        *,
        timeout: float,
        waits: float = 0.0,
    ) -> ReplyT:
        """A hedged `ask` for a repeatable method: also ask the next replica after `HEAD_START`.

        The first reply counts. A timeout or connection error counts only from the last node asked.
        """
        if isinstance(method, str):  # COMPAT(0.5)
            method = by_name(method)
        if not method.repeatable:
            raise _not_repeatable(method.name)
        replies: list[tuple[int, tuple[ReplyT, Buffer] | DfsError]] = []
        arrived = trio.lowlevel.ParkingLot()
        last = -1

        def answered(node: int, start: float, reply: tuple[ReplyT, Buffer] | DfsError) -> None:
            self._measure(method.name, node, start, reply)
            if node == last or not isinstance(reply, Unreachable | DeadlineExceeded):
                replies.append((node, reply))
                arrived.unpark_all()

        for _ in self.replicas():
            if last >= 0:
                self._note_failure(last, DeadlineExceeded("silent"))
                if self._busy_leader() == last:
                    break
            last, address, epoch = self._choose()
            latency = self._peers.metadata[last].latency
            on_reply = partial(answered, last, self._latency_start(method.name, last) + waits)
            limit = waits + latency.stretch(timeout - waits)
            transfer = calls.call_with_callback(
                self._cluster.rpc,
                address,
                method,
                args,
                timeout=limit,
                on_reply=on_reply,
                epoch=epoch,
            )
            left = head_start = waits + latency.stretch(HEAD_START)
            while left > SLOW_AFTER:  # A second copy of a reply that moves would only delay it.
                with trio.move_on_after(left):
                    while not replies:
                        await arrived.park()
                left = 0.0 if replies else head_start - transfer.progress().silence
            if replies:
                break
        while not replies:
            await arrived.park()
        node, reply = replies[0]
        if isinstance(reply, DfsError):
            self._note_failure(node, reply)
            await self._learn(node, reply)
            raise reply
        self._peers.answered(METADATA, node)
        self._denied_by.clear()
        self._answered_by = node
        return reply[0]

    async def ask_until[RequestT: WireTuple, ReplyT: WireTuple](
        self,
        method: Method[RequestT, ReplyT],
        make_request: Callable[[], RequestT],
        *,
        timeout: float,
        waits: float = 0.0,
        hedged: bool = True,
        final: tuple[type[DfsError], ...] = (),
        check: Callable[[DfsError], Awaitable[None] | None] | None = None,
        deadline: float = inf,
        attempts: Iterator[int] | None = None,
    ) -> ReplyT:
        """Send a repeatable method until it gets a reply, and back off after each failure.

        `make_request` runs for each attempt, because a session's ID can change between two. An
        attempt is an `ask_any`, or an `ask` unless it is `hedged`. A failure ends the call if:

        1. its class is `final`;
        2. `check`, which sees all other failures, raises an error; or
        3. `deadline` seconds have passed, which raises `no_quorum`.

        Calls that share an `itertools.count(1)` as their `attempts` continue one backoff.
        """
        if not method.repeatable:
            raise _not_repeatable(method.name)
        ask = self.ask_any if hedged else self.ask
        give_up = self._now() + deadline
        attempts = attempts or count(1)
        while True:
            request = make_request()
            try:
                return await ask(method, request, timeout=timeout, waits=waits)
            except final:
                raise
            except DfsError as e:
                if check is not None and (checking := check(e)) is not None:
                    await checking
                if self._now() > give_up:
                    raise self.no_quorum(deadline, e) from e
            await self.back_off(next(attempts))

    @property
    def access_denied(self) -> bool:
        """Whether so many replicas deny access that the others are not a majority."""
        replicas = self.replicas()
        return 2 * len(self._denied_by.intersection(replicas)) >= len(replicas)

    def ask_with_callback[RequestT: WireTuple, ReplyT: WireTuple](
        self,
        method: Method[RequestT, ReplyT],
        args: RequestT,
        *,
        timeout: float,
        then: Callable[[ReplyT | DfsError], None],
        priority: int = Priority.NORMAL,
    ) -> None:
        """`ask` without a task: the event loop later calls `then` with the result or error.

        A failure does not update the map. The call may raise `ConfigError` or `Unreachable`.
        """
        if isinstance(method, str):  # COMPAT(0.5)
            method = by_name(method)
        node, address, epoch = self._choose()
        latency = self._peers.metadata[node].latency
        start = self._latency_start(method.name, node)

        def answered(reply: tuple[ReplyT, Buffer] | DfsError) -> None:
            self._measure(method.name, node, start, reply)
            if isinstance(reply, DfsError):
                self._note_failure(node, reply)
                then(reply)
            else:
                self._answered_by = node
                then(reply[0])

        calls.call_with_callback(
            self._cluster.rpc,
            address,
            method,
            args,
            timeout=latency.stretch(timeout),
            on_reply=answered,
            priority=priority,
            epoch=epoch,
        )

    def _note_failure(self, node: int, error: DfsError) -> None:
        """Move on to another node, unless the error is the leader's answer.

        For a while, all routers of the process ask an unresponsive node last.
        """
        if self._on_error is not None:
            self._on_error(error)
        if isinstance(error, Fenced | InUse | InvalidArgument):
            return
        is_slow = isinstance(error, Busy) and session_rpc.LEADER_IS_SENDING in error.details
        if is_slow and node in (self.leader, self._timed_out):
            # Another replica would forward the request over the link that is full already.
            self._peers.metadata[node].latency.note(MAX_TIMEOUT)
            return
        # From a relay, `Busy` is the leader's answer, unless it lasts: the relay may be starting.
        is_relayed = node == self._relay and self._now() < self._relayed_at + MAX_TIMEOUT
        if is_relayed and isinstance(error, Busy):
            return
        if isinstance(error, Forbidden):
            self._denied_by.add(node)
        if isinstance(error, Unreachable | DeadlineExceeded):
            self._peers.failed(METADATA, node)
        if node in (self.leader, self._timed_out):
            self._timed_out = node if isinstance(error, DeadlineExceeded) else None
        if node == (self.leader if self._relay is None else self._relay):
            replicas = self.replicas()
            self.leader = self._relay = None
            self._rotation = replicas.index(node) + 1 if node in replicas else 0
        elif self.leader is None or self.leader not in self.replicas():
            self._rotation += 1

    async def _learn(self, node: int, error: DfsError) -> None:
        """Update the cluster map and the next node to ask from an error."""
        if isinstance(error, StaleEpoch) and not self._cluster.learn(error):
            await self._cluster.refresh_map()
        elif isinstance(error, NotHome):
            redirect = error.details[0] if error.details else None
            if not isinstance(redirect, int) or redirect == node:
                return
            members = {member.number for member in self._cluster.get_map().nodes}
            if redirect in members:
                self._redirect = redirect
            if redirect not in self.replicas():
                await self._cluster.refresh_map()

    async def back_off(self, attempt: int) -> None:
        """Sleep before a retry: exponential with jitter, and at most half a second."""
        await trio.sleep(self._cluster.random.uniform(0.5, 1.0) * backoff(attempt, 0.01, 0.5))

    async def check_disks(self) -> None:
        """Raise `FsError` ENOSPC if full disks keep the volume's journal from growing."""
        if reason := await stalled_by_disks(self._cluster, self._volume):
            raise FsError(f"no space left: {reason}", errno.ENOSPC)

    def no_quorum(self, deadline: float, last: DfsError | None = None) -> VolumeSilent:
        """The error to raise after `deadline` seconds without a confirmed reply."""
        replicas = ", ".join(map(self._cluster.get_map().name_of, self.replicas()))
        waited = f" for {deadline:g} s" if deadline < inf else ""
        error = VolumeSilent(
            f"no quorum for volume {self._volume.hex()}: none of its replicas ({replicas}) gave a"
            f" confirmed answer{waited}; `dfs cluster status` shows which are up"
            + (f"; last: {last}" if last else ""),
            errno.EIO,
        )
        error.volume = self._volume
        return error
