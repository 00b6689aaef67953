"""Four mounted clients share a tree three deep, so that leases on its parts come and go.

Three clients work in bursts, mostly in a directory of their own, and the fourth only reads. They
create, link, move and remove files and directories, also across the borders of leases. In some runs
one client acts as release 0.2 does. Meanwhile nodes lose power, clients are partitioned or killed,
and restore points are made. Besides the checks of `lease_audit`:

    S1  A lookup finds every name whose creation had returned before it.
    S2  An open, lookup or listing sees every version that was closed before it, and an fstat
        those of 1.5 s before.
    S3  The journal has a prefix of each session's operations, with all that were synced.
    S4  A restore point contains everything that was synced before it.
    S5  A lock has one owner, which sees what the previous owner had closed, in any file.
    S6  Without faults, no operation fails or waits for a timeout.

An operation counts for S1, S2 and S5 if it was synced, or if its session was never lost.

An *area* is an index into `_Run.areas`. Each writer has the area with its own number, and the last
area consists of `/` and `/top`. A `sid` is a session ID. Version N of a file consists of N in 8
bytes and then N zero bytes, so its size minus 8 is the version too.
"""

import errno
import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any, NamedTuple

import trio

from dfs.base.ids import NO_SESSION, ROOT_INO, SessionId
from dfs.client.data.filelocks import LockSpec
from dfs.client.filesystem import FileSystem
from dfs.client.registry import open_volume_by_name
from dfs.client.reintegration.crash import AfterConflict
from dfs.client.session.recovery import SessionRecovery
from dfs.client.session.session import Session
from dfs.client.session.view.freshness import FRESH_SECONDS
from dfs.errors import DfsError, FsError
from dfs.testing.client.lease_audit import JournalAudit, recorded_journals
from dfs.testing.client.subtree_mutants import MUTANTS, broken
from dfs.testing.clusters.whole_cluster import WholeCluster, make_whole_cluster
from dfs.testing.simulator.seeded import run_scenario
from dfs.volume import entries, items
from dfs.volume.view import Txn
from dfs.wire.methods import volume_rpc

__all__ = ["MUTANTS", "NAME", "run", "trace"]

NAME = "subtrees"
WRITERS = 3
SECONDS = 18.0  # virtual, with faults
SETTLE = 18.0  # virtual, until lost sessions are open again
OPERATION_TIMEOUT = 5.0  # virtual seconds that an operation may take without faults
EXPECTED = (errno.ENOENT, errno.EEXIST, errno.EINVAL, errno.ESTALE, errno.EAGAIN)


@dataclass
class _Done:
    """A completed operation."""

    session: int
    at: float
    synced_at: float = math.inf


class _Seen(NamedTuple):
    """A read, and the completed operations that it did not show."""

    text: str
    missed: list[_Done]


@dataclass
class _File:
    """A file whose content and size show a version. One client writes it, or all under a lock."""

    ino: int
    attempts: int = 0
    versions: dict[int, _Done] = field(default_factory=dict)
    owner: int = 0  # the session that has the lock, or 0
    unlocked: tuple[int, float] = (0, 0.0)  # the writer that had it last, and until when

    def missed(self, version: int, before: float) -> list[_Done]:
        """Return the writes after `version` that were complete before the time `before`."""
        return [done for n, done in self.versions.items() if n > version and done.at < before]


@dataclass
class SubtreesTrace:
    """The results of one run."""

    violations: list[str] = field(default_factory=list)
    local: int = 0  # operations that took no time while two sessions had write leases
    audit: JournalAudit = field(default_factory=JournalAudit)


