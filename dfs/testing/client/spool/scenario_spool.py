"""Four mounted clients create, rename, read and remove files in the same directories.

Three clients run a random choice of `spool_programs`, and the fourth only reads. A run has no
faults, or faults of the leader and the network, or also clients that are paused, partitioned and
killed. Besides the checks of `spool_history` and `lease_audit`:

    D5  No call fails and no session is lost, unless a client has had a fault.
    D6  Without faults, no call waits for a timeout. With faults, every program ends.
"""

import math
from contextlib import suppress
from dataclasses import dataclass, field
from enum import IntEnum
from random import Random

import trio

from dfs.client.session.recovery import SessionRecovery
from dfs.client.session.session import Session
from dfs.cluster.map import METADATA
from dfs.errors import DfsError, FsError
from dfs.testing.client.lease_audit import JournalAudit, Journals, recorded_journals
from dfs.testing.client.spool.oplock_mutants import MUTANTS, broken
from dfs.testing.client.spool.spool_calls import ANSWERS, RecordingMount
from dfs.testing.client.spool.spool_history import SpoolHistory
from dfs.testing.client.spool.spool_programs import READERS, Spool, SpoolPrograms, choose_programs
from dfs.testing.clusters.whole_cluster import WholeCluster, make_whole_cluster
from dfs.testing.kv.calls.pausing_network import PausingNetwork
from dfs.testing.simulator.seeded import run_scenario
from dfs.volume import entries
from dfs.wire.methods import volume_rpc

__all__ = ["MUTANTS", "NAME", "run", "trace"]

NAME = "spool"
WRITERS = 3
# All times are virtual seconds.
SECONDS = 12.0  # of work, not counting long faults
LONG_FAULT = 18.0  # The leader revokes the leases of a client that is away for so long.
PROGRAM_TIMEOUT = 8.0  # without faults
HANG = 120.0  # after the last fault


class SpoolFaults(IntEnum):
    """What fails in a run. Each level includes the ones before it."""

    NONE = 0
    NODES = 1
    CLIENTS = 2


@dataclass
class SpoolTrace:
    """The results of one run."""

    violations: list[str] = field(default_factory=list)
    oplocks: int = 0  # granted to the mount processes that were alive at the end
    history: SpoolHistory = field(default_factory=SpoolHistory)
    audit: JournalAudit = field(default_factory=JournalAudit)


class _Run:
    """The shared state of one run."""

    def __init__(self, world: WholeCluster, found: SpoolTrace, faults: SpoolFaults) -> None:
        self.world = world
        self.found = found
        self.faults = faults
        self.spool = Spool()
        self.programs = choose_programs(world.random)
        self.until = math.inf
        self.clients = [_Client(self, n) for n in range(WRITERS + 1)]


class _Client:
    """One mount, which is started again after it was killed."""

    def __init__(self, run: _Run, number: int) -> None:
        self.run = run
        self.number = number
        self.name = f"client{number}"
        self.mount: RecordingMount
        self.process = trio.CancelScope()
        self.started = trio.Event()
        self.finished = trio.Event()
        self.disturbed = False
        self._random = Random(run.world.random.random())

    async def live(self) -> None:
        recovery = SessionRecovery()
        world = self.run.world
        mode = "rw" if self.number < WRITERS else "ro"
        while True:
            cluster = world.connect(self.name)
            with trio.CancelScope() as self.process, suppress(DfsError):  # It could not mount.
                async with world.filesystem(
                    cluster, "v", mode=mode, succession=recovery, coherent_writes=True
                ) as fs:
                    self.mount = RecordingMount(fs, self.name, self.run.found.history)
                    self.started.set()
                    async with trio.open_nursery() as nursery:
                        for _ in range(self._random.randint(1, 2)):
                            nursery.start_soon(self._work)
                    self.finished.set()
                    await trio.sleep_forever()
            recovery = SessionRecovery()
            if self._random.random() < 0.7:
                recovery.predecessors = (self.mount.fs.session._state.nonce,)
            await trio.sleep(self._random.uniform(0, 1))

    async def _work(self) -> None:
        run = self.run
        random = self._random
        report = self.run.found.violations.append
        programs = SpoolPrograms(run.spool, self.mount, run.spool.homes[self.number], random)
        weights = run.programs if self.number < WRITERS else READERS
        while (began := trio.current_time()) < run.until:
            (program,) = random.choices([*weights], [*weights.values()])
            try:
                await program(programs)
            except FsError as e:
                if e.errno not in ANSWERS and not any(each.disturbed for each in run.clients):
                    report(f"D5: {program.__name__} of {self.name} at {began:.3f} failed: {e}")
            took = trio.current_time() - began
            if took > PROGRAM_TIMEOUT and not run.faults:
                report(f"D6: {program.__name__} of {self.name} at {began:.3f} took {took:.1f} s")
            pauses = (0, 0, 0.005, 0.05, 0.4) if self.number < WRITERS else (0.05, 1)
            await trio.sleep(random.choice(pauses))


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    return trace(seed, mutant=mutant).violations


