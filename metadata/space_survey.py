"""Answers `node.survey`: a metadata node asks all daemons for their space on behalf of clients.

A survey runs only on request, and clients share it. The reply states its age, and a client shortens
its next pause by that much. Its knowledge is therefore as recent as if it had asked every daemon,
and all clients fall into step with one survey for each interval.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf
from typing import Literal, get_args

import trio

from dfs.auth.user_status import status_for
from dfs.base.disk_limits import DiskLevel
from dfs.cluster.map import CHUNK, METADATA, ClusterMap
from dfs.env import Answer, Priority, RequestContext, Rpc
from dfs.errors import DfsError
from dfs.rpc import calls
from dfs.wire.message_format import WireTuple
from dfs.wire.methods import node_rpc
from dfs.wire.reports.node_status import NodeSpace

log = logging.getLogger(__name__)

MAX_WAIT = 0.4  # seconds; clients ask slower daemons themselves
TIMEOUT = 5.0  # seconds; longer, so that an abandoned request does not count against its daemon
RATE = 1000  # requests a second that all surveys together may send
AMPLE = 64 << 20  # free bytes with which a chunkserver is only a part of the sums
SUMS = -1  # in place of a node number
_AddedKey = Literal["disk_total", "disk_free", "disk_room", "used"]
_ADDED: tuple[_AddedKey, ...] = get_args(_AddedKey)


@dataclass(slots=True)
class _SpaceRound:
    """One survey. It may begin in the future."""

    epoch: int
    begins: float
    silent: dict[tuple[str, int], str]  # (role, node number) -> address
    ended: float = inf
    found: dict[tuple[str, int], NodeSpace] = field(default_factory=dict)
    done: trio.Event = field(default_factory=trio.Event)

    def add(self, role: str, number: int, space: NodeSpace) -> None:
        """Record a daemon's reply."""
        del self.silent[role, number]
        level = space["disk_level"]
        if role != CHUNK or level == DiskLevel.FULL.label or space["disk_room"] < AMPLE:
            self.found[role, number] = space
            return
        sums = self.found.setdefault((CHUNK, SUMS), {})
        for name in _ADDED:
            sums[name] = sums.get(name, 0) + space[name]
        if level != DiskLevel.OK.label:
            sums["disk_level"] = level


class SpaceSurvey:
    """The surveys of one metadata node."""

    def __init__(self, rpc: Rpc, get_map: Callable[[], ClusterMap]) -> None:
        self._rpc = rpc
        self._get_map = get_map
        self._newest = _SpaceRound(-1, -inf, {})

    async def on_space(
        self, ctx: RequestContext, args: WireTuple, _data: memoryview
    ) -> Answer[node_rpc.NodeSurveyReply]:
        """Reply with a survey that began at most `max_age_ms` before this request."""
        request = node_rpc.SURVEY.request.decode(args)
        survey = self._newest
        known = self._get_map()
        now = trio.current_time()
        if survey.epoch == known.epoch and survey.begins > now - request.max_age_ms / 1000:
            await survey.done.wait()
        else:
            daemons = {
                (role, node.number): address
                for node in known.nodes
                for role, address in ((CHUNK, node.chunk_addr), (METADATA, node.metadata_addr))
                if address
            }
            begins = max(now, survey.begins + len(daemons) / RATE)
            self._newest = survey = _SpaceRound(known.epoch, begins, daemons)
            await self._run(survey)
        found = tuple((*key, status_for(ctx.grants, space)) for key, space in survey.found.items())
        age = trio.current_time() - survey.ended
        reply = node_rpc.NodeSurveyReply(
            map_epoch=survey.epoch, age=age, spaces=found, unresponsive=tuple(survey.silent)
        )
        return reply, b""

    async def _run(self, survey: _SpaceRound) -> None:
        """If the request is cancelled, the other clients see the remaining daemons as silent."""
        try:
            await trio.sleep_until(survey.begins)
            with trio.move_on_after(MAX_WAIT):
                async with trio.open_nursery() as nursery:
                    for (role, number), address in survey.silent.items():
                        nursery.start_soon(self._ask, survey, role, number, address)
        finally:
            survey.ended = trio.current_time()
            survey.done.set()

    async def _ask(self, survey: _SpaceRound, role: str, number: int, address: str) -> None:
        try:
            reply, _ = await calls.call(
                self._rpc,
                address,
                node_rpc.SPACE,
                (),
                timeout=TIMEOUT,
                priority=Priority.BACKGROUND,
            )
        except DfsError as e:
            log.debug("%s did not report its free space: %s", address, e)
        else:
            survey.add(role, number, reply.space)