class _Run:
    """The shared state of one run."""

    def __init__(self, world: WholeCluster, found: SubtreesTrace) -> None:
        self.world = world
        self.found = found
        self.faulty = world.random.random() < 0.75
        self.until = math.inf
        self.areas: list[list[int]] = []  # the directories of each writer; the first is the top
        self.places: dict[int, tuple[int, bytes]] = {}  # movable directory -> (parent, name)
        self.files: list[_File] = []  # one for each writer
        self.locked: list[_File] = []  # one in each writer's area, which all write under its lock
        self.names: list[tuple[int, bytes, _Done]] = []  # (directory, name); never removed
        self.seen: list[_Seen] = []
        self.overlaps: list[tuple[int, int]] = []  # sessions that both believed to have a lock
        self.marks: list[tuple[float, int]] = []  # (when it was requested, its entry)
        self.clients: list[_Client] = []

    async def build(self, fs: FileSystem) -> None:
        top = (await fs.mkdir(ROOT_INO, b"top", 0o755)).ino
        for n in range(WRITERS):
            area = (await fs.mkdir(top if n else ROOT_INO, b"home%d" % n, 0o755)).ino
            names = [b"dir%d-%d" % (n, i) for i in range(2)]
            below = [(await fs.mkdir(area, name, 0o755)).ino for name in names]
            self.places[below[1]] = area, names[1]
            self.areas.append([area, *below])
            self.files.append(_File((await fs.mknod(below[0], b"file", 0o644)).ino))
            self.locked.append(_File((await fs.mknod(area, b"lock", 0o644)).ino))
        self.areas.append([ROOT_INO, top])

    def judge(self, journal: dict[int, bytes], salt: bytes) -> Iterator[str]:
        audit = self.found.audit
        yield from audit.violations(journal, salt)
        alive = {client.fs.session.sid for client in self.clients}
        for text, missed in self.seen:
            if any(done.session in alive or done.synced_at < math.inf for done in missed):
                yield text
        if any({*both} <= alive for both in self.overlaps):
            yield "S5: two sessions had one lock"
        newest: dict[int, float] = {}  # session -> the entry of its last name so far
        for _, name, done in self.names:
            # A name that was reintegrated later does not count as committed by its session.
            seq = audit.created[name] if audit.creator.get(name) == done.session else math.inf
            if seq < newest.get(done.session, 0):
                yield f"S3: {name!r} overtook an earlier operation of its session"
            if seq == math.inf and (done.session in alive or done.synced_at < math.inf):
                yield f"S3: {name!r} is lost"
            if any(done.synced_at < at and seq > mark for at, mark in self.marks):
                yield f"S4: a restore point lacks {name!r}"
            newest[done.session] = seq


