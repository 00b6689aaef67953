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
from dfs.fuse.locking import journal_guard, reader_guard
from dfs.fuse.locking.claims import DatabaseClaim, DatabaseClaims
from dfs.fuse.locking.journal_check import JOURNAL_HEADER, JOURNAL_MAGIC, JournalCheck
from dfs.fuse.locking.journal_guard import IDLE_LIMIT, RollbackJournalGuard
from dfs.fuse.locking.memory_files import SQLITE_LOCK_BYTES, read_range
from dfs.fuse.locking.mount_locks import KernelLock, MountLocks
from dfs.fuse.locking.reader_guard import LIBRARY_FLAGS, DatabaseReaderGuard
from dfs.fuse.locking.shared_memory import SharedMemoryGuard
from dfs.fuse.locking.writer_guard import DatabaseWriterGuard
from dfs.volume import items
from dfs.volume.grants.locks import LockTable
from tests.sim.client_scene import name_on, play
from tests.sim.memory_databases import NO_KERNEL, WRONG_MEMORY, lmdb_in_one_file, mount, sqlite
from tests.unit.client.support import write_file
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator, handlers

pytestmark = pytest.mark.full

WAL_HEADER = b"SQLite format 3\0\x10\0\2\2"
FIRST_JOURNAL = bytes(20) + b"\0\0\2\0\0\0\x10\0"
PAGE = 512
SHARED = "two mounts use the database"


