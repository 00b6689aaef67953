"""Three mounted clients work in bursts, so that the write lease moves while the others idle.

Each client writes numbered versions of its own file; the content and the size show the number.
Between its bursts it occasionally opens or stats the file of another client.  Meanwhile nodes lose
power, and clients are partitioned, some for longer than a lease.

    B1  An open sees every version that was closed before it.
    B2  A stat sees every version that was closed 1.5 s before it.
    B3  A client that is idle, apart from an occasional `statfs` and `stat`, recalls no lease.

A version counts for B1 and B2 if it was synced, or if its session was never lost.
"""

import math
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from random import Random
from typing import Any, NamedTuple

import trio

from dfs.base.ids import ROOT_INO
from dfs.client.filesystem import FileSystem
from dfs.client.session.view.freshness import FRESH_SECONDS, Freshness
from dfs.client.session.watcher import Watcher
from dfs.errors import FsError
from dfs.metadata.leader.leases.recall import LeaseRecall
from dfs.testing.clusters.whole_cluster import WholeCluster, make_whole_cluster
from dfs.testing.simulator.seeded import run_scenario

NAME = "bursts"
CLIENTS = 3
SECONDS = 60.0  # virtual, with faults
SETTLE = 20.0  # virtual, until lost sessions are open again
IDLE = 45.0  # virtual, for B3; longer than the interval of every periodic task
STRIKE = 0.1  # of the versions written under the lease are followed at once by a partition

MUTANTS = {
    "following_is_fresh": "a reply that names another lease holder makes the view fresh",
    "passive_refresh": "a refresh does not make the lease holder commit",
    "stat_recalls": "a reader recalls the lease instead of making its holder commit",
}


class _Version(NamedTuple):
    number: int
    closed_at: float
    generation: int  # of the writer's session
    synced: bool


class _Observation(NamedTuple):
    invariant: str
    number: int
    covers: float  # it must include the versions that were closed before this time


@dataclass
class _Client:
    name: str
    fs: FileSystem
    ino: int
    attempts: int = 0
    versions: list[_Version] = field(default_factory=list)
    observations: list[_Observation] = field(default_factory=list)  # of this client's file

    def violations(self) -> Iterator[str]:
        current = self.fs.session.generation
        safe = [v for v in self.versions if v.synced or v.generation == current]
        for invariant, number, covers in self.observations:
            due = max((v.number for v in safe if v.closed_at < covers), default=0)
            if number < due:
                yield f"{invariant}: version {number} was seen, although {due} was closed"


@dataclass
class BurstsTrace:
    """The results of one run."""

    violations: list[str] = field(default_factory=list)
    local: int = 0  # versions that were written under the lease
    recalls: int = 0  # observations that began while another client held the lease


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    return trace(seed, mutant=mutant).violations


def trace(seed: int, *, mutant: str | None = None) -> BurstsTrace:
    found = BurstsTrace()
    with _broken(mutant):
        run_scenario(_main, seed, found, seed=seed)
    return found


async def _main(seed: int, found: BurstsTrace) -> None:
    async with make_whole_cluster(Random(seed)) as world, AsyncExitStack() as stack:
        await world.create_volume("v")
        clients = []
        for name in map("client{}".format, range(CLIENTS)):
            fs = await stack.enter_async_context(world.filesystem(world.connect(name), "v"))
            attr, handle = await fs.create(ROOT_INO, name.encode(), 0o644)
            await fs.fsync(handle)
            await fs.release(handle)
            clients.append(_Client(name, fs, attr.ino))
        until = trio.current_time() + SECONDS
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_faults, world, until)
            for client in clients:
                nursery.start_soon(_work, world, client, clients, until, found)
        await trio.sleep(SETTLE)
        for client in clients:
            await _observe(clients[0].fs, client, opens=True)
            found.violations += client.violations()
        await _idle(clients, found)


async def _faults(world: WholeCluster, until: float) -> None:
    random = world.random
    while trio.current_time() < until:
        await trio.sleep(random.uniform(2, 10))
        if random.random() < 0.4:
            machine = random.choice(world.machines)
            machine.crash()
            await trio.sleep(random.uniform(0.1, 3))
            await machine.start()
        else:
            world.network.isolate(f"client{random.randrange(CLIENTS)}")
            await trio.sleep(random.choice((0.5, 3, 6, 20)))
            world.network.heal()


