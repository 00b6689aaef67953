"""A write that has returned is a fact on every mount, also beside paused and dead lease holders."""

import contextlib
import errno
from functools import partial
from random import Random
from unittest import mock

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data.filelocks import LockSpec
from dfs.client.data.writing.write_rights import WriteRights
from dfs.client.paths import resolve
from dfs.client.registry import open_registry
from dfs.client.rollback import roll_back
from dfs.client.session.leases.buffer_recalls import TURN, BufferRecalls
from dfs.client.snapshots import create_snapshot
from dfs.errors import FsError
from dfs.fuse.cache.pages.mapped_pages import MappedPages
from dfs.fuse.locking.mapped_writes import MappedWrites
from dfs.fuse.protocol import PAGE
from dfs.metadata.leader.leases.write_lease import SESSION_TIMEOUT
from dfs.testing.simulator.seeded import run_seeded
from tests.sim.shared_mounts import together
from tests.sim.three_mounts import claim
from tests.support.shared_writes import MOUNTS, PATHS, SharedFiles
from tests.unit.client.support import read_file


async def play(made, files, bursts, mounts=range(MOUNTS)):
    for call in files.calls(bursts, mounts):
        await made.mounts[call.mount].perform(call)
        await trio.sleep(files.random.choice((0, 0, 0, 0.001, 0.02, 0.3)))


async def pause_briefly(made, files):
    """The others wait for the paused holder, and then see all of its writes."""
    victim = files.random.randrange(MOUNTS)
    await play(made, files, 2, [victim])
    made.world.network.isolate(made.mounts[victim].name)

    async def resume():
        await trio.sleep(SESSION_TIMEOUT / 3)
        made.world.network.heal()

    await together(resume(), play(made, files, 4, [n for n in range(MOUNTS) if n != victim]))


async def lose_holder(made, files, *, returns):
    """The holder's unsynced writes may be lost, but never land on those that follow."""
    victim = files.random.randrange(MOUNTS)
    path = files.random.choice(PATHS)
    lost = made.mounts[victim]
    others = [n for n in range(MOUNTS) if n != victim]
    await lost.fs.sync()
    for _ in range(5):
        await lost.perform(files.call(victim, path, "write"))
    made.world.network.isolate(lost.name)
    if not returns:
        lost.kill()
    heir = made.mounts[others[0]]
    await heir.fs.setattr(heir.inos[path], size=0)
    files.contents[path] = b""
    await play(made, files, 4, others)
    if returns:
        made.world.network.heal()
        await trio.sleep(5)
    await heir.perform(files.call(others[0], path, "open"))
    lost.kill()
    made.world.network.heal()
    made.mounts[victim] = await made.mount()


async def story(seed, *, faults=True):
    files = SharedFiles(seed)
    async with claim(seed) as made:
        await play(made, files, 30)
        for fault in files.random.sample(range(4), 4) if faults else ():
            if fault < 2:
                await pause_briefly(made, files)
            else:
                await lose_holder(made, files, returns=fault == 2)
            await play(made, files, 10)
        for number, mount in enumerate(made.mounts):
            for path in PATHS:
                await mount.perform(files.call(number, path, "open"))


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.full) for n in range(1, 5))]
)
def test_each_call_comes_after_the_unsynced_writes_of_all_mounts(seed):
    run_seeded(story, seed, seed=seed)


async def stop_at_once(_self, _buffers, _own, stop):
    stop()


MUTANTS = {
    "no right is needed": mock.patch.object(WriteRights, "allow", return_value=True),
    "a ticket commits nothing": mock.patch.object(BufferRecalls, "_dirty", return_value=[]),
    "a return commits nothing": mock.patch.object(BufferRecalls, "_drain", stop_at_once),
}


@pytest.mark.full
@pytest.mark.parametrize("mutant", MUTANTS)
def test_the_story_notices_a_broken_rule(mutant):
    def try_seeds():
        for seed in range(10):
            run_seeded(partial(story, faults=False), seed, seed=seed)

    with MUTANTS[mutant], pytest.raises(AssertionError, match="stale"):
        try_seeds()


