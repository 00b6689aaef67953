"""Programs on three clients lock the records that they change, while a whole cluster has faults.

Two programs on each client use `flock` on one file and range locks on another: shared and
exclusive, blocking and non-blocking.  The exclusive owner of a record reads it, writes a unique
value and unlocks it.  Meanwhile, machines lose power, clients die, and clients are partitioned for
less and for more than a lease.  At times only one client runs, so that it holds the write lease and
grants locks locally.

A record must contain the value of its last owner.  If that owner got an error or died, it may also
contain the previous value, and the next read decides between them.  The last writes of a lease
holder can be lost with its session.  Any other value shows two simultaneous owners, a late write of
a former owner, or a lock that was granted on a stale view.

In some runs, one client is a *loner*, whose file no other client uses.  It loses its session while
leaders change, but has no rival, and so must never lose its handles.
"""

import contextlib
import errno
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any

import trio

from dfs.base.ids import ROOT_INO, SessionId
from dfs.client.data.filelocks import FileLocks, LockSpec
from dfs.client.data.handles import FileHandle
from dfs.client.filesystem import FileSystem
from dfs.client.reintegration.crash import AfterConflict
from dfs.client.reintegration.reintegrator import Reintegration
from dfs.client.session.locking.lock_client import LockClient
from dfs.errors import DfsError, FsError
from dfs.metadata.leader.locking.history_keeper import LockHistoryKeeper
from dfs.metadata.leader.locking.lock_service import LockService
from dfs.metadata.leader.locking.lock_table import LeaderLockTable
from dfs.metadata.leader.term import LeaderTerm
from dfs.testing.clusters.whole_cluster import WholeCluster, make_whole_cluster
from dfs.testing.simulator.seeded import run_scenario

NAME = "locks"
SECONDS = 50.0  # virtual, with faults
CLIENTS, PROGRAMS = 3, 2
VOLUME = "v"
SIZE = 12  # bytes of a record
RECORDS = ((b"whole", True, 0), (b"parts", False, 0), (b"parts", False, SIZE))
# Three kinds of runs: clients stay and are partitioned while they hold locks; clients come and go
# while machines die; clients are often alone and so hold the write lease.
LIVES: Sequence[tuple[Sequence[int], Sequence[int], float]] = (
    ((60, 60, 5), (60,), 5.0),
    ((5, 20, 60), (5, 20, 60), 10.0),
    ((60,), (2, 8), 25.0),
)
LONER_SEED, LONER_PERIOD = 9, 15  # a fifth of the runs of the first kind

MUTANTS = {
    "forgetful": "a new leader does not ask sessions for their locks",
    "unfenced": "the locks of a silent session go to others, and it lives on",
    "kept_book": "the leader does not ask for the locks that a lone session granted locally",
    "unlock_first": "a lock is released before the writes are committed",
    "blind": "a lock is granted without the commits of other sessions",
    "data_kept": "data written under a lock is committed after the session was lost",
    "no_proof": "the proof that no client has had a lock ends with its leader",
}


@dataclass
class LockedRecord:
    """The values that a record may contain, and the programs that believe they own it."""

    values: set[bytes] = field(default_factory=lambda: {b"0" * SIZE})
    owners: list[tuple[str, FileSystem, FileHandle, bool]] = field(default_factory=list)
    # The values from before a lease holder's writes, by client and session generation.
    before: dict[tuple[FileSystem, int], set[bytes]] = field(default_factory=dict)

    def is_owned(self, *, shared: bool) -> bool:
        """Whether a program can still use a lock that conflicts with one of this kind.

        A client that has replaced its lost session is fresh again, but has then either taken the
        lock again or revoked the handle.
        """
        return any(
            fs.session.rights().fresh and not handle.revoked and not (shared and theirs)
            for _, fs, handle, theirs in self.owners
        )

    def possible(self, fs: FileSystem, dead: set[FileSystem]) -> set[bytes]:
        """Return the values that `fs` may read; a lost session loses its last writes.

        A partitioned holder learns of the loss late, so the journal that `fs` has seen counts too.
        """
        closed = fs.session._state.open_sessions.lacks_writer
        lost = [
            values
            for (holder, generation), values in self.before.items()
            if holder in dead
            or holder.session.generation != generation
            or holder.session.over
            or closed(holder.session.sid)
        ]
        return self.values.union(*lost)


@dataclass
class LockTrace:
    """The operations of one run and its violations."""

    records: dict[tuple[bytes, bool, int], LockedRecord] = field(
        default_factory=lambda: {place: LockedRecord() for place in RECORDS}
    )
    violations: list[str] = field(default_factory=list)
    counts: dict[str, int] = field(
        default_factory=lambda: dict.fromkeys(
            ("exclusive", "shared", "refused", "local", "errors", "lost", "interrupted"), 0
        )
    )
    token: int = 0
    dead: set[FileSystem] = field(default_factory=set)

    def check_loner(self, fs: FileSystem) -> None:
        """Report a loner that has lost its handles."""
        if fs.crashes.message:
            self.violations.append(f"a client was fenced without a rival: {fs.crashes.message}")

    def new(self) -> bytes:
        """Return a value that has never been written."""
        self.token += 1
        return b"%0*d" % (SIZE, self.token)