@pytest.fixture(autouse=True)
def callers_are_libraries(monkeypatch):
    flags = mock.AsyncMock(side_effect=lambda thread: LIBRARY_FLAGS if thread else 0)
    for module in (reader_guard, journal_guard):
        monkeypatch.setattr(module, "open_flags_of", flags)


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
        changed = set()
        fs.session.on_change(
            lambda keys: changed.update(
                self.handles.all() if keys is None else (items.split_key(key)[0] for key in keys)
            )
        )
        cache = SimpleNamespace(
            open_inodes=self.handles,
            inodes=SimpleNamespace(root=ROOT_INO, name_of=lambda _: None),
            invalidator=SimpleNamespace(is_current=lambda _: True),
            sizes=SimpleNamespace(may_be_stale=lambda ino: ino in self.stale_sizes, behind=changed),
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
        await self.writers.released(ino)
        await self.claims.released(ino)

    async def may_create(self, name):
        return await is_admitted(self.writers.before_create(ROOT_INO, name))

    async def may_remove(self, name):
        return await is_admitted(self.writers.unlink(ROOT_INO, name))

    async def open_journal(self, *, to_roll_back=False):
        """Return a handle, or None if it was refused."""
        place = ROOT_INO, b"db-journal"
        await self.fs.session.refresh(ROOT_INO)
        if found := await self.fs.find(*place):
            request = self.writers.before_open(*place, found.ino, 0 if to_roll_back else 1)
        else:
            request = self.writers.before_create(*place)
        if not await is_admitted(request):
            return None
        found = await self.fs.find(*place)
        ino = found.ino if found else await write_file(self.fs, *place, b"")
        handle = self.handles.opened(await self.fs.open(ino, writable=True), ino)
        await self.writers.after_open(*place, ino)
        return handle

    async def may_write(self, journal, *pieces):
        """Write consecutive pieces from the start of a journal."""
        ino = self.handles.inode(journal)
        offset = 0
        for piece in pieces:
            if not await is_admitted(self.writers.journals.before_write(ino, offset, piece)):
                return False
            offset += await self.fs.write(journal, offset, piece)
        return True

    async def may_begin_journal(self, header):
        journal = await self.open_journal()
        allowed = await self.may_write(journal, header)
        await self.close(journal)
        return allowed

    async def store(self, ino, content):
        handle = await self.fs.open(ino, writable=True)
        await self.fs.write(handle, 0, content)
        await self.fs.release(handle)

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
    await write_file(one.fs, ROOT_INO, b"db-wal", b"")
    assert not await two.may_remove(b"db-wal"), SHARED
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
    writing = await one.fs.open(database, writable=True)
    await one.fs.write(writing, 0, WAL_HEADER.ljust(4096, b"\0"))
    await write_file(one.fs, ROOT_INO, b"db-wal", b"commits")
    await one.close(handle)
    two.stale_sizes.add(database)
    assert not await two.may_remove(b"db-wal"), SHARED
    assert await two.may_create(b"db-shm")
    assert not await two.may_begin_journal(FIRST_JOURNAL), SHARED
    for other in (bytes(12), bytes(28), bytes(19) + b"\1" + FIRST_JOURNAL[20:]):
        assert await two.may_begin_journal(other)
    assert await two.may_remove(b"db-wal")


def first_page(commits, pages=2):
    counter = commits.to_bytes(4)
    header = b"SQLite format 3\0\2\0\1\1" + bytes(4) + counter + pages.to_bytes(4)
    return (header.ljust(92, b"\0") + counter).ljust(PAGE, b"\0")


def journal_of(records, pages=2):
    """The writes of a hot journal. The kernel can split that of a page."""
    yield JOURNAL_HEADER.pack(JOURNAL_MAGIC, pages, PAGE).ljust(PAGE, b"\0")
    for number, page in records.items():
        yield from (number.to_bytes(4), page[:4], page[4:], b"csum")


async def a_transaction_that_has_missed_a_commit(scene):
    old, new = b"o" * PAGE, b"n" * PAGE
    one, two, handle = await sqlite_on_two_mounts(scene, first_page(1) + old)
    await one.store(one.handles.inode(handle), first_page(2) + new)
    journal = await two.open_journal()
    assert not await two.may_write(journal, *journal_of({}, pages=1)), SHARED
    assert not await two.may_write(journal, *journal_of({2: old})), SHARED
    assert not await two.may_write(journal, *journal_of({2: new, 1: first_page(1)})), SHARED
    assert await two.may_write(journal, *journal_of({2: new, 1: first_page(2)}))
    assert await two.may_write(journal, *journal_of({1: first_page(2), 2: old}))


async def a_writer_that_stops_before_its_commit(scene):
    one, two, handle = await sqlite_on_two_mounts(scene, first_page(1))
    database = one.handles.inode(handle)
    journal = await one.open_journal()
    assert await one.may_write(journal, *journal_of({1: first_page(1)}))
    await one.store(database, first_page(2))
    await trio.sleep(2 * IDLE_LIMIT)
    assert not await two.open_journal(to_roll_back=True), SHARED
    await one.close(journal)
    assert not await two.open_journal(to_roll_back=True), SHARED
    await trio.sleep(IDLE_LIMIT)
    assert not await two.open_journal(), SHARED
    assert not await two.may_remove(b"db-journal"), SHARED
    journal = await two.open_journal(to_roll_back=True)
    await two.store(database, first_page(1))
    assert await two.may_write(journal, bytes(JOURNAL_HEADER.size))
    await two.close(journal)
    assert not await one.may_remove(b"db-journal"), SHARED
    assert await one.open_journal()


async def a_journal_that_fails_to_open(scene):
    one, two, _ = await sqlite_on_two_mounts(scene, first_page(1))
    assert await one.may_create(b"db-journal")
    await trio.sleep(IDLE_LIMIT)
    assert await two.open_journal()


async def a_journal_beside_a_log(scene):
    one, two, _ = await sqlite_on_two_mounts(scene, WAL_HEADER)
    assert await one.may_create(b"db-wal")
    await one.close(await one.open_journal())
    assert await one.may_remove(b"db-journal")
    await trio.sleep(2 * IDLE_LIMIT)
    assert not await two.may_create(b"db-wal"), SHARED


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
        a_transaction_that_has_missed_a_commit,
        a_writer_that_stops_before_its_commit,
        a_journal_that_fails_to_open,
        a_journal_beside_a_log,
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


@pytest.mark.parametrize("seed", range(3))
def test_competing_rollback_journals_lose_no_commit_through_a_failover(seed):
    random = Random(seed)
    commits = []

    async def count_up(each, database):
        for _ in range(10):
            await trio.sleep(random.choice([0, 0.002, 0.3]))
            seen = await read_range(each.fs, database, 0, PAGE)
            await trio.sleep(random.choice([0, 0.002, 0.05]))
            if journal := await each.open_journal():
                if await each.may_write(journal, *journal_of({1: seen})):
                    count = int.from_bytes(seen[24:28]) + 1
                    await each.store(database, first_page(count))
                    commits.append(count)
                await each.close(journal)
                assert await each.may_remove(b"db-journal")

    async def story(scene):
        one, two, handle = await sqlite_on_two_mounts(scene, first_page(0))
        async with trio.open_nursery() as nursery:
            for each in (one, two):
                nursery.start_soon(count_up, each, one.handles.inode(handle))
            await trio.sleep(random.random())
            scene.leader().crash()

    play(story, seed)
    assert commits == list(range(1, len(commits) + 1))
    assert len(commits) >= 8


def test_without_a_lease_the_kernel_does_not_cache_that_a_database_is_empty():
    async def story(scene):
        one = ClaimingMount(await scene.mount("one"))
        operations = handlers(one.fs, RecordingInvalidator(), claims=one.claims)
        operations.cache.validity = mock.Mock(for_entry=lambda *_: 0, for_open_file=lambda _: 1)
        for name, content, seconds in ((b"empty", b"", 0), (b"filled", WAL_HEADER, 1)):
            await write_file(one.fs, ROOT_INO, name, content)
            assert (await operations.lookup(ROOT_INO, name, None)).attr_timeout == seconds

    play(story)


@pytest.mark.mutant
@pytest.mark.parametrize(
    ("owner", "member", "story", "violation"),
    [
        (DatabaseClaim, "lock", a_second_writer, SHARED),
        (RollbackJournalGuard, "is_database", two_creators, SHARED),
        (JournalCheck, "_has_outdated_size", a_late_creator, SHARED),
        (JournalCheck, "_has_outdated_page", a_transaction_that_has_missed_a_commit, SHARED),
        *(
            (RollbackJournalGuard, member, a_writer_that_stops_before_its_commit, SHARED)
            for member in ("_may_be_left_by_another", "_is_late_removal")
        ),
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