async def test_busy_appenders_take_turns_and_commit_once_for_each():
    async with claim() as made:

        async def append(mount):
            longest = lines = 0
            end = trio.current_time() + 3
            while (began := trio.current_time()) < end:
                await mount.fs.append(mount.handles["top"], b"line\n")
                longest = max(longest, trio.current_time() - began)
                lines += 1
                await trio.sleep(0.001)
            return lines, longest, mount.fs.files.commits.count

        for lines, longest, commits in await together(*map(append, made.mounts)):
            assert lines > 600
            assert longest < MOUNTS * TURN
            assert commits < lines / 30


async def test_a_commit_that_queued_before_the_grant_does_not_hold_up_the_return_of_the_lease():
    async with claim() as made:
        holder, other, _ = made.mounts
        ino = holder.inos["top"]
        session = holder.fs.session
        await other.fs.write(other.handles["top"], 0, bytes(200_000))
        await holder.fs.write(holder.handles["top"], 0, bytes(200_000))
        assert ino in session._own_leases.subtrees

        async def wait_for_turn():
            await session._watcher.look(session._guard.recall_of(ino, ino))

        holder.fs.files.writeback.rights.last_steps.append(wait_for_turn)
        began = trio.current_time()
        await other.fs.write(other.handles["top"], 0, b"new")
        assert trio.current_time() < began + 1


async def test_a_stat_does_not_make_the_holder_commit_other_files():
    async with claim() as made:
        holder, reader, _ = made.mounts
        for path in ("a/one", "a/two"):
            await holder.fs.write(holder.handles[path], 0, bytes(200_000))
        assert (await resolve(reader.fs, b"/a/one")).size == 200_000
        assert [*holder.fs.files.dirty.files] == [holder.inos["a/two"]]


async def test_a_write_that_cannot_be_committed_fails_and_has_no_effect():
    async with claim() as made:
        writer, reader, _ = made.mounts
        full = FsError("the chunkservers are full", errno.ENOSPC)
        with (
            mock.patch.object(writer.fs.files.uploads, "wait_durable", side_effect=full),
            pytest.raises(FsError, match="full"),
        ):
            await writer.fs.append(writer.handles["top"], bytes(10_000))
        await writer.fs.append(writer.handles["top"], b"next")
        await trio.sleep(3)
        assert await read_file(reader.fs, reader.inos["top"]) == b"next"


async def test_a_holder_that_cannot_commit_blocks_nobody_and_overwrites_nothing():
    async with claim() as made:
        holder, other, _ = made.mounts
        handle = holder.handles["top"]
        await holder.fs.write(handle, 0, b"o" * 200_000)
        with full_disks(holder):
            await other.fs.write(other.handles["top"], 0, b"new")
        with pytest.raises(FsError, match="another client may have changed"):
            await holder.fs.fsync(handle)
        assert await read_file(other.fs, other.inos["top"]) == b"new"


@contextlib.contextmanager
def full_disks(mount, *, has_reserve=False):
    uploads = mount.fs.files.uploads
    wait_durable = uploads.wait_durable

    async def refuse(chunks):
        if has_reserve and any(uploads.chunks.reserve_shares):
            return await wait_durable(chunks)
        raise FsError("the chunkservers are full", errno.ENOSPC)

    with mock.patch.object(uploads, "wait_durable", refuse):
        yield


async def test_accepted_writes_that_another_mount_needs_may_use_the_reserve_of_full_disks():
    async with claim() as made:
        holder, other, _ = made.mounts
        with full_disks(holder, has_reserve=True):
            await holder.fs.write(holder.handles["top"], 0, b"o" * 200_000)
            await other.fs.write(other.handles["top"], 0, b"new")
            assert await read_file(other.fs, other.inos["top"]) == b"new".ljust(200_000, b"o")


@pytest.mark.parametrize("change", ["writes elsewhere", "truncation", "failed fsync"])
async def test_writes_that_found_no_room_at_a_recall_survive_changes_of_other_ranges(change):
    async with claim() as made:
        holder, other, _ = made.mounts
        handle = holder.handles["top"]
        await other.fs.setattr(other.inos["top"], size=400_000)
        with full_disks(holder):
            await holder.fs.write(handle, 0, b"o" * 200_000)
            await other.fs.write(other.handles["top"], 300_000, b"new")
            if change == "truncation":
                await other.fs.setattr(other.inos["top"], size=100_000)
            elif change == "failed fsync":
                with pytest.raises(FsError, match="full"):
                    await holder.fs.fsync(handle)
            await other.fs.append(other.handles["top"], b"end")
            await other.fs.fsync(other.handles["top"])
        if change != "truncation":
            await holder.fs.fsync(handle)
            content = await read_file(other.fs, other.inos["top"])
            assert content.replace(b"\0", b"") == b"o" * 200_000 + b"newend"
        else:
            with pytest.raises(FsError, match="another client may have changed"):
                await holder.fs.fsync(handle)


