"""Processes that lock like SQLite and LMDB use only the memory that was built last."""

import fcntl
from collections import Counter
from random import Random
from unittest import mock

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.fuse.locking.shared_memory import SharedMemoryGuard
from dfs.fuse.survive.handoff_log import HandoffLog
from dfs.fuse.survive.lock_log import LoggedLocks
from dfs.fuse.survive.record_kinds import RecordKind
from dfs.system import linux
from dfs.volume.grants.locks import END
from tests.sim.client_scene import lease_whole_volume, play
from tests.sim.memory_databases import (
    LMDB_DATA,
    NO_KERNEL,
    WRONG_MEMORY,
    Database,
    lmdb,
    lmdb_behind_a_link,
    lmdb_in_one_file,
    mount,
    sqlite,
    use_an_older_leader,
)
from tests.unit.client.support import write_file

pytestmark = pytest.mark.full


async def two_mounts(scene, create):
    one = await mount(scene, "one")
    two = await mount(scene, "two")
    return one, two, await create(one.fs)


@pytest.mark.parametrize("create", [sqlite, lmdb, lmdb_in_one_file, lmdb_behind_a_link])
def test_a_second_mount_is_refused_until_the_last_process_has_left(create):
    async def story(scene):
        one, two, database = await two_mounts(scene, create)
        for process in [await database.opened_on(one), await database.opened_on(one)]:
            assert not await database.opened_on(two)
            await process.close()
        await trio.sleep(0.1)
        assert await database.opened_on(two)

    with mock.patch("dfs.fuse.locking.refusals.log") as log:
        play(story)
    log.warning.assert_called_once()


async def a_lease_and_a_failover(scene):
    one = await mount(scene, "one")
    await lease_whole_volume(one.fs)
    await trio.sleep(3)  # The leader may move.
    database = await sqlite(one.fs)
    await (await database.opened_on(one)).close()
    assert one.fs.session.locks.answers_locally(database.ino)
    assert await database.opened_on(one)
    two = await mount(scene, "two")
    assert not await database.opened_on(two)
    scene.leader().crash()
    assert not await database.opened_on(two)
    assert await database.opened_on(one)


async def a_session_that_is_lost_without_a_rival(scene):
    one = await mount(scene, "one")
    await lease_whole_volume(one.fs)
    await trio.sleep(3)  # The leader may move.
    database = await sqlite(one.fs)
    assert await database.opened_on(one)
    await one.fs.session.commit_pending()
    scene.world.network.isolate("one")
    two = await mount(scene, "two")
    await two.fs.mkdir(ROOT_INO, b"unrelated", 0o755)
    scene.world.network.heal()
    await trio.sleep(10)
    assert one.fs.session.generation > 1
    assert await database.opened_on(one)
    assert not await database.opened_on(two)


async def a_holder_that_is_lost_before_the_join(scene):
    one, two, database = await two_mounts(scene, sqlite)
    assert await database.opened_on(one)
    late = await database.process(two)
    assert not await late.build()
    scene.world.network.isolate("one")
    await trio.sleep(16)
    assert not await late.join()
    assert await late.build()
    scene.world.network.heal()
    await trio.sleep(10)
    assert one.fs.session.fence_reason


async def a_rival_that_overtakes_two_joins(scene):
    one, two, database = await two_mounts(scene, sqlite)
    first = await database.opened_on(one)
    overtaken = trio.Event()
    lock = one.fs.lock

    async def delayed_lock(*arguments, **options):
        await overtaken.wait()
        await lock(*arguments, **options)

    one.fs.lock = delayed_lock
    async with trio.open_nursery() as nursery:
        for _ in range(2):
            nursery.start_soon((await database.process(one)).join)
        await trio.sleep(0.1)
        await first.close()
        await trio.sleep(0.1)
        assert await database.opened_on(two)
        overtaken.set()
    assert not one.fs.session.locks.any_held


async def a_database_that_is_created_during_the_join(scene):
    one, two, database = await two_mounts(scene, lmdb_in_one_file)
    await one.fs.unlink(ROOT_INO, b"db")
    creator = await database.process(one)
    assert await creator.lock(fcntl.F_WRLCK)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(database.opened_on, two)
        await trio.sleep(1)
        await write_file(one.fs, ROOT_INO, b"db", LMDB_DATA)
        assert await creator.build()
    assert not two.fs.session.locks.any_held


async def a_neighbour_that_leaves_before_lmdb_joins(scene):
    one = await mount(scene, "one")
    database = await lmdb(one.fs)
    first = await database.opened_on(one)
    second = await database.process(one)
    assert not await second.build()
    await first.close()
    assert await second.join(), "refused on a single mount"


