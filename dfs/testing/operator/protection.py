"""Troubles that threaten history and backups, and the checks O6 to O8 of `scenario_operator.py`."""

import contextlib
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from random import Random
from typing import NamedTuple

import trio

from dfs.admin import garbage_collection
from dfs.admin.backups.age import AgeIdentities
from dfs.admin.backups.inspection import select_chain
from dfs.admin.backups.policies import BackupPolicy
from dfs.admin.backups.rebuilding import load_catalog
from dfs.admin.backups.restoring import BackupDamaged, restore_chain
from dfs.admin.backups.runner import BackupRunner
from dfs.client.chunks.client import ChunkClient
from dfs.client.opening import find_history
from dfs.client.registry import Registry, open_registry
from dfs.errors import DfsError
from dfs.testing.clusters.chunk_cluster import inline
from dfs.testing.operator.machines import MachineRoom, SimDaemon
from dfs.testing.operator.troubles import TroubleMaker
from dfs.testing.operator.user_data import UserData
from dfs.testing.simulator.object_store import MemoryStore

log = logging.getLogger(__name__)

VOLUME, POLICY = "records", "daily"
SIZE = 70_000  # bytes of a file, which is too large to be inline
DAY = 86400
CHECK_EVERY = 30  # seconds
RECORDING = 30  # seconds in which a requested GC cycle must add its restore point
SKEWS = (-40 * DAY, -7200, 600, 2 * DAY)  # seconds


class _Version(NamedTuple):
    time: int  # the true time at which it was current, in ns
    data: bytes


class Archive:
    """A volume with history and daily backups, in which a user keeps rewriting one file."""

    def __init__(self, room: MachineRoom, data: UserData, random: Random) -> None:
        self.store = MemoryStore()
        self._room = room
        self._data = data
        self._random = random
        self._versions: list[_Version] = []
        self._unchanged = {f"/file{n}": random.randbytes(SIZE) for n in range(3)}

    @contextlib.asynccontextmanager
    async def _runner(self, host: str) -> AsyncIterator[tuple[BackupRunner, Registry]]:
        async with open_registry(self._room.connect("backup", host)) as volumes:
            chunks = partial(_chunk_client, volumes)
            yield BackupRunner(volumes, chunks, open_store=lambda *_: self.store), volumes

    async def create(self) -> None:
        async with self._runner("") as (runner, volumes):
            info = await volumes.create(VOLUME, {"history": "1s:30d"})
            now = self._room.clock.time_ns()
            async with self._data.open(VOLUME) as opened:
                for path, content in self._unchanged.items():
                    await opened.write_bytes(path, content)
            await self.rewrite()
            policy = BackupPolicy(
                POLICY,
                VOLUME,
                info.volume_id.hex(),
                now,  # created
                now,  # start
                DAY,  # every
                1,  # keep
                "memory",  # target
                1,  # full_every
                check_every=CHECK_EVERY,
            )
            await runner.add(policy)
            await runner.run()
        await self.rewrite()

    async def rewrite(self) -> None:
        """Write a new version, and let the history record it."""
        content = self._random.randbytes(SIZE)
        async with self._data.open(VOLUME) as opened:
            await opened.write_bytes("/report", content)
            await opened.fs.session.commit_pending()
            seq = opened.fs.session.view.seq
        await garbage_collection.run(self._room.connect("operator"))
        await self._wait_for_restore_point(seq)
        self._versions.append(_Version(self._room.clock.time_ns(), content))
        await trio.sleep(1)

    async def _wait_for_restore_point(self, seq: int) -> None:
        """A GC cycle waits for a hung disk before it records the state at `seq`."""
        cluster = self._room.connect("reader")
        for _ in range(RECORDING):
            await trio.sleep(1)
            _, past = await find_history(cluster, VOLUME)
            if any(state.seq >= seq for state in past.history):
                return
        raise AssertionError(f"O6: no restore point has the new version after {RECORDING} s")

    async def tick(self) -> None:
        """Let the timer of each machine fire. Only damage is a reason for a second backup."""
        for host in sorted({member.host for member in self._room.map.nodes}):
            async with self._runner(host) as (runner, _):
                outcomes = await runner.run()
            log.info("the timer of %s: %s", host, [(x.result, x.error) for x in outcomes])
            damage = any(x.result == "check" and x.error for x in outcomes)
            made = [x.name for x in outcomes if x.name]
            assert damage or not made, f"O7: {host} makes the backup {made} before it is due"
            assert made or not damage, "O7: a damaged backup is not replaced"

    async def check_history(self) -> None:
        _, past = await find_history(self._room.connect("reader"), VOLUME)
        dates = [state.time for state in past.history]
        assert dates == sorted(dates), f"O6: the dates of the history go backwards: {dates}"
        for number, (time, content) in enumerate(self._versions):
            try:
                async with self._data.open(VOLUME, mode="ro", at=f"@{time / 1e9:.3f}") as opened:
                    found = await opened.read_bytes("/report")
            except* DfsError as group:
                raise AssertionError(f"O6: version {number} is gone: {group!r}") from None
            assert found == content, f"O6: the time of version {number} selects another one"

    async def check_backup(self) -> None:
        """Restore the newest backup, which must have every file."""
        async with self._runner("") as (_, volumes):
            chain = select_chain(await load_catalog(self.store), None, 0)
            chunks = partial(_chunk_client, volumes)
            try:
                await restore_chain(volumes, "restored", self.store, chain, chunks, AgeIdentities())
            except BackupDamaged as e:
                raise AssertionError(f"O7: the newest backup lacks {e.losses[0]}") from None
            async with self._data.open("restored", mode="ro") as opened:
                report = await opened.read_bytes("/report")
                assert report in [x.data for x in self._versions], "O7: the report is wrong"
                for path, content in self._unchanged.items():
                    assert await opened.read_bytes(path) == content, f"O7: {path} is wrong"
            await volumes.delete("restored", force=True)

    async def remove(self) -> None:
        async with self._runner("") as (runner, volumes):
            await runner.remove(POLICY)
            await volumes.delete(VOLUME, force=True)