class _Client:
    """One mount, which is started again after it was killed."""

    def __init__(self, run: _Run, number: int, *, older: bool) -> None:
        self.run = run
        self.number = number
        self.name = f"client{number}"
        self.fs: FileSystem
        self.process = trio.CancelScope()
        self.finished = trio.Event()
        self._older = older
        self._random = Random(run.world.random.random())
        self._unsynced: list[_Done] = []
        self._scratch: list[tuple[int, bytes]] = []  # names that any operation may remove
        self._count = 0

    async def live(self) -> None:
        recovery = SessionRecovery()
        world = self.run.world
        mode = "rw" if self.number < WRITERS else "ro"
        while True:
            cluster = world.connect(self.name)
            with trio.CancelScope() as self.process, suppress(DfsError):
                async with world.filesystem(
                    cluster,
                    "v",
                    mode=mode,
                    coherent_writes=True,
                    succession=recovery,
                    after_conflict=AfterConflict.REOPEN,
                ) as fs:
                    self.fs = fs
                    if self._older:
                        act_as_older_release(fs.session)
                    await self._work()
            recovery = SessionRecovery()
            # In most restarts, the new process knows the session of the killed one.
            if hasattr(self, "fs") and self._random.random() < 0.7:
                recovery.predecessors = (self.fs.session._state.nonce,)
            await trio.sleep(self._random.uniform(0, 1))

    async def _work(self) -> None:
        run = self.run
        random = self._random
        while trio.current_time() < run.until:
            await trio.sleep(random.uniform(0, 1.5))
            own = self.number < WRITERS and random.random() < 0.85
            area = self.number if own else random.randrange(len(run.areas))
            async with trio.open_nursery() as nursery:
                if self.number < WRITERS and random.random() < 0.15:  # a second program
                    nursery.start_soon(self._burst, random.randrange(len(run.areas)), self._STIRS)
                reading = self.number >= WRITERS or random.random() < 0.15
                await self._burst(area, self._READS if reading else self._MIXED)
        self.finished.set()
        await trio.sleep_forever()

    async def _burst(self, area: int, steps: tuple[_Step, ...]) -> None:
        run = self.run
        random = self._random
        if random.random() < 0.5:  # Otherwise the burst soon crosses a border.
            self._scratch = []
        for _ in range(random.randint(10, 40)):
            began = trio.current_time()
            step = random.choice(steps)
            try:
                await step(self, area if random.random() < 0.98 else random.randrange(WRITERS))
            except FsError as e:
                if e.errno not in EXPECTED and not run.faulty:
                    run.found.violations.append(f"S6: {step.__name__} failed: {e}")
            took = trio.current_time() - began
            if took > OPERATION_TIMEOUT and not run.faulty:
                run.found.violations.append(f"S6: {step.__name__} took {took:.1f} s")
            run.found.local += not took and len(self.fs.session._state.lease_table.writers) > 1
            await trio.sleep(random.choice((0, 0.005, 0.05)))

    def _directory(self, area: int) -> int:
        return self._random.choice(self.run.areas[area])

    def _new_name(self) -> bytes:
        self._count += 1
        return b"%d-%d" % (self.number, self._count)

    def _done(self, sid: SessionId) -> _Done:
        """Record an operation that began in session `sid`; 0 stands for a session that is lost."""
        done = _Done(sid if sid == self.fs.session.sid else 0, trio.current_time())
        self._unsynced.append(done)
        return done

    # ------------------------------------------------------------------ changes

    async def _create(self, area: int) -> None:
        directory = self._directory(area)
        name = self._new_name()
        sid = self.fs.session.sid
        await self.fs.mknod(directory, name, 0o644)
        if (done := self._done(sid)).session:
            self.run.names.append((directory, name, done))

    async def _sync(self, _area: int) -> None:
        session = self.fs.session
        covered = self._unsynced
        self._unsynced = []
        sid = session.sid
        was_open = not session.over
        await session.sync()
        for done in covered:
            if was_open and done.session == sid == session.sid and not session.over:
                done.synced_at = trio.current_time()

    async def _write(self, _area: int) -> None:
        file = self.run.files[self.number]
        sid = self.fs.session.sid
        handle = await self.fs.open(file.ino, writable=True)
        try:
            await self._store(file, handle, sid)
        finally:
            await self.fs.release(handle)

    async def _store(self, file: _File, handle: int, sid: SessionId) -> None:
        version = file.attempts = file.attempts + 1
        await self.fs.write(handle, 0, version.to_bytes(8) + bytes(version))
        await self.fs.flush(handle)
        file.versions[version] = self._done(sid)

    async def _update_under_lock(self, area: int) -> None:
        fs = self.fs
        file = self.run.locked[area % WRITERS]
        sid = self.fs.session.sid
        handle = await fs.open(file.ino, writable=True)
        try:
            spec = LockSpec(handle, flock=True)
            await fs.lock(handle, spec, wait=self._random.random() < 0.7)
            if file.owner:
                self.run.overlaps.append((file.owner, sid))
            file.owner, began = sid, trio.current_time()
            try:
                version = int.from_bytes(bytes(await fs.read(handle, 0, 8)))
                self._saw(
                    "S5: a lock's owner read an old version", file.missed(version, began), sid
                )
                other = self.run.files[file.unlocked[0]]
                until = file.unlocked[1]
                version = await fs.session.read(partial(_version_in_view, other.ino))
                self._saw(
                    "S5: a lock's owner lacks another file", other.missed(version, until), sid
                )
                await trio.sleep(self._random.choice((0, 0.02, 0.3)))
                if self._random.random() < 0.5:
                    await self._write(area)
                await self._store(file, handle, sid)
            finally:
                file.owner, file.unlocked = 0, (self.number, trio.current_time())
        finally:
            await fs.release(handle)

    async def _add_scratch(self, area: int) -> None:
        directory = self._directory(area)
        name = self._new_name()
        _, handle = await self.fs.create(directory, name, 0o644)
        self._scratch.append((directory, name))
        try:
            await self.fs.write(handle, 0, bytes(self._random.randrange(1, 500)))
        finally:
            await self.fs.release(handle)

    async def _stir_scratch(self, area: int) -> None:
        """Remove, move or link one of the last files, which may lie in another lease."""
        if not self._scratch:
            return await self._add_scratch(area)
        old = self._scratch.pop(-self._random.randint(1, min(2, len(self._scratch))))
        new = (self._directory(area), self._new_name())
        choice = self._random.random()
        if choice < 0.4:
            await self.fs.unlink(*old)
            return None
        if choice < 0.7:
            await self.fs.rename(*old, *new)
        else:
            await self.fs.link((await self.fs.lookup(*old)).ino, *new)
            self._scratch.append(old)
        return self._scratch.append(new)

    async def _remove_tree(self, area: int) -> None:
        """Leave an orphan whose directory is gone."""
        directory = self._directory(area)
        name = self._new_name()
        made = await self.fs.mkdir(directory, name, 0o755)
        _, handle = await self.fs.create(made.ino, b"orphan", 0o644)
        try:
            await self.fs.unlink(made.ino, b"orphan")
            await self.fs.rmdir(directory, name)
            await self.fs.write(handle, 0, b"orphan")
        finally:
            await self.fs.release(handle)

    async def _move_directory(self, area: int) -> None:
        if self._random.random() < 0.1:
            ino, target = self._random.choice([*self.run.places]), self._directory(area)
            parent, name = self.run.places[ino]
            await self.fs.rename(parent, name, target, name)
            self.run.places[ino] = target, name

    # ------------------------------------------------------------------ reads

    def _saw(self, text: str, missed: list[_Done], sid: SessionId) -> None:
        """Record a stale read, for `judge` to decide whether the missed operations count.

        `sid` matters only for S5, which does not apply once the lock's session is lost. Other
        callers pass 0.
        """
        if missed and (sid == self.fs.session.sid or not text.startswith("S5")):
            self.run.seen.append(_Seen(text, missed))

    async def _look_up(self, area: int) -> None:
        directories = self.run.areas[area]
        known = [each for each in self.run.names[-40:] if each[0] in directories]
        if not known:
            await self.fs.find(self._directory(area), b"absent")
        elif await self.fs.find(*known[-1][:2]) is None:
            self._saw(f"S1: {known[-1][1]!r} was not found", [known[-1][2]], NO_SESSION)

    async def _read(self, area: int) -> None:
        file = self.run.files[area % WRITERS]
        began = trio.current_time()
        handle = await self.fs.open(file.ino)
        try:
            version = int.from_bytes(bytes(await self.fs.read(handle, 0, 8)))
        finally:
            await self.fs.release(handle)
        self._saw("S2: an open saw an old version", file.missed(version, began), NO_SESSION)

    async def _stat(self, area: int) -> None:
        file = self.run.files[area % WRITERS]
        began = trio.current_time()
        version = (await self.fs.getattr(file.ino)).size - 8
        self._saw(
            "S2: a stat saw an old version", file.missed(version, began - FRESH_SECONDS), NO_SESSION
        )

    async def _stat_by_name(self, area: int) -> None:
        file = self.run.files[area % WRITERS]
        began = trio.current_time()
        directory = self.run.areas[area % WRITERS][1]
        if self._random.random() < 0.5:
            attr = await self.fs.lookup(directory, b"file")
        else:
            listed = await self.fs.list(directory, limit=1 << 20)
            attr = next(each for name, _, each in listed if name == b"file")
        self._saw("S2: a name showed an old version", file.missed(attr.size - 8, began), NO_SESSION)

    _READS: tuple[_Step, ...] = (_look_up, _read, _read, _stat, _stat_by_name)
    _STIRS: tuple[_Step, ...] = (_add_scratch, _stir_scratch, _stir_scratch, _move_directory)
    _MIXED: tuple[_Step, ...] = (
        *(_create, _create, _create, _sync, _sync, _write, _update_under_lock, _remove_tree),
        *_STIRS,
        _look_up,
    )


