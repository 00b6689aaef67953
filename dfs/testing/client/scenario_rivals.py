"""A client is cut off and loses its session, and only a rival may keep it from continuing.

The *holder* has a lock or the whole volume, and unsynced writes. A reader takes its lease away. In
random order, leaders or all nodes then restart, checkpoints trim the journal, and a neighbour uses
and borrows locks of its own. In half of the runs, a rival takes what the holder had, and leaves
again. Small limits make each absence a long one, whose grants overflow the leader's record.

    F1  The holder is fenced only if the rival has taken its lock, its file or its exclusivity.
    F2  The holder is fenced if the rival has done so, and none of its unsynced writes is in place.
    F3  A holder that continues has lost no write, and still keeps other clients out.
"""

import errno
from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager, nullcontext
from enum import Enum
from itertools import count
from math import inf
from random import Random
from unittest import mock

import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data.filelocks import LockSpec
from dfs.client.filesystem import FileSystem
from dfs.client.reintegration import reintegrator
from dfs.client.reintegration.crash import AfterConflict
from dfs.client.session.locking import lock_client, repeated_locks
from dfs.client.session.naming import make_session_name
from dfs.client.session.open_sessions import OpenSessions
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.client.session.state import SessionState
from dfs.cluster.map import METADATA
from dfs.errors import FsError, InUse
from dfs.metadata.leader.clients import eviction
from dfs.metadata.leader.locking import grant_record, lock_history
from dfs.metadata.leader.locking.absences import ClientAbsences
from dfs.metadata.leader.locking.history_keeper import LockHistoryKeeper
from dfs.testing.clusters.whole_cluster import WholeCluster, make_whole_cluster
from dfs.testing.simulator.seeded import run_scenario
from dfs.volume.entries import BARRIER
from dfs.volume.grants import evictions

NAME = "rivals"
MUTANTS = {
    "memory_only": "the history of locks ends with its leader, as in release 0.5",
    "reader_ends": "an exclusive client ends with its session, as in release 0.5",
    "unrecorded": "the journal records an absence, but not the grants during it",
    "unseen_locks": "the record of an absence outlasts an exclusive session",
    "readmitted": "an exclusive client gets the volume back after another writer",
    "whole_loan": "a neighbour borrows all locks during an absence, as in release 0.5",
    "beyond_loan": "a borrower grants locks that the leader has not recorded",
    "no_spans": "a full record forgets its oldest grants",
    "old_checkpoint": "an exclusive client trusts the checkpoints of release 0.4",
}
FLOCK = LockSpec(1, flock=True)
UNSYNCED = b"unsynced"
EXACT_GRANTS = 4
LOAN_ATTEMPTS = 30


class _Rivalry(Enum):
    """What the rival does."""

    NONE = "nothing"
    LOCK = "has had the lock"
    FILE = "has changed the file"
    WRITER = "has opened the volume for writing"
    EXCLUSIVE = "has opened the volume exclusively"
    HIDDEN = "has written under a leader of release 0.4"


# The mode of the holder and its rival. Consecutive seeds take the cases in turn.
CASES = (
    ("rw", _Rivalry.NONE),
    ("rwx", _Rivalry.NONE),
    ("rw", _Rivalry.LOCK),
    ("rwx", _Rivalry.WRITER),
    ("rw", _Rivalry.EXCLUSIVE),
    ("rw", _Rivalry.NONE),
    ("rwx", _Rivalry.NONE),
    ("rw", _Rivalry.FILE),
    ("rw", _Rivalry.NONE),
    ("rwx", _Rivalry.EXCLUSIVE),
    ("rwx", _Rivalry.HIDDEN),
)