def _chunk_client(volumes: Registry, params: dict[str, bytes]) -> ChunkClient:
    cluster = volumes.cluster
    return ChunkClient(
        cluster.rpc,
        cluster.get_map,
        cluster.clock,
        salt=params["salt"],
        random=cluster.random,
        offload=inline,
        machine=b"",
    )


class SlowTroubles:
    """Stages the troubles that break nothing at once. Health must name each of them."""

    def __init__(
        self, room: MachineRoom, maker: TroubleMaker, archive: Archive, random: Random
    ) -> None:
        self.expected: set[tuple[str, str]] = set()  # codes and subjects
        self._room = room
        self._maker = maker
        self._archive = archive
        self._random = random
        self._decaying: list[SimDaemon] = []

    async def wrong_clock(self) -> None:
        """Set the clock of the collector's machine. A second wrong one would be a majority."""
        room = self._room
        nodes = [room.daemons[x.name] for x in room.map.nodes if x.metadata_addr]
        # `can_free_space` is None on the nodes that do not run the garbage collector.
        collects = [x for x in nodes if x.service.collector.can_free_space is not None]
        host = next(iter(room.skews), (collects or nodes)[0].member.host)
        room.skews[host] = self._random.choice(SKEWS) * 10**9
        log.info("the clock of %s is off by %d s", host, room.skews[host] // 10**9)
        self.expected.add(("CLOCK_SKEW", host))

    async def foreign_data(self) -> None:
        """Let another program fill a disk, far beyond what dfs could free there."""
        victim = self._maker.victim()
        victim.disk.foreign = int(victim.disk.capacity * 0.93)
        self.expected.add(("DISK_NEAR_FULL", victim.member.name))

    async def decaying_disk(self) -> None:
        """Corrupt a chunk before each of two scrubs."""
        victim = self._maker.victim()
        store = victim.service.store
        scrub = victim.service.scrub
        for _, entry in self._random.sample(store.index.after(b"", 1000), 2):
            names = victim.disk.listdir("segments")
            (name,) = (x for x in names if x.endswith(".seg") and int(x[:-4]) == entry.segment)
            victim.disk.flip(f"segments/{name}", entry.offset + entry.stored - 1)
            await scrub.run_once()
        self._decaying.append(victim)
        self.expected.add(("DISK_CORRUPTING", victim.member.name))

    async def decaying_backup(self) -> None:
        objects = self._archive.store.objects
        name = max(name for name in objects if name.endswith(".dfs"))
        data = bytearray(objects[name])
        data[self._random.randrange(len(data))] ^= 1
        objects[name] = bytes(data)
        await trio.sleep(CHECK_EVERY)

    async def end(self) -> None:
        """Do what the remedies say that are no commands of dfs."""
        room = self._room
        room.skews.clear()
        for daemon in room.daemons.values():
            daemon.disk.foreign = 0
        for daemon in self._decaying:
            daemon.disk.fault = "dead"  # The operator pulls it, and health says how to go on.
            daemon.stop()


SLOW_TROUBLES: dict[str, Callable[[SlowTroubles], Awaitable[None]]] = {
    "wrong-clock": SlowTroubles.wrong_clock,
    "foreign-data": SlowTroubles.foreign_data,
    "decaying-disk": SlowTroubles.decaying_disk,
    "decaying-backup": SlowTroubles.decaying_backup,
}