_Step = Callable[[_Client, int], Awaitable[None]]


def _version_in_view(ino: int, txn: Txn) -> int:
    """The version that the kernel could have cached; reading it through `txn` would refresh it."""
    return items.Inode.decode(txn.view.get(items.inode_key(ino)) or b"").size - 8


def act_as_older_release(session: Session) -> None:
    """Make an open session disregard subtree leases, as a client of release 0.2 does."""
    state = session._state
    session._watcher._unknown_until["vol.tail"] = math.inf
    session._holder.subtrees._unsupported_until = math.inf
    session._follower._note_leases = lambda entry: None  # type: ignore[method-assign]
    state.lease_table.restore(0, {}, 0, NO_SESSION)
    state.leases_known = False
    state.freshness.invalidate()


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    return trace(seed, mutant=mutant).violations


def trace(seed: int, *, mutant: str | None = None) -> SubtreesTrace:
    found = SubtreesTrace()
    with broken(mutant), recorded_journals() as journals:
        run_scenario(_main, seed, found, journals, seed=seed)
    return found


async def _main(seed: int, found: SubtreesTrace, journals: dict[bytes, Any]) -> None:
    random = Random(seed)
    delay = random.choice(((0.0005, 0.002), (0.001, 0.02)))
    async with make_whole_cluster(random, delay=delay) as world:
        await world.create_volume("v")
        run = _Run(world, found)
        async with world.filesystem(world.connect("builder"), "v") as fs:
            await run.build(fs)
            volume = fs.session.volume
            salt = fs.session.params["salt"]
        # The number of the client that acts as release 0.2, or -1 for none.
        older = random.randrange(WRITERS + 1) if random.random() < 0.15 else -1
        run.clients = [_Client(run, n, older=n == older) for n in range(WRITERS + 1)]
        run.until = trio.current_time() + SECONDS
        async with trio.open_nursery() as nursery:
            for client in run.clients:
                nursery.start_soon(client.live)
            nursery.start_soon(_mark, run)
            if run.faulty:
                await _faults(run)
            for client in run.clients:
                await client.finished.wait()
            await trio.sleep(SETTLE if run.faulty else 1)
            for client in run.clients:
                await client.fs.session.refresh()
                await client.fs.session.commit_pending()
            found.violations += run.judge(journals[volume], salt)
            nursery.cancel_scope.cancel()
    del found.violations[10:]