def map_top(mount):
    """Return the function with which the kernel writes a dirty first page of the file `top`."""
    pages = MappedPages(mount.fs, mock.Mock(is_current=lambda _ino: False))
    pages.opened(mount.handles["top"], mount.inos["top"])
    return lambda data: pages.write(mount.handles["top"], mount.inos["top"], 0, data.ljust(PAGE))


@pytest.mark.parametrize("delay", [0, 3, 12])
async def test_pages_wait_for_an_outage_and_are_then_merged(delay):
    async with claim() as made:
        one, two, third = made.mounts
        await third.fs.write(third.handles["top"], 0, b" " * PAGE)
        await together(one.fs.session.refresh(), two.fs.session.refresh())
        write_one, write_two = map_top(one), map_top(two)
        for mount in (one, two):
            made.world.network.isolate(mount.name)
        await trio.sleep(delay)

        async def heal():
            await trio.sleep(20 - delay)
            made.world.network.heal()

        await together(write_one(b"1111"), write_two(b"    2222"), heal())
        for mount in (one, two):
            await mount.fs.fsync(mount.handles["top"])
        assert (await read_file(third.fs, third.inos["top"])).strip() == b"11112222"


async def test_a_page_without_a_lease_is_merged_again_until_no_change_overtakes_it():
    async with claim() as made:
        mapper, writer, _ = made.mounts
        await writer.fs.write(writer.handles["top"], 0, b" " * PAGE)
        await mapper.fs.session.refresh()
        write_page = map_top(mapper)

        async def store():
            for count in range(1, 11):
                await write_page(b"    " + b"map." * count)
                await mapper.fs.fsync(mapper.handles["top"])

        async def overwrite():
            for count in range(100):
                await writer.fs.write(writer.handles["top"], 0, b"%4d" % count)
                await trio.sleep(0.01)

        with mock.patch.object(mapper.fs.session, "acquire_buffer_right"):
            await together(store(), overwrite())
        assert (await read_file(writer.fs, writer.inos["top"])).strip() == b"99" + b"map." * 10


async def test_a_change_during_the_upload_of_a_page_without_a_lease_is_kept():
    async with claim() as made:
        mapper, writer, _ = made.mounts
        await writer.fs.write(writer.handles["top"], 0, b" " * PAGE)
        await mapper.fs.session.refresh()
        commits = mapper.fs.files.commits
        store = commits.store

        async def store_after_a_change(buffer):
            await writer.fs.write(writer.handles["top"], 0, b"late")
            await writer.fs.fsync(writer.handles["top"])
            commits.store = store
            return await store(buffer)

        commits.store = store_after_a_change
        with mock.patch.object(mapper.fs.session, "acquire_buffer_right"):
            await map_top(mapper)(b"    page")
        assert (await read_file(writer.fs, writer.inos["top"])).strip() == b"latepage"


async def test_a_page_beyond_the_quota_is_left_to_the_buffer_which_limits_the_overdraft():
    async with claim() as made:
        mapper, writer, _ = made.mounts
        await writer.fs.setattr(writer.inos["top"], size=PAGE)
        await mapper.fs.session.refresh()
        write_page = map_top(mapper)
        full = FsError("the quota is reached", errno.EDQUOT)
        with (
            mock.patch.object(mapper.fs.session, "acquire_buffer_right"),
            mock.patch.object(mapper.fs.quota, "limited", True),
            mock.patch.object(mapper.fs.files.writeback, "admit", side_effect=full),
        ):
            await write_page(b"over")
        assert mapper.fs.files.is_dirty(mapper.inos["top"])