class LockingProgram:
    """One program of a client, which locks, reads, writes and unlocks."""

    def __init__(
        self,
        fs: FileSystem,
        name: str,
        owner: int,
        random: Random,
        history: LockTrace,
        places: Sequence[tuple[bytes, bool, int]] = RECORDS,
    ) -> None:
        self.fs = fs
        self.name = name
        self.owner = owner
        self.random = random
        self.history = history
        self.places = places

    async def run(self) -> None:
        """Lock random records until cancelled."""
        while True:
            await trio.sleep(self.random.choice((0, 0.01, 0.1, 1.0)) * self.random.random())
            try:
                await self.turn(self.random.choice(self.places))
            except FsError as e:
                busy = e.errno in (errno.EAGAIN, errno.EDEADLK)
                self.history.counts["refused" if busy else "errors"] += 1

    async def turn(self, place: tuple[bytes, bool, int]) -> None:
        """Lock a record once, use it, and release it."""
        name, flock, at = place
        fs = self.fs
        random = self.random
        record = self.history.records[place]
        attr = await fs.lookup(ROOT_INO, name)
        handle = await fs.open(attr.ino, writable=True)
        shared = random.random() < 0.3
        spec = LockSpec(self.owner, flock, at, at + SIZE - 1)
        try:
            with trio.move_on_after(random.choice((0.05, 60))) as timeout_scope:
                await fs.lock(handle, spec, shared=shared, wait=random.random() < 0.7)
            if timeout_scope.cancelled_caught:
                self.history.counts["interrupted"] += 1
                return
            self.history.counts["local"] += fs.session.locks.answers_locally(
                fs.handles.file(handle).file.ino
            )
            await self.use(record, handle, spec, shared=shared)
        finally:
            await fs.release(handle)

    async def use(self, record: LockedRecord, handle: int, spec: LockSpec, *, shared: bool) -> None:
        """Check a locked record, change it if the lock is exclusive, and unlock it."""
        fs = self.fs
        random = self.random
        history = self.history
        if fs.session.rights().fresh and record.is_owned(shared=shared):
            history.violations.append(f"{self.name} got a lock that another client holds")
        mine = (self.name, fs, fs.handles.file(handle), shared)
        record.owners.append(mine)
        try:
            await trio.sleep(random.choice((0, 0, 0.02, 0.5, 3)) * random.random())
            found = bytes(await fs.read(handle, spec.start, SIZE))
            possible = record.possible(fs, history.dead)
            if found not in possible:
                history.violations.append(
                    f"{self.name} read {found!r} where only {sorted(possible)} can be"
                )
            record.values = {found}
            if any(holder is not fs for holder, _ in record.before):
                record.before = {}  # those writes are in the journal, or never will be
            if not shared:
                new = history.new()
                record.values.add(new)
                await fs.write(handle, spec.start, new)
                await trio.sleep(random.choice((0, 0, 0.5, 3)) * random.random())
        finally:
            record.owners.remove(mine)
        if not shared and fs.session.statistics()["delegation"]:
            record.before.setdefault((fs, fs.session.generation), set()).add(found)
        await fs.unlock(handle, spec)
        if not shared and record.values == {found, new}:
            record.values = {new}
        history.counts["shared" if shared else "exclusive"] += 1


async def _client(world: WholeCluster, number: int, history: LockTrace, seed: int) -> None:
    """Open the volume, work, die or leave, and come back."""
    random = Random(world.random.random())
    # Seconds until the client dies, until it leaves, and at most until it returns.
    lives, stays, pause = LIVES[seed % len(LIVES)]
    name = f"client{number}"
    places: Sequence[tuple[bytes, bool, int]] = RECORDS
    if _has_loner(seed):
        places = RECORDS[1:] if number else RECORDS[:1]
        lives = stays
    while True:
        opened: list[FileSystem] = []
        with trio.move_on_after(random.choice(lives)) as life:
            try:
                async with world.filesystem(
                    world.connect(name), VOLUME, after_conflict=AfterConflict.REOPEN
                ) as fs:
                    opened.append(fs)
                    fs.session.on_fenced(lambda _held, _inos: _count(history, "lost"))
                    if _has_loner(seed) and number == 0:
                        await _become_loner(fs, history)
                    with trio.move_on_after(random.choice(stays)):  # then it closes cleanly
                        async with trio.open_nursery() as nursery:
                            for i in range(PROGRAMS):
                                choices = Random(random.random())
                                program = LockingProgram(
                                    fs, f"{name}.{i}", 1 + i, choices, history, places
                                )
                                nursery.start_soon(program.run)
            except DfsError:
                _count(history, "errors")
                history.dead.update(opened)
        if life.cancelled_caught:
            history.dead.update(opened)
        world.network.endpoint(name).close()
        await trio.sleep(pause * random.random())


def _has_loner(seed: int) -> bool:
    """Whether the first client has a file to itself, and so never has a rival."""
    return seed % LONER_PERIOD == LONER_SEED


