"""Drives a map transition: polls the progress of all nodes and proposes the next step.

It runs on every voter, but normally only the leader of the map journal acts. If the epoch does not
advance for a while, the next voter acts too, and becomes the leader by proposing. Concurrent
drivers are harmless, because only one map is chosen. `TransitionRules` decides whether a step is
safe. Its thresholds allow for nodes that do not answer.

Metadata moves in two phases, in both of which writes go to the old and the new replicas. Reads go
to the old replicas in phase 1, and to the new ones in phase 2. Chunks need only one phase.

A *leaving* node is one that the operator is removing. It may hold the only copy of some KV writes,
so phase 1 waits until it has handed them over. The node says that it has such writes with a
pseudo-journal in its report, whose name begins with `KEYS_VETO`.
"""

import contextlib
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass

import trio

from dfs.cluster.address import is_nowhere
from dfs.cluster.changes.joint_quorum import (
    RULES,
    ChunkProgress,
    MetadataProgress,
    TransitionRules,
    blockers_of,
)
from dfs.cluster.changes.lost_nodes import LostNodes
from dfs.cluster.map import CHUNK, METADATA, ROLES, ClusterMap
from dfs.cluster.node import ClusterNode
from dfs.cluster.stand_ins import KEYS_VETO
from dfs.env import Answer, Env, Handler, Priority, RequestContext
from dfs.errors import Busy, DeadlineExceeded, DfsError, RemoteProtocolError
from dfs.metadata.maps.agreement import MapService
from dfs.rpc import calls
from dfs.rpc.mapkeeper import MapKeeper
from dfs.wire.message_format import WireTuple
from dfs.wire.method import Method
from dfs.wire.methods import chunk_rpc, map_rpc

log = logging.getLogger(__name__)

POLL_INTERVAL = (0.05, 1.0)  # the shortest and the longest pause between polls, in seconds
SLOWER = 0.1  # the pause grows by this fraction of the epoch's age
REPLY_TIMEOUT = (1.0, 4.0)  # seconds a node may take to report, in each attempt
FOLLOW = 0.5  # seconds a node may take to get the map that it is asked about
LEADER_TIMEOUT = 10.0  # seconds without a step until the next voter acts as well
LOG_INTERVAL = 10.0  # seconds between log lines that say the same
RESTART_PATIENCE = 600.0  # most seconds that a removal waits for a silent node with KV writes
SEEN_LATE = 2.0  # seconds of a removal after which a voter that is new to it has missed reports

Report = Callable[[], Awaitable[MetadataProgress]]


@dataclass(frozen=True)
class _ProgressQuery[ReplyT: WireTuple, ProgressT]:
    """How the daemons of one role report their progress."""

    role: str
    method: Method[tuple[()], ReplyT]
    validate: Callable[[WireTuple], ProgressT]  # takes the fields that were sent


_METADATA_QUERY = _ProgressQuery(METADATA, map_rpc.PROGRESS, MetadataProgress.from_fields)
_CHUNK_QUERY = _ProgressQuery(CHUNK, chunk_rpc.PROGRESS, ChunkProgress.from_fields)