async def _work(
    world: WholeCluster, me: _Client, clients: list[_Client], until: float, found: BurstsTrace
) -> None:
    random = Random(world.random.random())
    others = [client for client in clients if client is not me]
    while trio.current_time() < until:
        await trio.sleep(random.uniform(0, 8))
        with suppress(FsError):  # the session was lost, or no quorum answered
            if random.random() < 0.6:
                found.recalls += me.fs.session.rights().leased_elsewhere
                await _observe(me.fs, random.choice(others), opens=random.random() < 0.5)
                continue
            for _ in range(random.randint(5, 25)):
                found.local += me.fs.session.rights().writable
                await _write(me, sync=random.random() < 0.1)
                if me.fs.session.rights().writable and random.random() < STRIKE:
                    await _strike(world, me, random.choice(others), opens=random.random() < 0.5)
                await trio.sleep(random.uniform(0, 0.3))


async def _strike(world: WholeCluster, holder: _Client, reader: _Client, *, opens: bool) -> None:
    """Observe a file whose last version the lease holder cannot commit for a while."""

    async def observe() -> None:
        await trio.sleep(0 if opens else FRESH_SECONDS + 0.1)
        with suppress(FsError):
            await _observe(reader.fs, holder, opens=opens)

    world.network.isolate(holder.name)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(observe)
        await trio.sleep(2 * FRESH_SECONDS)
        world.network.heal()


async def _write(me: _Client, *, sync: bool) -> None:
    fs = me.fs
    generation = me.fs.session.generation
    me.attempts += 1
    handle = await fs.open(me.ino, writable=True)
    try:
        await fs.write(handle, 0, me.attempts.to_bytes(8))
        await fs.flush(handle)
        await fs.setattr(me.ino, size=8 + me.attempts)
        if sync:
            await fs.fsync(handle)
    finally:
        await fs.release(handle)
    me.versions.append(_Version(me.attempts, trio.current_time(), generation, sync))


async def _observe(fs: FileSystem, owner: _Client, *, opens: bool) -> None:
    began = trio.current_time()
    if not opens:
        number = max(0, (await fs.getattr(owner.ino)).size - 8)
        owner.observations.append(_Observation("B2", number, began - FRESH_SECONDS))
        return
    handle = await fs.open(owner.ino)
    try:
        number = int.from_bytes(bytes(await fs.read(handle, 0, 8)))
    finally:
        await fs.release(handle)
    owner.observations.append(_Observation("B1", number, began))


async def _idle(clients: list[_Client], found: BurstsTrace) -> None:
    writer, *others = clients
    while not writer.fs.session.rights().writable:  # the backoff may be a minute long
        await writer.fs.setattr(ROOT_INO, mode=0o755)
        await trio.sleep(0.5)
    epoch = writer.fs.session.statistics()["delegation"]
    for _ in range(math.ceil(IDLE / 5)):
        await trio.sleep(5)
        for client in others:
            await client.fs.statfs()
            await client.fs.getattr(ROOT_INO)
    if writer.fs.session.statistics()["delegation"] != epoch:
        found.violations.append("B3: an idle client has recalled the lease")


@contextmanager
def _broken(mutant: str | None) -> Iterator[None]:
    send = Watcher._send_watch

    async def passive_refresh(
        self: Watcher, wait: float, timeout: float, *_: Any, **__: Any
    ) -> Any:
        return await send(self, wait or 0.001, timeout, (), flush=False)

    where, name, broken = {
        "following_is_fresh": (Freshness, "follow", Freshness.confirm),
        "passive_refresh": (Watcher, "_send_watch", passive_refresh),
        "stat_recalls": (LeaseRecall, "_flushes", lambda *_: False),
    }.get(mutant or "", (Watcher, "_send_watch", send))
    kept = getattr(where, name)
    setattr(where, name, broken)
    try:
        yield
    finally:
        setattr(where, name, kept)