async def _become_loner(fs: FileSystem, history: LockTrace) -> None:
    """Hold a lock for good, as a server does. It is a range, so the programs' `flock` is free."""
    fs.crashes.listeners.append(partial(history.check_loner, fs))
    attr = await fs.lookup(ROOT_INO, b"whole")
    await fs.lock(await fs.open(attr.ino, writable=True), LockSpec(1 + PROGRAMS))


def _count(history: LockTrace, what: str) -> None:
    history.counts[what] += 1


async def _weather(world: WholeCluster, history: LockTrace, seed: int) -> None:
    """Inject faults, with a mix that depends on the seed; see `LIVES`."""
    random = world.random
    network = world.network
    kind = seed % len(LIVES)
    while True:
        await trio.sleep(random.uniform(0.5, 20 if kind == 2 else 4))
        fault = random.random()
        owners = [name for record in history.records.values() for name, *_ in record.owners]
        if _has_loner(seed):
            await _cut_off_loner(world)
        elif kind == 0 and owners and fault < 0.8:
            network.isolate(random.choice(owners).split(".")[0])
            await trio.sleep(random.choice((1, 17, 19)))
            network.heal()
        elif fault < 0.4:
            machine = random.choice(world.machines)
            machine.crash()
            await trio.sleep(random.uniform(0.1, 3))
            await machine.start()
        else:  # clients can still reach a leader that does not know that it was deposed
            cut = random.choice(world.machines)
            others = [name for m in world.machines if m is not cut for name in m.names()]
            network.partition([cut.names(), others])
            await trio.sleep(random.uniform(1, 8))
            network.heal()


async def _cut_off_loner(world: WholeCluster) -> None:
    """A new leader closes the session, which cannot report its locks, and is then replaced too."""
    world.network.isolate("client0")
    for seconds in (19, 2):
        for machine in world.machines:
            machine.crash()
        await trio.sleep(0.1)
        for machine in world.machines:
            await machine.start()
        await trio.sleep(seconds)
    world.network.heal()
    await trio.sleep(5)


async def _main(seed: int, history: LockTrace) -> None:
    random = Random(seed)
    async with make_whole_cluster(random) as world:
        await world.create_volume(VOLUME)
        async with world.filesystem(world.connect("operator"), VOLUME) as fs:
            for name in (b"whole", b"parts"):
                _, handle = await fs.create(ROOT_INO, name, 0o644)
                await fs.write(handle, 0, b"0" * 2 * SIZE)
                await fs.release(handle)
        world.network.drop = random.choice((0.0, 0.002, 0.01))
        world.network.duplicate = random.choice((0.0, 0.05))
        world.network.reorder = random.choice((0.0, 0.05))
        with trio.move_on_after(SECONDS):
            async with trio.open_nursery() as nursery:
                for number in range(CLIENTS):
                    nursery.start_soon(_client, world, number, history, seed)
                nursery.start_soon(_weather, world, history, seed)


def trace(seed: int, *, mutant: str | None = None) -> LockTrace:
    """Run one seed and return its trace."""
    history = LockTrace()
    with _broken(mutant):
        run_scenario(_main, seed, history, seed=seed)
    return history


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    return trace(seed, mutant=mutant).violations


# ----------------------------------------------------------------------------------------- mutants


def _forget(self: LeaderLockTable, _sessions: Any, *rest: Any) -> None:
    _INIT(self, (), *rest)


_INIT = LeaderLockTable.__init__


async def _leave_alive(_: LockService, term: LeaderTerm, sessions: Any) -> None:
    for session in sessions:
        term.locks.table.end(session.sid)
        term.locks._unreported.discard(session.sid)
    await trio.lowlevel.checkpoint()


def _lend(self: LeaderLockTable, sid: SessionId) -> bool:
    lent = _LEND(self, sid)
    self._unreported.discard(sid)
    return lent


_LEND = LeaderLockTable.lend


async def _commit(*_: Any) -> None:
    await trio.lowlevel.checkpoint()


async def _see(*_: Any) -> bool:
    await trio.lowlevel.checkpoint()
    return True


_APPLY_ALL = Reintegration._apply_all


async def _apply_unchecked(self: Reintegration, session: Any) -> None:
    vars(self).update(_retake_locks=_see, _require_buffers_current=_commit)
    await _APPLY_ALL(self, session)


_PATCHES: dict[str, tuple[Any, str, Callable[..., Any]]] = {
    "forgetful": (LeaderLockTable, "__init__", _forget),
    "unfenced": (LockService, "_close_dead", _leave_alive),
    "kept_book": (LeaderLockTable, "lend", _lend),
    "unlock_first": (FileLocks, "_commit", _commit),
    "blind": (LockClient, "_catch_up", _see),
    "data_kept": (Reintegration, "_apply_all", _apply_unchecked),
    "no_proof": (LockHistoryKeeper, "begin_absence", lambda *_: None),
}


@contextlib.contextmanager
def _broken(mutant: str | None) -> Iterator[None]:
    if mutant is None:
        yield
        return
    owner, name, broken = _PATCHES[mutant]
    kept = vars(owner)[name]
    setattr(owner, name, broken)
    try:
        yield
    finally:
        setattr(owner, name, kept)
