"""One to twenty clients share a slow link to a healthy cluster, whose disks and links may be slow.

    N1  No call fails.
    N2  No session is lost.
    N3  Every client reads what its neighbour has written.
    N4  All work ends.

Each client runs one program: a large copy, many small files whose data travels in commits, or a
synced log. Some clients share a volume, and read each other's files while they hold leases. The
link may have a delay, and may be fast at first, so that all windows are open when it slows down.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from math import inf
from random import Random
from typing import TYPE_CHECKING
from unittest.mock import patch

import trio

from dfs.base.ids import ROOT_INO, Ino
from dfs.client.chunks.client import ChunkClient
from dfs.client.filesystem import FileSystem
from dfs.client.session.commit.pace import CommitPace
from dfs.client.session.leases.lag import JournalLag
from dfs.client.session.requests.sending_reports import SendingReporter
from dfs.client.session.slow_link import SlowLinkGrace
from dfs.cluster.map import CHUNK
from dfs.errors import DfsError, leaves
from dfs.rpc.flow.progress import CallProgress
from dfs.testing.clusters.whole_cluster import WholeCluster, make_whole_cluster
from dfs.testing.simulator.seeded import run_scenario

if TYPE_CHECKING:
    from dfs.testing.simulator.links import SimLink

NAME = "links"
MBIT = 125_000  # bytes per second
FAST = 1000 * MBIT
PROGRAMS = ("copy", "unpack", "log")
SMALL_FILE = 15_000  # bytes; under a write lease, such a file needs no chunk
RECORD = 48 << 10
BLOCK = 1 << 20
FILE_SECONDS = 0.004  # that a program needs for a small file, because simulated CPUs take no time
SLACK = 40  # times the seconds in which the link could carry the files once
ROUND_TRIPS = 2  # for each synced record, on a link of any rate: its upload and its commit

MUTANTS = {
    "fixed-timeouts": "a request times out although its bytes move",
    "fixed-deadlines": "an operation gives up although its requests move",
    "no-heartbeat": "a session is silent while a long reply arrives",
    "fixed-backlog": "a lease holder accepts more changes than its link can carry",
    "no-reports": "a lease holder does not tell the leader that its commit moves",
    "lagging-holder": "a session keeps its leases although no recall can reach it",
}
_DISABLED = {
    "fixed-timeouts": (CallProgress, "update"),
    "fixed-deadlines": (SlowLinkGrace, "extend"),
    "no-heartbeat": (SlowLinkGrace, "keep_contact"),
    "fixed-backlog": (CommitPace, "start"),
    "no-reports": (SendingReporter, "note_slow_request"),
    "lagging-holder": (JournalLag, "note_slow_request"),
}


@dataclass(frozen=True)
class LinkShape:
    """The hardware and the work of a run."""

    mbit: float
    programs: tuple[str, ...]  # one for each client
    volumes: int
    size: int  # bytes that each client writes
    disk_rate: float = 100e6  # bytes per second
    delay: float = 0.0  # seconds that each message takes in addition
    fast_share: float = 0.0  # of all bytes, which programs write before the rate collapses
    server_mbit: float | None = None  # of each machine's own link
    on_servers: bool = False  # whether the clients are behind those links too


def shape_of(seed: int) -> LinkShape:
    random = Random(seed)
    clients = random.choice([1, 2, 5, 10, 20])
    return LinkShape(
        mbit=random.choice([2, 2, 2, 5, 20, 100]),
        programs=tuple(random.choices(PROGRAMS, k=clients)),
        volumes=random.randint(1, clients),
        size=(10 << 20) // clients,
        disk_rate=random.choice([2e6, 100e6]),
        delay=random.choice([0, 0.02, 0.15]),
        fast_share=random.choice([0, 0.5]),
        server_mbit=random.choice([None, None, 2]),
        on_servers=random.choice([False, True]),
    )


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    return run_shape(seed, shape_of(seed), mutant=mutant)


def run_shape(seed: int, shape: LinkShape, *, mutant: str | None = None) -> list[str]:
    """Run one seed on given hardware, and return the violations."""
    scenario = _Scenario(seed, shape)
    with broken(mutant):
        run_scenario(scenario.run, seed=seed)
    return scenario.violations


@contextmanager
def broken(mutant: str | None) -> Iterator[None]:
    """Apply a mutant inside the block."""
    with ExitStack() as stack:
        if mutant is not None:
            stack.enter_context(patch.object(*_DISABLED[mutant], lambda *_, **__: None))
        yield


class _Scenario:
    def __init__(self, seed: int, shape: LinkShape) -> None:
        self.violations: list[str] = []
        self._random = Random(seed)
        self._shape = shape
        self._names = [f"client{number}" for number in range(len(shape.programs))]
        self._files: dict[str, dict[bytes, bytes]] = {name: {} for name in self._names}
        self._written = {name: trio.Event() for name in self._names}
        self._scope = trio.CancelScope()
        self._slow_rates: dict[SimLink, float] = {}
        self._fast_bytes = shape.fast_share * shape.size * len(self._names)

    async def run(self) -> None:
        shape = self._shape
        async with make_whole_cluster(self._random) as world:
            for volume in range(shape.volumes):
                await world.create_volume(f"v{volume}")
            for index, machine in enumerate(world.machines):
                machine.disks[CHUNK].rate = shape.disk_rate
                if shape.server_mbit is not None:
                    link = world.network.add_link(FAST, machine.names())
                    self._slow_rates[link] = shape.server_mbit * MBIT
                    if shape.on_servers:
                        link.names.update(self._names[index :: len(world.machines)])
            world.chunk_client = partial(ChunkClient, machine=b"")  # Only remote clients relay.
            link = world.network.add_link(FAST, self._names)
            link.up.delay = link.down.delay = shape.delay
            self._slow_rates[link] = shape.mbit * MBIT
            self._note_written(0)
            slowest = min(shape.mbit, shape.server_mbit or inf) * MBIT
            seconds = 60 + SLACK * len(self._names) * shape.size / slowest
            seconds += shape.size // RECORD * ROUND_TRIPS * 2 * shape.delay
            with self._scope, trio.move_on_after(seconds) as limit:
                async with trio.open_nursery() as nursery:
                    for number in range(len(self._names)):
                        nursery.start_soon(self._client, world, number)
            if limit.cancelled_caught:
                self.violations.append(f"N4: the clients have not finished after {seconds:.0f} s")

    def _note_written(self, size: int) -> None:
        if 0 <= self._fast_bytes <= size:
            for link, rate in self._slow_rates.items():
                link.set_rate(rate)
        self._fast_bytes -= size

    def _violate(self, text: str) -> None:
        self.violations.append(f"{text} (at {trio.current_time():.0f} s)")
        self._scope.cancel()

    async def _client(self, world: WholeCluster, number: int) -> None:
        name = self._names[number]
        volume = number % self._shape.volumes
        peers = self._names[volume :: self._shape.volumes]
        neighbour = peers[peers.index(name) - 1]
        cluster = world.connect(name)
        try:
            async with world.filesystem(cluster, f"v{volume}") as fs:
                fs.session.on_fenced(lambda *_: self._violate(f"N2: {name} lost its session"))
                await self._write(fs, name, self._shape.programs[number])
                self._written[name].set()
                await self._check(fs, neighbour)
                await fs.sync()
            if neighbour == name:  # It has only read its own cache.
                async with world.filesystem(cluster, f"v{volume}") as fs:
                    await self._check(fs, name)
        except* DfsError as group:
            self._violate(f"N1: {name}: {next(iter(leaves(group)))}")

    async def _write(self, fs: FileSystem, name: str, program: str) -> None:
        directory = await fs.mkdir(ROOT_INO, name.encode(), 0o755)
        size = SMALL_FILE if program == "unpack" else self._shape.size
        step = RECORD if program == "log" else BLOCK
        for number in range(self._shape.size // size):
            file = b"%d" % number
            content = self._files[name][file] = self._random.randbytes(size)
            _, handle = await fs.create(directory.ino, file, 0o644)
            for offset in range(0, size, step):
                self._note_written(await fs.write(handle, offset, content[offset : offset + step]))
                if program == "log":
                    await fs.fsync(handle)
            await fs.flush(handle)
            await fs.release(handle)
            await trio.sleep(FILE_SECONDS)

    async def _check(self, fs: FileSystem, writer: str) -> None:
        await self._written[writer].wait()
        await fs.session.refresh()
        directory = await fs.lookup(ROOT_INO, writer.encode())
        for file, content in self._files[writer].items():
            if await _read(fs, directory.ino, file) != content:
                self._violate(f"N3: the file {file!r} of {writer} has other content")


async def _read(fs: FileSystem, directory: Ino, file: bytes) -> bytes:
    attr = await fs.lookup(directory, file)
    handle = await fs.open(attr.ino)
    content = b""
    while block := await fs.read(handle, len(content), BLOCK):
        content += block
    await fs.release(handle)
    return content
