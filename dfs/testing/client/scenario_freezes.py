"""Snapshots and clones of a mounted block volume, while requesters, leaders and links fail.

A model of the upper file system counts the writes of a program, and caches them. It keeps writing
the mark `DIRTY` to the image. A freeze writes the count with the mark `CLEAN`.

F1  A state has all writes from before its request, unless the mount was reported as unsynced.
F2  Without faults of the cluster, each state is clean, although writes resume right after a thaw.
F3  Without such faults, a freeze is short, even if its requester dies.
"""

import contextlib
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from itertools import count
from math import inf
from random import Random
from struct import Struct
from unittest.mock import patch

import trio

from dfs.base.ids import ROOT_INO
from dfs.client.filesystem import FileSystem
from dfs.client.registry import create_volume, open_registry
from dfs.client.session.requests.flushing import FlushResponder
from dfs.client.snapshots import clone_volume, create_snapshot
from dfs.errors import DfsError
from dfs.testing.clusters.whole_cluster import WholeCluster, make_whole_cluster
from dfs.testing.simulator.seeded import run_scenario
from dfs.volume.block import BLOCK, IMAGE, RAW

NAME = "freezes"
VOLUME = "v"
REQUESTERS, REQUESTS = 2, 3  # of each
SHORT_FREEZE = 2.0  # virtual seconds
DIRTY, CLEAN = 0, 1
_SUPERBLOCK = Struct("=QB")  # the number of writes, and the mark

MUTANTS = {
    "no_freeze": "a snapshot does not ask the mount to freeze",
    "thaw_first": "the checkpoint is made after the thaw",
}


@dataclass
class FreezeTrace:
    """The results of one run."""

    has_faults: bool
    violations: list[str] = field(default_factory=list)
    clones: dict[str, int] = field(default_factory=dict)  # with the writes that each must have


class _UpperModel:
    """A file system with one program that never syncs."""

    def __init__(self, fs: FileSystem, handle: int, log: FreezeTrace) -> None:
        self.writes = 0
        self._stored = 0
        self._fs = fs
        self._handle = handle
        self._log = log
        self._lock = trio.Lock()

    async def store(self, mark: int) -> None:
        await self._fs.write(self._handle, 0, _SUPERBLOCK.pack(self._stored, mark))
        await self._fs.fsync(self._handle)

    async def run(self) -> None:
        while True:
            await trio.sleep(0.2)
            async with self._lock:
                self.writes += 1
                await self.store(DIRTY)

    @contextlib.asynccontextmanager
    async def frozen(self) -> AsyncIterator[None]:
        async with self._lock:
            began = trio.current_time()
            self._stored = self.writes
            await self.store(CLEAN)
            yield
            seconds = trio.current_time() - began
            if seconds > SHORT_FREEZE and not self._log.has_faults:
                self._log.violations.append(f"F3: a freeze took {seconds:.1f} s")
            await self.store(DIRTY)


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    log = FreezeTrace(has_faults=seed % 2 == 1)
    with contextlib.ExitStack() as stack:
        if mutant == "no_freeze":
            stack.enter_context(patch("dfs.client.snapshots.MAX_FREEZES", 0))
        elif mutant == "thaw_first":
            stack.enter_context(patch.object(FlushResponder, "_checkpoint"))
        run_scenario(_main, seed, log, seed=seed)
    return log.violations


async def _main(seed: int, log: FreezeTrace) -> None:
    async with make_whole_cluster(Random(seed), delay=(0.001, 0.02)) as world:
        await create_volume(world.connect("operator"), VOLUME, {BLOCK: RAW, "quota_bytes": "1G"})
        async with (
            world.filesystem(world.connect("mount"), VOLUME, mode="rwx", deadline=inf) as fs,
            trio.open_nursery() as background,
        ):
            fs.serve_image()
            _, handle = await fs.create(ROOT_INO, IMAGE.encode(), 0o600)
            upper = _UpperModel(fs, handle, log)
            await upper.store(DIRTY)
            fs.session.set_freezer(upper.frozen)
            background.start_soon(upper.run)
            background.start_soon(_request_and_die, world)
            async with trio.open_nursery() as nursery:
                if log.has_faults:
                    nursery.start_soon(_cause_faults, world)
                for number in range(REQUESTERS):
                    nursery.start_soon(_request, world, f"requester{number}", upper, log)
            background.cancel_scope.cancel()
        await _judge(world, log)


async def _request(world: WholeCluster, name: str, upper: _UpperModel, log: FreezeTrace) -> None:
    async with open_registry(world.connect(name)) as volumes:
        for number in range(REQUESTS):
            await trio.sleep(world.random.uniform(0, 1))
            clone = f"{name}-{number}"
            writes = upper.writes
            unsynced: list[str] = []
            state = None
            try:
                if log.has_faults or number % 2:  # A clone only logs an unsynced mount.
                    state = await create_snapshot(volumes, VOLUME, on_unsynced=unsynced.append)
                await clone_volume(volumes, VOLUME, clone, state)
            except DfsError:
                if not log.has_faults:
                    raise
            else:
                log.clones[clone] = 0 if unsynced else writes


async def _request_and_die(world: WholeCluster) -> None:
    for number in count():
        name = f"dying{number}"
        async with open_registry(world.connect(name)) as volumes:
            with trio.move_on_after(world.random.uniform(0, 0.3)):
                await create_snapshot(volumes, VOLUME, name)
        await trio.sleep(world.random.uniform(0, 3))


async def _cause_faults(world: WholeCluster) -> None:
    random = world.random
    for _ in range(REQUESTS):
        await trio.sleep(random.uniform(0.5, 2))
        if random.random() < 0.3:
            world.network.isolate("mount")
            await trio.sleep(random.uniform(0, 20))
            world.network.heal()
        else:
            machine = random.choice(world.machines)
            machine.crash()
            await trio.sleep(random.uniform(0, 3))
            await machine.start()


async def _judge(world: WholeCluster, log: FreezeTrace) -> None:
    for clone, wanted in log.clones.items():
        async with world.filesystem(world.connect("judge"), clone, mode="ro") as fs:
            handle = await fs.open((await fs.lookup(ROOT_INO, IMAGE.encode())).ino)
            writes, mark = _SUPERBLOCK.unpack(await fs.read(handle, 0, _SUPERBLOCK.size))
        if writes < wanted:
            log.violations.append(f"F1: {clone} has {writes} of {wanted} writes")
        if mark != CLEAN and not log.has_faults:
            log.violations.append(f"F2: {clone} is not clean")