async def _mark(run: _Run) -> None:
    """Request restore points at random times, and record their journal positions for S4."""
    cluster = run.world.connect("operator")
    info = await open_volume_by_name(cluster, "v")
    router = Session(cluster, info.volume_id)._state.router
    while trio.current_time() < run.until:
        await trio.sleep(cluster.random.uniform(0.5, 5))
        began = trio.current_time()
        with suppress(DfsError):  # no leader
            request = volume_rpc.MarkRequest(info.volume_id, round=entries.BARRIER)
            run.marks.append(
                (began, (await router.ask(volume_rpc.MARK, request, timeout=3)).marked)
            )


async def _faults(run: _Run) -> None:
    world = run.world
    random = run.world.random
    while trio.current_time() < run.until - 3:
        await trio.sleep(random.uniform(1, 3))
        kind = random.random()
        holders = [c for c in run.clients if hasattr(c, "fs") and c.fs.session._holder.subtrees.own]
        client = random.choice(holders or run.clients)
        if kind < 0.3:
            machine = random.choice(world.machines)
            machine.crash()
            await trio.sleep(random.uniform(0.1, 3))
            await machine.start()
        elif kind < 0.4:  # The client may go on asking a leader that has been deposed.
            await _strand(run, client)
        elif kind < 0.65 and not client.finished.is_set():
            client.process.cancel()
        else:
            world.network.isolate(client.name)
            await trio.sleep(random.choice((0.3, 2, 2, 4, 18)))
            world.network.heal()


async def _strand(run: _Run, client: _Client) -> None:
    """Cut the client's leader off from the other metadata nodes and clients for a while."""
    world = run.world
    leader = f"m{client.fs.session._state.router.leader}" if hasattr(client, "fs") else ""
    for other in (*(m.names()[0] for m in world.machines), *(c.name for c in run.clients)):
        if other not in (leader, client.name):
            world.network.block(leader, other)
            world.network.block(other, leader)
    await trio.sleep(world.random.uniform(2, 5))
    world.network.heal()