class MapDriver:
    """The transition driver, and the handlers of `map.progress` and `map.waiting`."""

    rules: TransitionRules = RULES

    def __init__(
        self,
        env: Env,
        number: int,
        keeper: MapKeeper,
        maps: MapService,
        report: Report,
        is_gone: Callable[[int], bool],
        *,
        is_up: Callable[[int], bool] = lambda _: False,
    ) -> None:
        """`report` returns this node's progress.

        `is_gone` is gossip's view of a chunkserver, and `is_up` that of a metadata node.
        """
        self._is_up = is_up
        self._env = env
        self._number = number
        self._keeper = keeper
        self._maps = maps
        self._report = report
        self.is_gone = is_gone
        self._epoch = 0  # of the map in the last poll
        self._epoch_seen_at = 0.0  # when this node first saw that epoch
        self._logged_text = ""
        self._logged_at = 0.0
        self.waiting: tuple[str, ...] = ()  # messages that say what blocks the transition
        self.steps = 0
        self._silence = LostNodes()
        self._awaited: dict[int, float] = {}  # leaving node with KV writes -> when to give it up
        self._leaving_since: dict[int, float] = {}  # by node, in monotonic seconds

    def handlers(self) -> dict[str, Handler]:
        """`map.progress` and `map.waiting`."""
        return dict(
            [
                calls.serve(map_rpc.PROGRESS, self._on_progress),
                calls.serve(map_rpc.WAITING, self._on_waiting),
            ]
        )

    async def _on_progress(
        self, ctx: RequestContext, _request: tuple[()], _data: memoryview
    ) -> Answer[map_rpc.MapProgressReply]:
        # The request may be this node's first news of a map. If the node cannot fetch that map in
        # time, it reports its progress under the map that it has.
        if ctx.epoch > self._keeper().epoch:
            with contextlib.suppress(Busy):
                await self._keeper.catch_up(ctx.epoch, self._voters(), timeout=FOLLOW)
        progress = await self._report()
        return map_rpc.PROGRESS.reply.decode(progress.fields()), b""

    def _voters(self) -> list[str]:
        current = self._keeper()
        return [current.address(METADATA, v) for v in current.voters if v != self._number]

    def _on_waiting(
        self, _ctx: RequestContext, _request: tuple[()], _data: memoryview
    ) -> Answer[map_rpc.MapWaitingReply]:
        current = self._keeper()
        phases = map_rpc.MapPhases(metadata=current.phase(METADATA), chunk=current.phase(CHUNK))
        reply = map_rpc.MapWaitingReply(
            epoch=current.epoch, phases=phases, reasons=self.waiting, drives=self._maps.is_leader
        )
        return reply, b""

    async def run(self) -> None:
        """Drive transitions until cancelled."""
        while True:
            current = self._keeper()
            self._silence.note(filter(self.is_gone, current.leaving), self._env.clock.monotonic())
            if current.transition is None:
                self.waiting = ()
                self._awaited.clear()
                self._leaving_since.clear()
                await self._keeper.wait_for(current.epoch + 1)
                continue
            self._note_removals(current)
            if self._should_drive(current):
                try:
                    await self._drive(current)
                except DfsError as e:
                    self.waiting = (f"the voters of the map: {e}",)
                    log.info("cannot drive the transition now: %s", e)
            else:
                self.waiting = ()
                await self._watch_leaving(current)
            age = self._env.clock.monotonic() - self._epoch_seen_at
            shortest, longest = POLL_INTERVAL
            jitter = self._env.random.uniform(0.8, 1.2)
            pause = min(longest, shortest + SLOWER * age) * jitter
            with trio.move_on_after(pause):
                await self._keeper.wait_for(current.epoch + 1)

    def _should_drive(self, current: ClusterMap) -> bool:
        """Whether this node leads the map journal, or the voters before it have had their time."""
        now = self._env.clock.monotonic()
        if self._epoch != current.epoch:
            self._epoch = current.epoch
            self._epoch_seen_at = now
        if self._number not in current.voters:
            return False
        rank = current.voters.index(self._number)
        return self._maps.is_leader or now - self._epoch_seen_at > LEADER_TIMEOUT * rank + 1.0

    async def _drive(self, current: ClusterMap) -> None:
        """Propose the next step of the transition, if it is safe."""
        reasons: list[str] = []
        for role in (METADATA, CHUNK):
            if not current.phase(role):  # In phase 0, the role's replicas do not move.
                continue
            reports: Mapping[int, MetadataProgress] | Mapping[int, ChunkProgress]
            delays: list[str] = []
            if role == METADATA:
                reports = await self._ask_all(current, _METADATA_QUERY)
                self._note_keys(reports)
                delays = self._restarting(current, reports) + self._unaware(current, reports)
            else:
                reports = await self._ask_all(current, _CHUNK_QUERY)
            gone = frozenset(node.number for node in current.nodes if self.is_gone(node.number))
            lost = self._silence.lost(current, CHUNK, self._env.clock.monotonic())
            blockers = blockers_of(current, role, reports, self.rules, gone, lost)
            if blockers or delays:
                reasons += (*blockers.reasons, *delays)
                continue
            new = current.step(role)
            # The proposal checks this too, but the drivers would take the lead from each other.
            if obstacles := await self._maps.departures.obstacles(current, new):
                reasons += obstacles
                continue
            description = _describe_step(current, new, role)
            await self._maps.propose(new, description)
            self.steps += 1
            self.waiting = ()
            log.info("the transition advanced to epoch %d: %s", new.epoch, description)
            return
        self.waiting = tuple(reasons)
        self._log_waiting()
        # The node whose report is missing may have had the next map chosen just before it died.
        await self._maps.finish_pending()

    async def _watch_leaving(self, current: ClusterMap) -> None:
        """Follow the leaving nodes, because this voter may begin to drive while one restarts."""
        if self._number not in current.voters or current.phase(METADATA) != 1:
            return
        reports: dict[int, MetadataProgress] = {}
        for node in map(current.node, current.leaving):
            if node.metadata_addr and self._is_up(node.number):
                await self._ask(node, _METADATA_QUERY, current.epoch, reports)
        self._note_keys(reports)

    def _note_removals(self, current: ClusterMap) -> None:
        """Record when each removal began.

        A voter that has restarted since then does not know the node's last report. It assumes that
        the node has KV writes to hand over, until a report says otherwise.
        """
        now = self._env.clock.monotonic()
        for number in current.leaving:
            age = self._maps.seconds_leaving(number)
            if age is None or number in self._leaving_since:
                continue
            self._leaving_since[number] = now - age
            if age > SEEN_LATE and current.node(number).metadata_addr:
                self._awaited[number] = now + min(age, RESTART_PATIENCE)

    def _note_keys(self, reports: Mapping[int, MetadataProgress]) -> None:
        """Record which nodes have KV writes to hand over."""
        now = self._env.clock.monotonic()
        for number, report in reports.items():
            if any(name.startswith(KEYS_VETO) for name, *_ in report.journals):
                since = self._leaving_since.get(number, self._epoch_seen_at)
                self._awaited[number] = now + min(now - since, RESTART_PATIENCE)
            else:
                self._awaited.pop(number, None)

    def _restarting(
        self, current: ClusterMap, reports: Mapping[int, MetadataProgress]
    ) -> list[str]:
        """Describe the leaving nodes that went silent while they had KV writes to hand over.

        An operator may well restart the node that holds up a removal, which must not ban it. The
        node gets as much time as the phase had taken, so a real failure at most doubles the wait.
        """
        now = self._env.clock.monotonic()
        reasons = []
        for number in _handing_over(current):
            is_lost = any(is_nowhere(current.address(role, number)) for role in ROLES)
            if number not in reports and not is_lost and now < self._awaited.get(number, now):
                reasons.append(
                    f"{current.name_of(number)} is silent, and may not have handed over its KV"
                    f" writes: start it now, or they are given up within {RESTART_PATIENCE:.0f} s"
                )
        return reasons

    def _unaware(self, current: ClusterMap, reports: Mapping[int, MetadataProgress]) -> list[str]:
        """Describe the running nodes that may not know that they are being removed.

        Such a node still takes writes that only it has, and does not delay the phase for them.
        """

        def is_unaware(number: int) -> bool:
            if number in reports:
                return reports[number].epoch < current.epoch
            address = current.address(METADATA, number)
            return bool(address) and not is_nowhere(address) and self._is_up(number)

        return [
            f"{current.name_of(number)} is running, but has not confirmed its removal: if this"
            " lasts, see its log, or stop it to give up the KV writes that only it has"
            for number in _handing_over(current)
            if is_unaware(number)
        ]

    def _log_waiting(self) -> None:
        text = "; ".join(self.waiting[:5])
        now = self._env.clock.monotonic()
        if text != self._logged_text or now > self._logged_at + LOG_INTERVAL:
            self._logged_text = text
            self._logged_at = now
            log.info("the transition is waiting: %s", text)

    async def _ask_all[ReplyT: WireTuple, ProgressT](
        self, current: ClusterMap, query: _ProgressQuery[ReplyT, ProgressT]
    ) -> Mapping[int, ProgressT]:
        found: dict[int, ProgressT] = {}
        async with trio.open_nursery() as nursery:
            for node in current.nodes:
                if node.address(query.role):
                    nursery.start_soon(self._ask, node, query, current.epoch, found)
        return found

    async def _ask[ReplyT: WireTuple, ProgressT](
        self,
        node: ClusterNode,
        query: _ProgressQuery[ReplyT, ProgressT],
        epoch: int,
        found: dict[int, ProgressT],
    ) -> None:
        """Add the node's progress to `found` if it answers. Only a timeout is retried."""
        for timeout in REPLY_TIMEOUT:
            try:
                reply, _ = await calls.call(
                    self._env.rpc,
                    node.address(query.role),
                    query.method,
                    (),
                    timeout=timeout,
                    priority=Priority.HIGH,
                    epoch=epoch,
                )
                found[node.number] = query.validate(query.method.reply.encode(reply))
            except DeadlineExceeded as e:
                log.debug("node %d reports nothing: %s", node.number, e)
                continue
            except RemoteProtocolError as e:
                log.warning("node %d: %s", node.number, e)
            except DfsError as e:
                log.debug("node %d reports nothing: %s", node.number, e)
            return


def _handing_over(current: ClusterMap) -> Iterable[int]:
    """The leaving nodes that may have KV writes to hand over. Only phase 1 waits for those."""
    return current.leaving if current.phase(METADATA) == 1 else ()


def _describe_step(current: ClusterMap, new: ClusterMap, role: str) -> str:
    if new.transition == current.transition:
        return "voters change before nodes leave"
    if role == CHUNK:
        return "chunks are on their new replicas"
    if current.phase(METADATA) == 1:
        return "metadata is read from its new replicas"
    return "metadata is on its new replicas"