async def a_lock_on_the_whole_memory_file(scene):
    one, two, database = await two_mounts(scene, sqlite)
    reader = await database.opened_on(one)
    assert await reader.lock(fcntl.F_RDLCK, 127, 127)  # It merges with the presence lock.
    backup = await database.process(two)
    assert await backup.lock(fcntl.F_RDLCK, 0, END)
    assert not await database.opened_on(two)
    assert await database.opened_on(one)


@pytest.mark.parametrize(
    "story",
    [
        a_lease_and_a_failover,
        a_session_that_is_lost_without_a_rival,
        a_holder_that_is_lost_before_the_join,
        a_rival_that_overtakes_two_joins,
        a_database_that_is_created_during_the_join,
        a_neighbour_that_leaves_before_lmdb_joins,
        a_lock_on_the_whole_memory_file,
    ],
)
@pytest.mark.parametrize("leader_confines", [True, False])
def test_only_the_right_processes_join_despite(story, leader_confines, monkeypatch):
    if not leader_confines:
        use_an_older_leader(monkeypatch)
    play(story)


def test_other_programs_share_the_same_bytes_across_mounts():
    async def story(scene):
        one, two, _ = await two_mounts(scene, sqlite)
        await write_file(one.fs, ROOT_INO, b"text", b"no database")
        await one.fs.mkdir(ROOT_INO, b"folder", 0o755)
        for name in (b"plain", b"text-shm", b"text-lock", b"folder-lock", b"no-lock", b"-lock"):
            ino = await write_file(one.fs, ROOT_INO, name, b"")
            for byte in (0, 128):
                for each in (one, two):
                    process = await Database(ino, byte).process(each)
                    assert await process.lock(fcntl.F_RDLCK), name
                assert not await process.lock(fcntl.F_WRLCK), name

    play(story)


def test_the_successor_of_a_mount_process_inherits_no_unchecked_lock():
    async def story(scene):
        one, _, database = await two_mounts(scene, sqlite)
        one.locks = LoggedLocks(one.fs, NO_KERNEL, handoff)
        first = await database.opened_on(one)
        lock = one.fs.lock

        async def lock_and_lose_the_neighbour(*arguments, **options):
            await lock(*arguments, **options)
            await first.close()  # This records the file's locks.
            assert not handoff.numbers(RecordKind.LOCKS)

        one.fs.lock = lock_and_lose_the_neighbour
        assert not await (await database.process(one)).join()

    with open(linux.memfd_create("handoff"), "rb") as file:
        handoff = HandoffLog(file.fileno())
        play(story)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("create", [sqlite, lmdb])
def test_processes_come_and_go_at_random_through_a_failover(create, seed):
    random = Random(seed)
    opened = Counter()

    async def come_and_go(database, where):
        for _ in range(12):
            await trio.sleep(random.choice([0, 0.002, 0.3]))
            if process := await database.opened_on(where):
                opened[where.fs] += 1
                await trio.sleep(random.choice([0, 0.002, 0.05]))
                assert database.built_on is where, WRONG_MEMORY
                await process.close()

    async def story(scene):
        one, two, database = await two_mounts(scene, create)
        async with trio.open_nursery() as nursery:
            for where in (one, two) * 3:
                nursery.start_soon(come_and_go, database, where)
            await trio.sleep(random.random())
            scene.leader().crash()

    play(story, seed)
    assert len(opened) == 2


async def agree(*_arguments):
    return True


@pytest.mark.mutant
@pytest.mark.parametrize(
    ("member", "mutant", "story", "violation"),
    [
        ("_may_join", agree, a_holder_that_is_lost_before_the_join, WRONG_MEMORY),
        ("_keep_or_unlock", agree, a_rival_that_overtakes_two_joins, WRONG_MEMORY),
        ("_keep_or_unlock", agree, a_database_that_is_created_during_the_join, WRONG_MEMORY),
        ("is_unchecked", lambda *_: False, a_rival_that_overtakes_two_joins, WRONG_MEMORY),
        ("_try_join", agree, a_neighbour_that_leaves_before_lmdb_joins, "on a single mount"),
    ],
)
def test_a_guard_without_one_of_its_steps_is_caught(member, mutant, story, violation, monkeypatch):
    use_an_older_leader(monkeypatch)  # A newer one would make up for some of these steps.
    monkeypatch.setattr(SharedMemoryGuard, member, mutant)
    with pytest.raises((AssertionError, ExceptionGroup)) as caught:
        play(story)
    assert violation in repr(caught.value)