@pytest.mark.parametrize("is_lent", [False, True])
async def test_a_lock_passes_on_only_after_the_last_page_however_long_that_takes(is_lent):
    async with claim() as made:
        holder, heir, third = made.mounts
        ino = holder.inos["top"]
        handle = holder.handles["top"]
        await third.fs.write(third.handles["top"], 0, b" " * PAGE)
        if is_lent:
            await holder.fs.write(handle, 0, b" " * 200_000)
        pages = MappedPages(holder.fs, mock.Mock(is_current=lambda _ino: True))
        pages.opened(handle, ino)

        async def write_back(_ino, _timeout):
            for count in range(1, 21 if is_lent else 81):
                await trio.sleep(1)
                await pages.write(handle, ino, 0, (b"%d" % count).ljust(PAGE))
            await pages.write(handle, ino, 0, b"last".ljust(PAGE))

        unlocks = MappedWrites(holder.fs, mock.Mock(write_back=write_back), pages, {})
        unlocks._find_dirty = mock.AsyncMock(return_value={ino})
        lock = LockSpec(1, flock=True)
        await holder.fs.lock(handle, lock)
        began = trio.current_time()
        await unlocks.before_unlock(ino, lock.owner)
        await holder.fs.unlock(handle, lock)
        assert (trio.current_time() < began + 1) == is_lent
        await heir.fs.lock(heir.handles["top"], lock)
        assert (await read_file(heir.fs, ino)).strip() == b"last"


async def test_an_unlock_waits_for_a_page_that_the_kernel_had_sent_before():
    async with claim() as made:
        holder, heir, third = made.mounts
        ino = holder.inos["top"]
        handle = holder.handles["top"]
        await third.fs.write(third.handles["top"], 0, b" " * PAGE)
        await holder.fs.session.refresh()
        pages = MappedPages(holder.fs, mock.Mock(is_current=lambda _ino: True))
        pages.opened(handle, ino)
        unlocks = MappedWrites(holder.fs, mock.AsyncMock(), pages, {})
        lock = LockSpec(1, flock=True)
        await holder.fs.lock(handle, lock)

        async def wait_for_right(_ino):
            await trio.sleep(5)

        with (
            mock.patch.object(holder.fs.session, "acquire_buffer_right", wait_for_right),
            mock.patch("trio.to_thread.run_sync", mock.AsyncMock(return_value=({ino}, set()))),
        ):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(pages.write, handle, ino, 0, b"sent".ljust(PAGE))
                await trio.sleep(1)
                await unlocks.before_unlock(ino, lock.owner)
                await holder.fs.unlock(handle, lock)
                await heir.fs.lock(heir.handles["top"], lock)
                assert (await read_file(heir.fs, ino)).strip() == b"sent"


async def test_stores_from_before_a_rollback_do_not_reach_the_restored_file():
    async with claim() as made:
        mount = made.mounts[0]
        await mount.fs.write(mount.handles["top"], 0, b" " * PAGE)
        await mount.fs.sync()
        async with open_registry(made.world.connect("operator")) as volumes:
            await create_snapshot(volumes, "v", "good")
            write_page = map_top(mount)
            await roll_back(volumes, "v", "good", force=True)
        await trio.sleep(5)
        with pytest.raises(FsError, match="changes of its mappings are lost"):
            await write_page(b"late")
        assert await read_file(mount.fs, mount.inos["top"]) == b" " * PAGE


@pytest.mark.full
async def test_a_holder_on_a_slow_link_keeps_its_session_while_it_commits():
    async with claim() as made:
        holder, other, _ = made.mounts
        data = Random(1).randbytes(3 << 20)
        await holder.fs.write(holder.handles["top"], 0, data)
        made.world.network.add_link(400_000, [holder.name])
        began = trio.current_time()
        await other.fs.write(other.handles["top"], 0, b"new")
        assert trio.current_time() - began > 12, "the lease has not expired during the recall"
        assert await read_file(other.fs, other.inos["top"]) == b"new" + data[3:]
        assert holder.fs.session.generation == 1


@pytest.mark.full
async def test_a_mount_buffers_the_writes_to_more_files_than_the_planner_leases():
    async with claim() as made:
        writer, other, _ = made.mounts
        await other.fs.write(other.handles["top"], 0, bytes(200_000))  # This keeps `/` unleased.
        inos = [(await writer.fs.mknod(ROOT_INO, b"%d" % n, 0o644)).ino for n in range(40)]
        for ino in inos:
            await writer.fs.write(await writer.fs.open(ino, writable=True), 0, bytes(200_000))
        assert all(map(writer.fs.session.may_buffer, inos))