class _HolderAbsence:
    """One absence of the holder, and what other clients do meanwhile."""

    def __init__(self, world: WholeCluster, holder: FileSystem, rivalry: _Rivalry) -> None:
        self._world = world
        self._holder = holder
        self._rivalry = rivalry
        self._others = world.connect("others")
        self._visits = count()
        self._directory = self._file = self._other_file = self._handle = 0

    async def play(self) -> list[str]:
        random = self._world.random
        session = self._holder.session
        await self._work_until_cut_off()
        await self._read()
        harmless = (
            self._restart_leader,
            self._restart_all,
            self._checkpoint,
            self._use_other_locks,
            self._read,
        )
        steps = [self._compete, self._use_other_locks, *random.choices(harmless, k=3)]
        random.shuffle(steps)
        for step in (*steps, self._restart_leader):
            await step()
        if random.random() < 0.5:
            await self._return_briefly()
        self._world.network.heal()
        with trio.move_on_after(120):
            while not (session.has_ended or (session.generation > 1 and session.in_touch)):  # noqa: ASYNC110 - no event covers both
                await trio.sleep(0.5)
        return await self._judge()

    async def _work_until_cut_off(self) -> None:
        fs = self._holder
        self._other_file = (await fs.mknod(ROOT_INO, b"other", 0o644)).ino
        self._directory = (await fs.mkdir(ROOT_INO, b"own", 0o755)).ino
        attr, self._handle = await fs.create(self._directory, b"file", 0o644)
        self._file = attr.ino
        await fs.lock(self._handle, FLOCK)
        while not fs.session.rights().writable:
            await fs.setattr(self._file, mtime=1)
            await trio.sleep(0.1)
        await fs.session.commit_pending()
        self._world.network.isolate("holder")
        await fs.mkdir(self._directory, UNSYNCED, 0o755)
        await fs.write(self._handle, 0, UNSYNCED)

    @asynccontextmanager
    async def _visit(self, mode: str) -> AsyncIterator[FileSystem]:
        name = make_session_name(f"visitor {next(self._visits)}", 10**18, pid=1)
        async with self._world.filesystem(self._others, "v", mode=mode, name=name) as fs:
            yield fs

    async def _read(self) -> None:
        async with self._visit("ro") as fs:
            await fs.list(self._directory)

    async def _use_other_locks(self) -> None:
        async with self._visit("ro" if self._holder.session.exclusive else "rw") as fs:
            await self._work_with_locks(fs)

    async def _work_with_locks(self, fs: FileSystem) -> None:
        """Lock a file. A writer first fills the record, and repeats the lock until it is lent."""
        await _lock_once(fs, self._other_file)
        if fs.read_only:
            return
        for _ in range(EXACT_GRANTS + 1):
            created = await fs.mknod(ROOT_INO, b"%d" % next(self._visits), 0o644)
            await _lock_once(fs, created.ino)
        for _ in range(LOAN_ATTEMPTS):
            await fs.setattr(self._other_file, mtime=1)
            await _lock_once(fs, self._other_file)
            await trio.sleep(0.1)
            if fs.session.locks.answers_locally(self._other_file):
                return

    async def _checkpoint(self) -> None:
        await force_checkpoint(self._others, self._holder.session.volume, BARRIER)

    async def _restart_leader(self) -> None:
        await restart_leader(self._world, self._holder.session.volume)

    async def _restart_all(self) -> None:
        for machine in self._world.machines:
            machine.crash()
        await trio.sleep(1)
        for machine in self._world.machines:
            await machine.start()

    async def _write_under_old_leader(self) -> None:
        """Write while the leader only repeats its parameters, until the journal is trimmed."""

        def unchanged(params: object, *_arguments: object, **_options: object) -> object:
            return params

        with mock.patch.multiple(evictions, with_writer=unchanged, with_writers_checked=unchanged):
            async with self._visit("rw") as fs:
                await fs.setattr(self._other_file, size=1)
            for _ in range(3):
                await self._checkpoint()
            await self._restart_all()

    async def _compete(self) -> None:
        if self._rivalry is _Rivalry.NONE:
            return
        if self._rivalry is _Rivalry.HIDDEN:
            await self._write_under_old_leader()
            return
        async with self._visit("rwx" if self._rivalry is _Rivalry.EXCLUSIVE else "rw") as fs:
            if self._rivalry is _Rivalry.LOCK:
                await self._work_with_locks(fs)
                await _lock_once(fs, self._file)
                await self._work_with_locks(fs)
            elif self._rivalry is _Rivalry.FILE:
                await fs.setattr(self._file, size=1)
        await self._restart_leader()  # Only the journal can tell the next leader about the rival.

    async def _return_briefly(self) -> None:
        """Cut the holder off again during its reintegration, and change the leader once more."""
        session = self._holder.session
        self._world.network.heal()
        while session.generation == 1 and not session.over:  # noqa: ASYNC110 - no event covers both
            await trio.sleep(0.005)
        await trio.sleep(self._world.random.uniform(0, 0.06))
        self._world.network.isolate("holder")
        await self._restart_leader()
        await self._use_other_locks()

    async def _judge(self) -> list[str]:
        try:
            await self._holder.fsync(self._handle)
            failure = ""
        except FsError as e:
            failure = str(e)
        async with self._visit("ro") as fs:
            has_name = await fs.find(self._directory, UNSYNCED) is not None
            has_data = bytes(await fs.read(await fs.open(self._file), 0, 100)) == UNSYNCED
        if self._rivalry is not _Rivalry.NONE:
            if has_name or has_data or not self._holder.session.has_ended:
                return [f"F2: the holder has continued, although a rival {self._rivalry.value}"]
        elif failure:
            return [f"F1: without a rival, the holder fails: {failure}"]
        elif not (has_name and has_data):
            return ["F3: the holder has lost a write"]
        elif not await self._keeps_others_out():
            return ["F3: another client got what the holder has"]
        return []

    async def _keeps_others_out(self) -> bool:
        try:
            async with self._visit("rw") as fs:
                return not await _lock_once(fs, self._file)
        except InUse:
            return True


