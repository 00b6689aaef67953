"""Programs on three mounts meet only the failures of a local disk, whichever mechanisms are on.

Each seed chooses mechanisms (`mounts.mechanisms`), programs (`mounts.programs`) and faults
(`mounts.faults`). Calls are cancelled at random waits, and a machine whose mount is dead or fenced
mounts again. At the end, a new mount reads the volume and its snapshots. `mounts.oracle` judges the
calls and their results by the rules M1 to M5. The scenario adds what needs knowledge of the faults:

    M6  A mount is fenced only if its machine was cut off for longer than a lease, or its deadline.
    M7  After the last fault, every call ends, and a new mount can read everything.
"""

from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

import trio

from dfs.client.filesystem import FileSystem
from dfs.client.hard.outages import DEADLINE
from dfs.client.lifetime import filesystem_of
from dfs.client.registry import open_registry
from dfs.client.session.recovery import SessionRecovery
from dfs.client.session.view.fixed import FixedSession
from dfs.client.snapshots import create_snapshot, flush_volume
from dfs.client.states import State
from dfs.errors import DfsError
from dfs.testing.client.mounts.calls import CallAborted, ProgramCalls
from dfs.testing.client.mounts.faults import FaultEpisodes, TrippingNetwork
from dfs.testing.client.mounts.history import CallResult, MountHistory
from dfs.testing.client.mounts.machines import VOLUME, ClientMachine, MountsStage
from dfs.testing.client.mounts.mechanisms import Mechanism, choose_mechanisms, only
from dfs.testing.client.mounts.mutants import MUTANTS, broken
from dfs.testing.client.mounts.oracle import MountOracle
from dfs.testing.client.mounts.processes import MountPoint, ProgramGate, SimulatedMountProcess
from dfs.testing.client.mounts.programs import WORKLOADS, read_everything
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.testing.simulator.seeded import run_scenario

__all__ = ["MUTANTS", "NAME", "run", "trace"]

NAME = "mounts"
MACHINES = 3
PROGRAMS = 3  # on each machine
EPISODES = 2
SNAPSHOTS = 2
CELL_SIZES = (8, 8, 1600, 6400)  # bytes; a few of the larger cells need a chunk
HANG = 150.0  # virtual seconds after the last fault


@dataclass
class MountsTrace:
    """The results of one run."""

    history: MountHistory
    mechanisms: list[Mechanism]
    events: Counter[str] = field(default_factory=Counter)
    violations: list[str] = field(default_factory=list)


class _Snapshot(NamedTuple):
    state: State
    start: float
    end: float


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    return trace(seed, mutant=mutant).violations


def trace(seed: int, *, mutant: str | None = None) -> MountsTrace:
    random = Random(seed)
    found = MountsTrace(MountHistory(random.choice(CELL_SIZES)), choose_mechanisms(random))
    with only(found.mechanisms), broken(mutant):
        run_scenario(_main, seed, random, found, seed=seed)
    found.violations[:0] = MountOracle(found.history).violations()
    del found.violations[20:]
    results = Counter(call.result for call in found.history.calls)
    found.events["a call fails"] = results[CallResult.FAILED]
    found.events["a call is interrupted"] = results[CallResult.INTERRUPTED]
    return found


