"""Gives the volumes of an impaired leader to other replicas.

The leader asks a successor with `vol.lead`, and serves until that replica has the ballot. A replica
that is impaired or on probation refuses, so the volumes stay if no node could do better.
"""

import logging
from collections.abc import Iterable, Iterator

import trio

from dfs.env import Env
from dfs.errors import DfsError
from dfs.metadata.journal.host import JournalHost
from dfs.metadata.leader.dispatch.failover import FailoverPolicy
from dfs.metadata.leader.dispatch.fitness import LeaderFitness
from dfs.metadata.leader.replica import VolumeReplica
from dfs.rpc import calls
from dfs.rpc.latency import MAX_TIMEOUT
from dfs.wire.methods import lease_rpc
from dfs.wire.volume_fields import ReplicaRequest

log = logging.getLogger(__name__)

PARALLEL = 8  # volumes that are offered at once
PAUSE = 5.0  # seconds after a refusal until the next offer takes its place


class LeaderStepDown:
    """Offers the volumes that this node leads to their other replicas."""

    def __init__(
        self, env: Env, journals: JournalHost, failover: FailoverPolicy, fitness: LeaderFitness
    ) -> None:
        self._env = env
        self._journals = journals
        self._failover = failover
        self._fitness = fitness
        self._running = False

    def start_if_impaired(self, nursery: trio.Nursery, replicas: Iterable[VolumeReplica]) -> None:
        """Begin a pass over the volumes, unless one is running. Call it periodically."""
        if self._running or not self._fitness.impairment():
            return
        if led := [replica for replica in replicas if replica.is_leader()]:
            led.sort(key=lambda replica: len(replica.current_term().core.sessions), reverse=True)
            self._running = True
            nursery.start_soon(self._offer_all, iter(led))

    async def _offer_all(self, queue: Iterator[VolumeReplica]) -> None:
        async with trio.open_nursery() as nursery:
            for _ in range(PARALLEL):
                nursery.start_soon(self._offer_each, queue)
        self._running = False

    async def _offer_each(self, queue: Iterator[VolumeReplica]) -> None:
        for replica in queue:
            if not (impairment := self._fitness.impairment()):
                return
            if not await self._offer(replica):
                await trio.sleep(PAUSE)
            elif not self._fitness.disk_fault():  # The log may be on the same disk.
                log.warning("volume %s: stepped down: %s", replica.volume.hex(), impairment)

    async def _offer(self, replica: VolumeReplica) -> bool:
        """Ask the other replicas in turn, and return whether one of them leads now."""
        members = self._failover.ranked(replica)
        others = [m for m in members if m != replica.number and not self._failover.is_suspect(m)]
        if len(others) <= len(members) // 2:  # A successor would have to wait for this node too.
            return False
        for successor in others:
            if not replica.is_leader():
                break
            try:
                await calls.call(
                    self._env.rpc,
                    self._journals.address(successor),
                    lease_rpc.LEAD,
                    ReplicaRequest(replica.volume),
                    timeout=MAX_TIMEOUT,
                )
            except DfsError as e:
                log.debug("volume %s: node %d: %s", replica.volume.hex(), successor, e)
            else:
                return True
        return not replica.is_leader()
