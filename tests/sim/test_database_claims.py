"""Mounts that miss a library's locks, or ignore their rule, still share no database."""

import errno
import fcntl
from collections import Counter
from random import Random
from types import SimpleNamespace
from unittest import mock

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data.filelocks import LockSpec
from dfs.errors import FsError
from dfs.fuse.handles import OpenInodes
from dfs.fuse.locking import reader_guard, writer_guard
from dfs.fuse.locking.claims import DatabaseClaim, DatabaseClaims
from dfs.fuse.locking.memory_files import SQLITE_LOCK_BYTES
from dfs.fuse.locking.mount_locks import KernelLock, MountLocks
from dfs.fuse.locking.reader_guard import LIBRARY_FLAGS, DatabaseReaderGuard
from dfs.fuse.locking.shared_memory import SharedMemoryGuard
from dfs.fuse.locking.writer_guard import DatabaseWriterGuard
from dfs.volume.grants.locks import LockTable
from tests.sim.client_scene import name_on, play
from tests.sim.memory_databases import NO_KERNEL, WRONG_MEMORY, lmdb_in_one_file, mount, sqlite
from tests.unit.client.support import write_file

pytestmark = pytest.mark.full

WAL_HEADER = b"SQLite format 3\0\x10\0\2\2"
FIRST_JOURNAL = bytes(20) + b"\0\0\2\0\0\0\x10\0"
SHARED = "two mounts use the database"


@pytest.fixture(autouse=True)
def callers_are_libraries(monkeypatch):
    monkeypatch.setattr(reader_guard, "open_flags_of", mock.AsyncMock(return_value=LIBRARY_FLAGS))


async def is_admitted(request):
    try:
        await request
    except FsError as e:
        if e.errno not in (errno.EAGAIN, errno.EISDIR):
            raise
        return False
    return True


class ClaimingMount:
    """A mount that receives no locks, under a kernel that caches nothing."""

    def __init__(self, fs):
        self.fs = fs
        self.handles = OpenInodes()
        self.stale_sizes = set()
        cache = SimpleNamespace(
            open_inodes=self.handles,
            inodes=SimpleNamespace(root=ROOT_INO, name_of=lambda _: None),
            invalidator=SimpleNamespace(is_current=lambda _: True),
            sizes=SimpleNamespace(may_be_stale=lambda ino: ino in self.stale_sizes),
            grown=SimpleNamespace(deliver=mock.AsyncMock()),
        )
        self.claims = DatabaseClaims(fs, cache)
        self.writers = DatabaseWriterGuard(fs, self.claims)
        self.readers = DatabaseReaderGuard(fs, self.claims, receives_locks=False)

    async def open(self, name):
        await self.fs.session.refresh(ROOT_INO)
        ino = (await self.fs.lookup(ROOT_INO, name)).ino
        return self.handles.opened(await self.fs.open(ino), ino)

    async def close(self, handle):
        ino = self.handles.inode(handle)
        self.handles.released(handle)
        await self.fs.release(handle)
        await self.claims.released(ino)

    async def may_create(self, name):
        return await is_admitted(self.writers.before_create(ROOT_INO, name))

    async def may_begin_journal(self, header):
        return await is_admitted(self.writers.before_header_write(ROOT_INO, b"db-journal", header))

    async def open_lmdb(self):
        """Return a process that has the database open, or None if it was refused."""
        if self.fs.read_only:
            handle = await self.open(b"db")
            request = self.readers.before_lookup(ROOT_INO, b"db-lock", 1)
        else:
            handle = await self.open(b"db-lock")
            request = self.writers.after_open(ROOT_INO, b"db-lock", self.handles.inode(handle))
        if await is_admitted(request):
            return SimpleNamespace(close=lambda: self.close(handle))
        await self.close(handle)
        return None


class OlderLocks(MountLocks):
    """Those of release 0.5, which pass every request on."""

    async def set(self, _ino, handle, owner, lock, *, flock, wait):
        spec = LockSpec(owner, flock, lock.start, lock.end)
        await self._fs.lock(handle, spec, shared=lock.kind == fcntl.F_RDLCK, wait=wait)