async def restart_leader(world: WholeCluster, volume: bytes) -> None:
    """Cut the power of the volume's leader for a moment."""
    for machine in world.machines:
        if machine.services[METADATA].homes.leads(volume):
            machine.crash()
            await trio.sleep(world.random.uniform(0.1, 2))
            await machine.start()


async def _lock_once(fs: FileSystem, ino: int) -> bool:
    """Take a lock and release it again. Return whether it was free."""
    handle = await fs.open(ino)
    try:
        await fs.lock(handle, FLOCK, wait=False)
    except FsError as e:
        if e.errno != errno.EAGAIN:
            raise
        return False
    finally:
        await fs.release(handle)
    return True


@contextmanager
def _readmitting() -> Iterator[None]:
    """Remove the leader's check and the client's, because either keeps the client out."""
    with (
        mock.patch.object(eviction, "refusal_of_return", return_value=None),
        mock.patch.object(reintegrator, "rules_out_writers", return_value=True),
    ):
        yield


def _broken(mutant: str | None) -> AbstractContextManager[object]:
    if mutant == "readmitted":
        return _readmitting()
    patches: dict[str, tuple[object, str, object]] = {
        "memory_only": (LockHistoryKeeper, "begin_absence", lambda *_: None),
        "reader_ends": (SessionState, "_may_resume_exclusive", False),
        "unrecorded": (ClientAbsences, "unrecorded", lambda *_: ()),
        "unseen_locks": (ClientAbsences, "apply_exclusive_open", lambda *_: None),
        "whole_loan": (OpenSessions, "has_absent_client", False),
        "beyond_loan": (lock_client, "is_within", lambda *_: True),
        "no_spans": (grant_record, "_join", lambda *_, **__: []),
        "old_checkpoint": (reintegrator, "rules_out_writers", lambda *_: True),
    }
    return mock.patch.object(*patches[mutant]) if mutant else nullcontext()


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    with (
        _broken(mutant),
        mock.patch.object(grant_record, "MAX_EXACT", EXACT_GRANTS),
        mock.patch.object(repeated_locks, "MAX_REPEATS", EXACT_GRANTS // 2),
        mock.patch.object(lock_history.LockHistory, "is_awaiting", False),
    ):
        return run_scenario(_main, seed, seed=seed)


async def _main(seed: int) -> list[str]:
    mode, rivalry = CASES[seed % len(CASES)]
    async with make_whole_cluster(Random(seed), delay=(0.0005, 0.002)) as world:
        await world.create_volume("v")
        with trio.CancelScope() as crash, trio.fail_after(600):
            async with world.filesystem(
                world.connect("holder"),
                "v",
                mode=mode,
                name=make_session_name("holder", 10**18, pid=1),
                deadline=world.random.choice((30.0, inf)),
                after_conflict=AfterConflict.FENCE,
            ) as holder:
                violations = await _HolderAbsence(world, holder, rivalry).play()
                crash.cancel()
                await trio.lowlevel.checkpoint()
    return violations
