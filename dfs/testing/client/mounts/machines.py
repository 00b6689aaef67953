"""The client machines, each of which mounts the volume again after a crash or a fence."""

import os
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from math import inf
from random import Random

import trio

from dfs.base.ids import ROOT_INO
from dfs.client.filesystem import FileSystem
from dfs.client.reintegration.crash import AfterConflict
from dfs.client.session.recovery import SessionRecovery
from dfs.errors import DfsError
from dfs.system import linux
from dfs.testing.client.mounts.calls import CallAborted, CallRefused, ProgramCalls
from dfs.testing.client.mounts.history import MountHistory
from dfs.testing.client.mounts.mechanisms import Mechanism
from dfs.testing.client.mounts.processes import MountPoint, ProgramGate, SimulatedMountProcess
from dfs.testing.client.mounts.programs import MountPrograms, Program, VolumeLayout
from dfs.testing.clusters.whole_cluster import WholeCluster

VOLUME = "v"
DEADLINES = (1.5, 1.5, 2.0, 2.0, 8.0, 30.0)  # seconds, of a session that is not hard
PAUSES = (0.01, 0.2, 0.6, 1.0)  # seconds, at most, for which a busy program computes
SURVEY_INTERVAL = 0.25  # seconds


@dataclass
class MountsStage:
    """What the machines of one run share."""

    world: WholeCluster
    history: MountHistory
    mechanisms: list[Mechanism]
    events: Counter[str]  # the faults and mechanisms that have occurred
    cancel_rate: float
    layout: VolumeLayout = field(default_factory=VolumeLayout)
    resting: bool = False  # Programs are held back in the middle of a long fault.
    ending: bool = False


class ClientMachine:
    """One machine with a mount and its programs."""

    process: SimulatedMountProcess  # the newest

    def __init__(self, stage: MountsStage, name: str, programs: Sequence[Program]) -> None:
        self.name = name
        self.gate = ProgramGate()
        self.fences: list[str] = []
        self.mounted = trio.Event()
        self._stage = stage
        self._programs = programs
        self._random = Random(stage.world.random.random())
        self._mount_scope = trio.CancelScope()
        self.survives = self._uses(Mechanism.SURVIVING_MOUNTS, 0.7)
        is_hard = self._uses(Mechanism.HARD_SESSIONS, 0.4)
        self.deadline = inf if is_hard else self._random.choice(DEADLINES)

    def _uses(self, mechanism: Mechanism, probability: float) -> bool:
        return mechanism in self._stage.mechanisms and self._random.random() < probability

    def kill_process(self) -> None:
        """Kill the mount process. Unless the mount survives that, its programs end too."""
        self._stage.world.network.endpoint(self.name).close()
        self.process.kill()
        if not self.survives:
            self._mount_scope.cancel()

    def crash(self) -> None:
        self.kill_process()
        self._mount_scope.cancel()

    async def run(self) -> None:
        """Return when the run is ending, and a mount has finished its programs and synced."""
        recovery = SessionRecovery()
        number = 0
        finished = False
        while not finished:
            number += 1
            mount = MountPoint(f"{self.name}.{number}", self.gate)
            with trio.CancelScope() as self._mount_scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._supervise, mount, recovery)
                    await self._run_programs(mount)
                    if self._random.random() < 0.8:  # The others need not wait for its leases.
                        await self.process.fs.session.close()
                    self.kill_process()
                    nursery.cancel_scope.cancel()
                    finished = True
            recovery = SessionRecovery()
            if hasattr(self.process, "fs") and self._random.random() < 0.6:
                recovery.predecessors = (self.process.fs.session._state.nonce,)
            await trio.sleep(self._random.random())

    # ------------------------------------------------------------------ processes

    async def _supervise(self, mount: MountPoint, recovery: SessionRecovery) -> None:
        """Start a process whenever the previous one was killed, or could not open the volume."""
        world = self._stage.world
        with ExitStack() as stack:
            log = linux.memfd_create("handoff") if self.survives else -1
            if self.survives:
                stack.callback(os.close, log)
            while True:
                self.process = (
                    _surviving(log, recovery) if self.survives else SimulatedMountProcess(recovery)
                )
                await world.nursery.start(self._run_process, mount, self.process)
                await self.process.wait_killed()
                await trio.sleep(self._random.choice((0.01, 0.3)))

    async def _run_process(
        self, mount: MountPoint, process: SimulatedMountProcess, task_status: trio.TaskStatus[None]
    ) -> None:
        world = self._stage.world
        cluster = world.connect(self.name)
        task_status.started()
        with process.scope, suppress(DfsError):
            async with world.filesystem(
                cluster,
                VOLUME,
                deadline=self.deadline,
                coherent_writes=True,
                after_conflict=AfterConflict.FENCE,
                **process.options(),
            ) as fs:
                try:
                    await process.prepare(fs)
                except DfsError:
                    self.kill_process()
                    await trio.sleep_forever()
                mount.attach(process)
                self.mounted.set()
                await self._watch(fs)
        if not process.killed:
            process.kill()

    async def _watch(self, fs: FileSystem) -> None:
        """Note the mechanisms in use. Mount again after a fence, when the programs have met it."""
        events = self._stage.events
        session = fs.session
        while not session.has_ended:
            await trio.sleep(SURVEY_INTERVAL)
            events.update(each.value for each in _in_use(fs))
            events["a session is replaced"] += session.generation > 1
        events["a mount is fenced"] += 1
        self.fences.append(session.fence_reason)
        await trio.sleep(self._random.uniform(0.1, 1.5))
        self.crash()
        await trio.sleep_forever()

    # ------------------------------------------------------------------ programs

    async def _run_programs(self, mount: MountPoint) -> None:
        stage = self._stage
        async with trio.open_nursery() as nursery:
            for program in self._programs:
                nursery.start_soon(self._repeat, mount, program)
        calls = ProgramCalls(mount, stage.history, self._random)
        while True:
            with suppress(CallAborted):  # It also fails for a loss that no program has asked about.
                await calls.syncfs()
            with suppress(CallAborted):
                await calls.sync_directory(ROOT_INO)
                return
            await trio.sleep(1)

    async def _repeat(self, mount: MountPoint, program: Program) -> None:
        stage = self._stage
        random = Random(self._random.random())

        async def pause() -> None:
            await trio.sleep(random.choice(PAUSES) * random.random())

        while not stage.ending:
            calls = ProgramCalls(mount, stage.history, random, stage.cancel_rate)
            with suppress(CallAborted, CallRefused):
                await program(MountPrograms(calls, stage.layout, random, pause))
            await pause()


def _surviving(log: int, recovery: SessionRecovery) -> SimulatedMountProcess:
    # `dfs sim` imports every scenario, and only this one needs the FUSE program.
    from dfs.testing.client.mounts.surviving import SurvivingProcess

    return SurvivingProcess(log, recovery)


def _in_use(fs: FileSystem) -> list[Mechanism]:
    session = fs.session
    counts = session.statistics()
    used = {
        Mechanism.VOLUME_LEASE: session.rights().writable,
        Mechanism.SUBTREE_LEASES: counts["subtree_leases"] > counts["shared_leases"],
        Mechanism.OPLOCKS: counts["oplocks"],
        Mechanism.THIN_ENTRIES: session.view.gaps,
        Mechanism.INTENT_LOG: counts["intents"],
        Mechanism.LENT_LOCKS: session.locks._mode.name == "LENT",
        Mechanism.SHORT_WRITES: fs.files.writeback.short_writes,
        Mechanism.HARD_SESSIONS: session.in_outage,
    }
    return [mechanism for mechanism, is_used in used.items() if is_used]