async def sqlite_on_two_mounts(scene, content):
    one = ClaimingMount(await scene.mount("one"))
    two = ClaimingMount(await scene.mount("two"))
    await write_file(one.fs, ROOT_INO, b"db", content)
    await two.open(b"db")
    return one, two, await one.open(b"db")


async def a_second_writer(scene):
    one, two, first = await sqlite_on_two_mounts(scene, WAL_HEADER)
    assert await one.may_create(b"db-wal")
    for handle in (first, await one.open(b"db")):
        assert not await two.may_create(b"db-wal"), SHARED
        await one.close(handle)
    assert await two.may_create(b"db-wal")
    start, end = SQLITE_LOCK_BYTES
    assert await one.fs.find_lock(await one.open(b"db"), LockSpec(0, start=start, end=end))


async def a_failover_and_a_crash(scene):
    one, two, _ = await sqlite_on_two_mounts(scene, WAL_HEADER)
    assert await one.may_create(b"db-wal")
    scene.leader().crash()
    assert not await two.may_create(b"db-shm"), SHARED
    scene.world.network.isolate("one")
    await trio.sleep(16)
    assert await two.may_create(b"db-wal")


async def two_creators(scene):
    one, two, handle = await sqlite_on_two_mounts(scene, b"")
    assert await one.may_create(b"db-journal")
    assert not await is_admitted(two.writers.before_unlink(ROOT_INO, b"db-wal")), SHARED
    writing = await one.fs.open(one.handles.inode(handle), writable=True)
    await one.fs.write(writing, 0, WAL_HEADER)
    await one.close(handle)
    assert not await two.may_create(b"db-journal"), SHARED
    assert await two.may_create(b"db-wal")


async def a_creator_that_finds_the_journal_of_another(scene):
    one, two, handle = await sqlite_on_two_mounts(scene, WAL_HEADER)
    journal = await write_file(one.fs, ROOT_INO, b"db-journal", b"")
    await one.fs.unlink(ROOT_INO, b"db-journal")
    await one.close(handle)
    assert not await is_admitted(two.writers.before_open(ROOT_INO, b"db-journal", journal))


async def a_late_creator(scene):
    one, two, handle = await sqlite_on_two_mounts(scene, b"")
    database = one.handles.inode(handle)
    assert await one.may_create(b"db-journal")
    assert await one.may_begin_journal(FIRST_JOURNAL)
    await one.fs.write(await one.fs.open(database, writable=True), 0, WAL_HEADER.ljust(4096))
    await write_file(one.fs, ROOT_INO, b"db-wal", b"commits")
    await one.close(handle)
    two.stale_sizes.add(database)
    assert not await is_admitted(two.writers.before_unlink(ROOT_INO, b"db-wal")), SHARED
    assert await two.may_create(b"db-shm")
    assert not await two.may_begin_journal(FIRST_JOURNAL), SHARED
    for other in (bytes(12), bytes(28), bytes(19) + b"\1" + FIRST_JOURNAL[20:]):
        assert await two.may_begin_journal(other)
    assert await is_admitted(two.writers.before_unlink(ROOT_INO, b"db-wal"))


async def an_older_mount(scene):
    new = await mount(scene, "new")
    old = await mount(scene, "old")
    old.locks = OlderLocks(old.fs, NO_KERNEL)
    database = await lmdb_in_one_file(new.fs)
    first = await database.process(new)
    assert await first.lock(fcntl.F_WRLCK)
    waiter = await database.process(old)
    async with trio.open_nursery() as nursery:

        async def wait():
            with pytest.raises(FsError):
                await waiter.join()

        nursery.start_soon(wait)
        await trio.sleep(1)
        assert await first.build()
    second = await database.opened_on(new)
    await first.close()
    scene.leader().crash()
    assert not await database.opened_on(old)
    await second.close()
    await trio.sleep(1)
    assert await database.opened_on(old)
    assert await database.opened_on(old)
    assert not await database.opened_on(new)


async def read_only_mounts(scene):
    writable = await mount(scene, "writable")
    database = await lmdb_in_one_file(writable.fs)
    readers = [ClaimingMount(await scene.mount(name, mode="ro")) for name in "ab"]
    writer = await database.opened_on(writable)
    assert not await readers[0].open_lmdb(), SHARED
    await writer.close()
    for process in [await each.open_lmdb() for each in readers]:
        assert not await database.opened_on(writable), SHARED
        await process.close()
    assert await database.opened_on(writable)


