"""The daemons run short of CPU time while clients write and many volumes are open.

Every message that a daemon receives takes time on a simulated CPU.  For a while that time is many
times longer, so that the idle sessions alone would need more than is available.  No node fails.

    O1  No operation fails and no session is lost.
    O2  Every writer finishes files during the overload.
    O3  A client finds every file that another client has finished, with its content.
    O4  After the overload, the writers finish at least half as many files a second as before.

Some writers share a volume.  The others have a volume each, and so hold its write lease.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from math import inf
from random import Random
from unittest.mock import patch

import trio

from dfs.base.ids import ROOT_INO
from dfs.client.filesystem import FileSystem
from dfs.cluster.map import METADATA
from dfs.errors import DfsError
from dfs.rpc.latency import Latency
from dfs.testing.clusters.whole_cluster import WholeCluster, make_whole_cluster
from dfs.testing.simulator.network import Processor
from dfs.testing.simulator.seeded import run_scenario

NAME = "overload"
COST = 0.0004  # seconds of a message without overload, about what real daemons need
CALM = 2.0  # virtual seconds in which the speed is measured, before and after the overload
RECOVERY = 5.0  # virtual seconds between the end of the overload and the second measurement
THINK = 0.4  # seconds between a writer's files, at most; it keeps the fast phases cheap

MUTANTS = {
    "fixed-timeouts": "timeouts and watches take no notice of slow answers",
}


@dataclass(frozen=True)
class OverloadShape:
    """The clients of a run, and the severity of the overload."""

    shared: int = 10  # writers on one volume
    alone: int = 10  # writers with a volume each
    idle: int = 39  # further volumes that are open
    slowdown: float = 10.0  # how many times longer a message takes
    seconds: float = 60.0  # of overload


@dataclass
class OverloadTrace:
    """What happened in one run."""

    violations: list[str] = field(default_factory=list)
    finished: dict[str, list[float]] = field(default_factory=dict)  # writer -> times of its files
    slowed: tuple[float, float] = (inf, inf)  # start and end of the overload
    take_overs: int = 0  # during the overload

    def count(self, start: float, end: float) -> dict[str, int]:
        """How many files each writer finished between two times."""
        return {who: sum(start <= t < end for t in times) for who, times in self.finished.items()}


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    return trace(seed, OverloadShape(), mutant=mutant).violations


def trace(seed: int, load: OverloadShape, *, mutant: str | None = None) -> OverloadTrace:
    """Run one seed and return its trace."""
    log = OverloadTrace()
    with _broken(mutant):
        run_scenario(_main, seed, load, log, seed=seed)
    return log


async def _main(seed: int, load: OverloadShape, log: OverloadTrace) -> None:
    async with make_whole_cluster(Random(seed)) as world, trio.open_nursery() as nursery:
        volumes = [f"v{i}" for i in range(1 + load.alone + load.idle)]
        for volume in volumes:
            await world.create_volume(volume)
        clients = [(f"shared{i}", volumes[0]) for i in range(load.shared)]
        clients += [
            (f"{'idle' if i >= load.alone else 'alone'}{i}", v) for i, v in enumerate(volumes[1:])
        ]
        processor = Processor(COST)
        go = trio.Event()
        newest: dict[str, bytes] = {}  # volume -> the file that was finished last
        for name, volume in clients:
            await nursery.start(_client, world, name, volume, go, newest, log)
        for machine in world.machines:
            world.network.processors.update(dict.fromkeys(machine.names(), processor))
        go.set()
        await trio.sleep(1 + CALM)
        start = trio.current_time()
        take_overs = _take_overs(world)
        processor.cost = COST * load.slowdown
        await trio.sleep(load.seconds)
        log.slowed = start, trio.current_time()
        log.take_overs = _take_overs(world) - take_overs
        processor.cost = COST
        await trio.sleep(RECOVERY + CALM)
        _judge(log, trio.current_time())
        nursery.cancel_scope.cancel()


def _take_overs(world: WholeCluster) -> int:
    return sum(node.homes.statistics()["take_overs"] for node in world.nodes(METADATA))


def _judge(log: OverloadTrace, now: float) -> None:
    start, end = log.slowed
    stuck = [who for who, files in log.count((start + end) / 2, end).items() if not files]
    if stuck:
        log.violations.append(f"O2: no file in the second half of the overload: {', '.join(stuck)}")
    before, after = (sum(log.count(at - CALM, at).values()) for at in (start, now))
    if 2 * after < before:
        log.violations.append(f"O4: {before} files before the overload, {after} after it")


async def _client(
    world: WholeCluster,
    name: str,
    volume: str,
    go: trio.Event,
    newest: dict[str, bytes],
    log: OverloadTrace,
    *,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    random = Random(world.random.random())
    async with world.filesystem(world.connect(name), volume) as fs:
        fs.session.on_fenced(lambda *_: log.violations.append(f"O1: {name} lost its session"))
        task_status.started()
        await go.wait()
        if name.startswith("idle"):
            await trio.sleep_forever()
        finished = log.finished[name] = []
        while True:
            await trio.sleep(random.uniform(0, THINK))
            file = f"{name}-{random.getrandbits(64):x}".encode()
            try:
                if volume in newest and random.random() < 0.25:
                    await _check(fs, newest[volume], log)
                _, handle = await fs.create(ROOT_INO, file, 0o644)
                await fs.write(handle, 0, file)
                await fs.fsync(handle)
                await fs.release(handle)
            except DfsError as e:
                log.violations.append(f"O1: {name}: {e}")
            else:
                newest[volume] = file
                finished.append(trio.current_time())


async def _check(fs: FileSystem, file: bytes, log: OverloadTrace) -> None:
    """Check O3: the file exists and contains its own name."""
    attr = await fs.find(ROOT_INO, file)
    if attr is None:
        log.violations.append(f"O3: {file!r} is not found")
        return
    handle = await fs.open(attr.ino)
    if (content := bytes(await fs.read(handle, 0, 100))) != file:
        log.violations.append(f"O3: {file!r} holds {content!r}")
    await fs.release(handle)


@contextmanager
def _broken(mutant: str | None) -> Iterator[None]:
    with ExitStack() as stack:
        if mutant == "fixed-timeouts":
            stack.enter_context(patch.object(Latency, "note", lambda *_: None))
        yield
