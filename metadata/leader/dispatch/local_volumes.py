"""The services of the volumes that have a replica on this node, and their background work."""

import time
from collections.abc import Callable
from functools import partial

import trio

from dfs.base.ids import NodeNumber
from dfs.cluster.map import ClusterMap
from dfs.env import Env
from dfs.metadata.journal.host import JournalHost
from dfs.metadata.journal.schedule import VolumeSchedule
from dfs.metadata.leader.checkpoints.checkpoint import TreeBuilder
from dfs.metadata.leader.checkpoints.checkpointer import TURNS, Checkpointer
from dfs.metadata.leader.clients.format_gate import FormatPermit, unknown_permit
from dfs.metadata.leader.commit.replay import rpc_sealer
from dfs.metadata.leader.dispatch.fitness import LeaderFitness
from dfs.metadata.leader.dispatch.leader_route import LeaderRoute
from dfs.metadata.leader.dispatch.stepdown import LeaderStepDown
from dfs.metadata.leader.leases.recall import OUTAGE
from dfs.metadata.leader.leases.support import ReplicaSupport
from dfs.metadata.leader.replica import VolumeReplica
from dfs.metadata.leader.service import VolumeService
from dfs.metadata.leader.term import OwnershipLost
from dfs.rpc.latency import Latency
from dfs.system.scheduling.beat import round_to_beat

TICK = 1.0  # seconds between housekeeping runs


class LocalVolumes:
    """Creates a service for each local journal, ticks it, and drops it with the journal."""

    def __init__(
        self,
        env: Env,
        number: NodeNumber,
        get_map: Callable[[], ClusterMap],
        journals: JournalHost,
        builder: TreeBuilder,
        is_up: Callable[[NodeNumber], bool],
        is_short_of_space: Callable[[], bool],
        fitness: LeaderFitness,
        step_down: LeaderStepDown,
        format_permit: FormatPermit = unknown_permit,
    ) -> None:
        self.services: dict[bytes, VolumeService] = {}
        self.routes: dict[bytes, LeaderRoute] = {}  # of the same volumes
        self.nursery: trio.Nursery | None = None  # set during `run`
        self.quorum = Latency(env.clock.monotonic)  # latency of majorities, over all volumes
        self._env = env
        self._number = number
        self._journals = journals
        self._builder = builder
        self._turns = trio.Semaphore(TURNS)  # The checkpoint builds of all volumes share it.
        self._is_up = is_up
        self._is_short_of_space = is_short_of_space
        self._fitness = fitness
        self._step_down = step_down
        self._format_permit = format_permit
        self._seal = rpc_sealer(env.rpc, get_map)
        self._support = ReplicaSupport(env.rpc, number, get_map)
        self._ticks = VolumeSchedule(journals)
        journals.before_forget(self._drop)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the background work of all volumes until cancelled. Call it before serving."""
        async with trio.open_nursery() as nursery:
            self.nursery = nursery
            task_status.started()
            try:
                await self._tick_forever(nursery)
            finally:  # Journals and connections may still call back, and must then start no task.
                self.nursery = None
                for service in self.services.values():
                    service.replica.stop()

    async def _tick_forever(self, nursery: trio.Nursery) -> None:
        while True:
            due = self._ticks.take_due(self._env.clock.monotonic())
            short_of_space = bool(due) and self._is_short_of_space()
            for volume in due:
                # Every replica needs its service, which trims the journal after checkpoints.
                service = self.service(volume)
                if service is not None:
                    self._excuse_sessions(service, frozen=False)
                    service.replica.trim(short_of_space=short_of_space)
                    service.tick(self._env.clock.monotonic())
                    self._ticks.visit_at(volume, service.next_tick())
            asleep_at = self._env.clock.monotonic()
            wake_at = trio.current_time() + round_to_beat(TICK)
            await trio.sleep_until(wake_at)
            self._fitness.note_tick(trio.current_time() - wake_at, time.process_time())
            self._step_down.start_if_impaired(nursery, (s.replica for s in self.services.values()))
            # After such a long sleep, the silence of the sessions may be this process's own fault.
            if self._env.clock.monotonic() - asleep_at > OUTAGE / 2:
                for service in self.services.values():
                    self._excuse_sessions(service, frozen=True)

    def _excuse_sessions(self, service: VolumeService, *, frozen: bool) -> None:
        """Restart the sessions' timeouts if this leader was frozen, or is cut off."""
        if (term := service.replica.term) is not None:
            members = service.replica.journal.members
            if frozen or 2 * sum(map(self._is_up, members)) <= len(members):
                term.recall.timers.restart(self._env.clock.monotonic())

    def was_removed(self, volume: bytes) -> bool:
        """Whether this node has removed the journal of the volume, after its deletion."""
        return volume in self._journals.deleted

    def replica(self, volume: bytes) -> VolumeReplica | None:
        """This node's replica of the volume, or None."""
        service = self.service(volume)
        return None if service is None else service.replica

    def _drop(self, volume: bytes) -> None:
        """Discard the state of a deleted volume, whose journal is about to be removed."""
        self.routes.pop(volume, None)
        service = self.services.pop(volume, None)
        if service is not None:
            service.replica.leave()

    def service(self, volume: bytes) -> VolumeService | None:
        """The volume's service, which the first call creates. None without a local journal."""
        service = self.services.get(volume)
        if service is None:
            journal = self._journals.get(volume)
            if journal is None:
                return None
            if self.nursery is None:
                raise OwnershipLost(f"node {self._number} is still starting, or is stopping")
            clock = self._env.clock
            nursery = self.nursery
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
            service = VolumeService(replica, checkpoints, clock, nursery, self._format_permit)
            self.services[volume] = service
            self.routes[volume] = LeaderRoute()
        return service