def trace(seed: int, *, mutant: str | None = None) -> SpoolTrace:
    found = SpoolTrace()
    with broken(mutant), recorded_journals() as journals:
        run_scenario(_main, seed, found, journals, seed=seed)
    del found.violations[10:]
    return found


async def _main(seed: int, found: SpoolTrace, journals: Journals) -> None:
    random = Random(seed)
    delay = random.choice(((0.0005, 0.002), (0.001, 0.02)))
    async with make_whole_cluster(random, network_class=PausingNetwork, delay=delay) as world:
        await world.create_volume("v")
        run = _Run(world, found, SpoolFaults(seed % len(SpoolFaults)))
        async with world.filesystem(world.connect("builder"), "v") as fs:
            await run.spool.build(RecordingMount(fs, "builder", found.history), len(run.clients))
            volume = fs.session.volume
            salt = fs.session.params["salt"]
        async with trio.open_nursery() as nursery:
            for client in run.clients:
                nursery.start_soon(client.live)
                await client.started.wait()
            run.until = trio.current_time() + SECONDS
            if random.random() < 0.5:
                nursery.start_soon(_make_restore_points, run, volume)
            if run.faults:
                await _inject_faults(run, volume)
            with trio.move_on_after(HANG) as waited:
                await _judge(run)
            if waited.cancelled_caught:
                found.violations.append("D6: a call hangs")
            found.violations += found.audit.violations(journals[volume], salt)
            nursery.cancel_scope.cancel()


async def _judge(run: _Run) -> None:
    """Wait for the programs, read everything through a new mount, and check the history."""
    found, names = run.found, dict.fromkeys((*run.spool.names, *run.spool.links))
    for client in run.clients:
        await client.finished.wait()
    async with run.world.filesystem(run.world.connect("judge"), "v", mode="ro") as fs:
        mount = RecordingMount(fs, "judge", found.history)
        alive = {fs.session.sid}
        for directory in (*run.spool.shared, *run.spool.homes):
            await mount.stat_directory(directory)
            await mount.scan(directory, names)
            for name, _, attr in await fs.list(directory, limit=1 << 20):
                if (directory, name) in names:
                    await mount.read(attr)
    for client in run.clients:
        session = client.mount.fs.session
        await session.refresh()
        await session.commit_pending()
        alive.add(session.sid)
        found.oplocks += session.statistics()["oplocks"]
        if session.generation > 1 and not client.disturbed:
            found.violations.append(f"D5: {client.name} lost its session")
    found.violations += found.history.violations(alive)


async def _make_restore_points(run: _Run, volume: bytes) -> None:
    """Each one makes the leader replay the holders' intents and write a checkpoint."""
    cluster = run.world.connect("operator")
    router = Session(cluster, volume)._state.router
    while trio.current_time() < run.until:
        await trio.sleep(cluster.random.uniform(0.5, 4))
        with suppress(DfsError):  # There is no leader.
            await router.ask(
                volume_rpc.MARK, volume_rpc.MarkRequest(volume, round=entries.BARRIER), timeout=3
            )


async def _inject_faults(run: _Run, volume: bytes) -> None:
    network = run.world.network
    random = run.world.random
    assert isinstance(network, PausingNetwork)
    if random.random() < 0.5:
        network.duplicate = 0.02
        network.reorder = 0.05
        network.drop = 0.002
    end = run.until - 3
    while trio.current_time() < end:
        await trio.sleep(random.uniform(1, 2.5))
        if run.faults is SpoolFaults.CLIENTS and random.random() < 0.6:
            await _disturb_client(run, network)
        else:
            await _disturb_leader(run, network, volume)
        network.heal()
    network.duplicate = network.reorder = network.drop = 0.0


async def _disturb_leader(run: _Run, network: PausingNetwork, volume: bytes) -> None:
    random = run.world.random
    machines = run.world.machines
    machine = next((m for m in machines if m.services[METADATA].homes.leads(volume)), machines[0])
    leader = machine.names()[0]
    kind = random.random()
    seconds = random.uniform(0.1, 3)
    if kind < 0.4:
        machine.crash()
    elif kind < 0.65:
        network.pause(leader, seconds)
    else:  # One client can go on asking the leader after it was deposed.
        others = [m.names()[0] for m in machines if m is not machine]
        others += [client.name for client in random.sample(run.clients, WRITERS)]
        network.partition([[leader], others])
    await trio.sleep(seconds)
    if not machine.up:
        await machine.start()


async def _disturb_client(run: _Run, network: PausingNetwork) -> None:
    random = run.world.random
    client = random.choice(run.clients[:WRITERS])
    kind = random.random()
    client.disturbed = True
    if kind < 0.4:
        run.world.connect(client.name)  # This cuts off the old process at once.
        client.process.cancel()
        return
    seconds = random.choice((0.3, 2, LONG_FAULT))
    run.until = max(run.until, trio.current_time() + seconds + 2)
    if kind < 0.7:
        network.pause(client.name, seconds)
    else:
        network.isolate(client.name)
    await trio.sleep(seconds)
