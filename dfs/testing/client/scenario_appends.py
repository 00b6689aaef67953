"""Three clients append lines to one file through crashes, network partitions and lost sessions.

    A1  A line that was synced appears exactly once.
    A2  A line whose append or sync failed appears at most once.
    A3  The lines of one client appear in the order in which it wrote them.

Sessions have short deadlines here, so that many commits get no reply.
"""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from random import Random
from typing import Any

import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data.openfile import OpenFile
from dfs.client.data.writing import commits
from dfs.client.data.writing.write_failures import WriteFate
from dfs.client.filesystem import FileSystem
from dfs.errors import DfsError, FsError
from dfs.testing.clusters.whole_cluster import WholeCluster, make_whole_cluster
from dfs.testing.simulator.seeded import run_scenario

NAME = "appends"
VOLUME = "v"
SECONDS = 30.0  # virtual, with faults
COMMIT_TIMEOUT = 2.0  # virtual seconds after which a commit times out
SETTLE = 20.0

MUTANTS = {
    "again": "an unanswered append is committed again",
    "fixed": "appended data goes where the client believed the end to be",
}


class _Log:
    """The lines that each client wrote, in order, and their known outcomes."""

    def __init__(self) -> None:
        self.violations: list[str] = []
        self.lines: dict[str, list[bytes]] = {}
        self.synced: set[bytes] = set()
        self.lost = 0  # sessions

    def judge(self, content: bytes) -> None:
        """Check A1 to A3."""
        found = content.splitlines(keepends=True)
        counts = Counter(found)
        wrong = self.violations
        known = {line for lines in self.lines.values() for line in lines}
        wrong += [f"A1: {n[:20]!r} was synced and is gone" for n in self.synced - counts.keys()]
        wrong += [f"A2: {n[:20]!r} is there {c} times" for n, c in counts.items() if c > 1]
        wrong += [f"A2: nobody wrote {n[:20]!r}" for n in counts.keys() - known]
        for who, lines in sorted(self.lines.items()):
            order = {line: at for at, line in enumerate(lines)}
            places = [order[line] for line in found if line in order]
            if places != sorted(places):
                self.violations.append(f"A3: lines of {who} are out of order")


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    return trace(seed, mutant=mutant).violations


def trace(seed: int, *, mutant: str | None = None) -> _Log:
    """Run one seed and return its trace."""
    log = _Log()
    with _broken(mutant):
        run_scenario(_main, seed, log, seed=seed)
    return log


async def _main(seed: int, log: _Log) -> None:
    random = Random(seed)
    async with make_whole_cluster(random) as world:
        await world.create_volume(VOLUME)
        async with world.filesystem(world.connect("operator"), VOLUME) as fs:
            _, handle = await fs.create(ROOT_INO, b"log", 0o644)
            await fs.release(handle)
        world.network.drop = random.choice((0.0, 0.01))
        with trio.move_on_after(SECONDS):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_weather, world)
                async with trio.open_nursery() as clients:
                    for i in range(3):
                        clients.start_soon(_client, world, f"client{i}", log)
                    await trio.sleep(SECONDS - SETTLE / 2)
                    nursery.cancel_scope.cancel()
        world.network.drop = 0.0
        world.network.heal()
        for machine in world.machines:
            if not machine.up:
                await machine.start()
        await trio.sleep(SETTLE)
        try:
            async with world.filesystem(world.connect("judge"), VOLUME) as fs:
                ino = (await fs.lookup(ROOT_INO, b"log")).ino
                handle = await fs.open(ino)
                size = (await fs.getattr(ino)).size
                log.judge(bytes(await fs.read(handle, 0, size)))
        except DfsError as e:
            log.violations.append(f"liveness: after the faults the volume is not usable: {e}")


async def _weather(world: WholeCluster) -> None:
    random = world.random
    network = world.network
    while True:
        await trio.sleep(random.uniform(0.5, 3))
        if random.random() < 0.5:
            machine = random.choice(world.machines)
            machine.crash()
            await trio.sleep(random.uniform(0.1, 3))
            await machine.start()
        else:
            network.isolate(f"client{random.randrange(3)}")
            await trio.sleep(random.uniform(0.1, 4))
            network.heal()


async def _client(world: WholeCluster, name: str, log: _Log) -> None:
    random = Random(world.random.random())
    lines = log.lines.setdefault(name, [])
    while True:
        with suppress(DfsError):
            async with world.filesystem(world.connect(name), VOLUME) as fs:
                handle = await fs.open((await fs.lookup(ROOT_INO, b"log")).ino, writable=True)
                fs.session._state.deadline = fs.session.deadline = COMMIT_TIMEOUT
                while True:
                    await trio.sleep(random.uniform(0, 0.2))
                    await _write(fs, handle, random, lines, log, name)
        world.network.endpoint(name).close()


async def _write(
    fs: FileSystem, handle: int, random: Random, lines: list[bytes], log: _Log, name: str
) -> None:
    session = fs.session.generation
    new = []
    with suppress(FsError):
        for _ in range(random.randint(1, 3)):
            line = f"{name} {len(lines)} ".encode() + b"x" * random.choice((1, 2000)) + b"\n"
            lines.append(line)
            await fs.append(handle, line)
            new.append(line)
        await fs.fsync(handle)
        log.synced.update(new)
    log.lost += fs.session.generation - session


@contextmanager
def _broken(mutant: str | None) -> Iterator[None]:
    async def again(_self: commits.FileCommitter, file: OpenFile, _doubt: object) -> None:
        file.failures.doubt_resolved()
        file.failures.fate = WriteFate.COMMIT  # A failed fsync would prevent the repetition.

    def fixed(_size: int, tail: int, _before: Any) -> int:
        return tail

    where, name, broken = {
        "again": (commits.FileCommitter, "_resolve_doubt", again),
        "fixed": (commits, "append_offset", fixed),
    }.get(mutant or "", (_Log, "judge", _Log.judge))
    kept = getattr(where, name)
    setattr(where, name, broken)
    try:
        yield
    finally:
        setattr(where, name, kept)