async def _main(seed: int, random: Random, found: MountsTrace) -> None:
    delay = random.choice(((0.0005, 0.002), (0.001, 0.01)))
    async with make_whole_cluster(random, network_class=TrippingNetwork, delay=delay) as world:
        await world.create_volume(VOLUME)
        cancel_rate = random.choice((0.005, 0.03, 0.15))
        stage = MountsStage(world, found.history, found.mechanisms, found.events, cancel_rate)
        async with world.filesystem(world.connect("builder"), VOLUME) as fs:
            await stage.layout.build(await _calls_on(stage, fs, "builder"))
            volume = fs.session.volume
        machines = _choose_machines(stage, seed)
        faults = FaultEpisodes(stage, machines, volume)
        snapshots: list[_Snapshot] = []
        with trio.CancelScope() as patience:
            async with trio.open_nursery() as nursery:
                for machine in machines:
                    nursery.start_soon(machine.run)
                    await machine.mounted.wait()
                if Mechanism.SNAPSHOTS in stage.mechanisms:
                    nursery.start_soon(_take_snapshots, stage, snapshots)
                for _ in range(EPISODES):
                    await faults.play()
                stage.ending = True
                patience.relative_deadline = HANG
            try:
                await _read_results(stage, snapshots)
            except CallAborted as e:
                found.violations.append(f"M7: a new mount cannot read the volume: {e.__cause__}")
        if patience.cancelled_caught:
            last = max(found.history.calls, key=lambda call: call.end - call.start)
            found.violations.append(f"M7: a program does not end; the longest call is the {last}")
        for machine in machines:
            is_patient = machine.deadline >= DEADLINE  # Others give their session up earlier.
            if machine.fences and is_patient and machine.name not in faults.long_absent:
                found.violations.append(f"M6: {machine.name} was fenced: {machine.fences[0]}")


def _choose_machines(stage: MountsStage, seed: int) -> list[ClientMachine]:
    """Consecutive seeds go through all workloads, and add up to two others.

    Programs of one workload meet often. Machines that keep to their own get subtree leases.
    """
    random = stage.world.random
    names = [*WORKLOADS]
    workloads = [names[seed % len(names)], *random.sample(names, random.choice((0, 0, 1, 2)))]
    loyalty = random.choice((0.0, 0.8))
    machines = []
    for number in range(MACHINES):
        own = workloads[number % len(workloads)]
        chosen = [
            own if random.random() < loyalty else random.choice(workloads) for _ in range(PROGRAMS)
        ]
        programs = [random.choice(WORKLOADS[name]) for name in chosen]
        machines.append(ClientMachine(stage, f"client{number}", programs))
    return machines


async def _calls_on(stage: MountsStage, fs: FileSystem, name: str) -> ProgramCalls:
    process = SimulatedMountProcess(SessionRecovery())
    await process.prepare(fs)
    mount = MountPoint(name, ProgramGate())
    mount.attach(process)
    return ProgramCalls(mount, stage.history, stage.world.random)


async def _take_snapshots(stage: MountsStage, snapshots: list[_Snapshot]) -> None:
    cluster = stage.world.connect("operator")
    with suppress(DfsError):  # There is no leader.
        async with open_registry(cluster) as volumes:
            while len(snapshots) < SNAPSHOTS and not stage.ending:
                await trio.sleep(cluster.random.uniform(0.5, 3))
                if stage.resting:
                    continue
                await _wait_for_a_local_change(stage.history)
                start = stage.history.now()
                if Mechanism.VOLUME_LEASE in stage.mechanisms:  # Only `--sync` flushes its holder.
                    await flush_volume(volumes, VOLUME)
                state = await create_snapshot(volumes, VOLUME)
                snapshots.append(_Snapshot(state, start, stage.history.now()))
                stage.events[Mechanism.SNAPSHOTS.value] += 1


async def _wait_for_a_local_change(history: MountHistory) -> None:
    """Return just after a mount has changed a name without a request, or after a while."""
    for _ in range(100):
        known = len(history.calls)
        await trio.sleep(0.01)
        for call in history.calls[known:]:
            if call.changes and call.saw and call.end - call.start < 1e-4:
                return


async def _read_results(stage: MountsStage, snapshots: list[_Snapshot]) -> None:
    world = stage.world
    cluster = world.connect("judge")
    async with world.filesystem(cluster, VOLUME, mode="ro") as fs:
        await read_everything(await _calls_on(stage, fs, "judge"), stage.layout)
    for state, start, end in snapshots:
        session = FixedSession(cluster, fs.session.volume, fs.session.params, state.root, state.seq)
        first = len(stage.history.calls)
        async with filesystem_of(session, world.make_chunk_client) as past:
            await read_everything(await _calls_on(stage, past, "a snapshot"), stage.layout)
        for call in stage.history.calls[first:]:
            call.in_snapshot = True
            call.start = start
            call.current_at = start
            call.end = end