async def an_exclusive_mount(scene):
    exclusive = await scene.mount("x", mode="rwx", name=name_on("x", "mount /x"))
    await lmdb_in_one_file(exclusive)
    database = await sqlite(exclusive)
    await exclusive.sync()
    reader = ClaimingMount(await scene.mount("reader", mode="ro"))
    locks = MountLocks(reader.fs, NO_KERNEL)
    question = database.ino, await reader.open(b"db-shm"), 1, KernelLock(128, 128, fcntl.F_WRLCK, 1)
    await trio.sleep(20)
    assert not await reader.open_lmdb(), SHARED
    assert await locks.test(*question), SHARED
    scene.world.network.isolate("x")
    await trio.sleep(20)
    assert await reader.open_lmdb()
    assert not await locks.test(*question)


@pytest.mark.parametrize(
    "story",
    [
        a_second_writer,
        a_failover_and_a_crash,
        two_creators,
        a_creator_that_finds_the_journal_of_another,
        a_late_creator,
        an_older_mount,
        read_only_mounts,
        an_exclusive_mount,
    ],
)
def test_a_database_stays_on_one_mount_despite(story):
    play(story)


def test_the_files_of_other_programs_are_not_refused():
    async def story(scene):
        one, two, _ = await sqlite_on_two_mounts(scene, b"no database")
        await write_file(one.fs, ROOT_INO, b"db-lock", bytes(8192))
        plain = await write_file(one.fs, ROOT_INO, b"plain-lock", b"1234")
        for each in (one, two):
            assert await each.open_lmdb()
            assert await each.may_create(b"db-journal")
            assert await each.may_create(b"other-wal")
            await each.open(b"plain-lock")
            await each.writers.after_open(ROOT_INO, b"plain-lock", plain)

    play(story)


@pytest.mark.parametrize("seed", range(3))
def test_all_kinds_of_mounts_take_turns_through_a_failover(seed):
    random = Random(seed)
    users = Counter()

    async def come_and_go(name, open_database):
        for _ in range(8):
            await trio.sleep(random.choice([0, 0.002, 0.3]))
            if process := await open_database():
                users[name] += 1
                assert set(+users) == {name}, SHARED
                await trio.sleep(random.choice([0, 0.002, 0.05]))
                users[name] -= 1
                await process.close()

    async def story(scene):
        default = await mount(scene, "default")
        database = await lmdb_in_one_file(default.fs)
        openers = {"default": lambda: database.opened_on(default)}
        for name, mode in (("one", "rw"), ("two", "rw"), ("reader", "ro")):
            openers[name] = ClaimingMount(await scene.mount(name, mode=mode)).open_lmdb
        async with trio.open_nursery() as nursery:
            for name in [*openers] * 2:
                nursery.start_soon(come_and_go, name, openers[name])
            await trio.sleep(random.random())
            scene.leader().crash()

    play(story, seed)
    assert len(users) == 4


@pytest.mark.mutant
@pytest.mark.parametrize(
    ("owner", "member", "story", "violation"),
    [
        (DatabaseClaim, "lock", a_second_writer, SHARED),
        (DatabaseWriterGuard, "_may_be_entering_wal", two_creators, SHARED),
        (writer_guard, "_is_first_journal", a_late_creator, SHARED),
        (DatabaseClaims, "has_changed_elsewhere", a_late_creator, SHARED),
        (DatabaseReaderGuard, "_exclude_writers", read_only_mounts, SHARED),
        (reader_guard, "has_exclusive_mount", an_exclusive_mount, SHARED),
        (SharedMemoryGuard, "may_be_locked_unseen", an_exclusive_mount, SHARED),
        (SharedMemoryGuard, "_confine", an_older_mount, WRONG_MEMORY),
        (LockTable, "is_confined_elsewhere", an_older_mount, WRONG_MEMORY),
    ],
)
def test_a_missing_step_is_caught(owner, member, story, violation):
    with (
        mock.patch.object(owner, member, return_value=False),
        pytest.raises((AssertionError, ExceptionGroup)) as caught,
    ):
        play(story)
    assert violation in repr(caught.value)
