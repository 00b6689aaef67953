"""Renames, links and unlocks follow earlier writes, and failed writes do not land later."""

import contextlib
import errno

import pytest
import trio

from dfs.client.data.filelocks import LockSpec
from dfs.client.data.writing import dirty
from dfs.client.data.writing.writebuffer import WINDOW
from dfs.client.posix.namespace import RENAME_EXCHANGE
from dfs.errors import FsError
from tests.unit.client.support import filesystem, names, new_leader, read_file, write_file

LARGE = b"x" * 50_000  # needs a chunk


@contextlib.asynccontextmanager
async def two_clients(**options):
    leader = new_leader()
    async with filesystem(leader, **options) as fs, filesystem(leader, seed=1) as other:
        yield leader, fs, other


async def error_of(call):
    with pytest.raises(FsError) as caught:
        await call
    return caught.value.errno


@pytest.mark.parametrize("how", ["rename", "link", "exchange", "directory"])
async def test_a_new_name_does_not_overtake_the_writes_to_an_open_file(how):
    async with two_clients() as (_, fs, other):
        outer = (await fs.mkdir(1, b"outer", 0o755)).ino
        inner = (await fs.mkdir(outer, b"inner", 0o755)).ino
        await write_file(fs, 1, b"old", b"old")
        attr, handle = await fs.create(inner, b"new", 0o644)
        unrelated, other_handle = await fs.create(1, b"unrelated", 0o644)
        await fs.write(handle, 0, b"new")
        await fs.write(other_handle, 0, b"buffered")
        publish = {
            "rename": lambda: fs.rename(inner, b"new", 1, b"old"),
            "link": lambda: fs.link(attr.ino, 1, b"published"),
            "exchange": lambda: fs.rename(1, b"old", inner, b"new", RENAME_EXCHANGE),
            "directory": lambda: fs.rename(1, b"outer", 1, b"published"),
        }[how]
        await publish()
        assert await read_file(other, attr.ino) == b"new"
        assert fs.files.is_dirty(unrelated.ino)


async def test_a_file_whose_data_does_not_fit_is_not_published():
    async with two_clients() as (leader, fs, other):
        _, handle = await fs.create(1, b"new", 0o644)
        await fs.write(handle, 0, LARGE)
        leader.chunks.full = True
        assert await error_of(fs.rename(1, b"new", 1, b"state")) == errno.ENOSPC
        assert await names(other, 1) == [b"new"]
        leader.chunks.full = False


async def append_under_a_lock_on_full_disks(leader, fs):
    _, lock = await fs.create(1, b"lock", 0o644)
    attr, journal = await fs.create(1, b"journal", 0o644)
    await fs.lock(lock, LockSpec(1, flock=True))
    await fs.append(journal, LARGE)
    leader.chunks.full = True
    return lock, journal, attr.ino


async def append_elsewhere(leader, other, ino):
    handle = await other.open(ino, writable=True)
    await other.append(handle, b"next")
    await other.release(handle)
    leader.chunks.full = False
    await trio.sleep(5)


async def test_an_unlock_fails_if_earlier_writes_to_another_file_do_not_fit():
    async with two_clients() as (leader, fs, _):
        lock, journal, ino = await append_under_a_lock_on_full_disks(leader, fs)
        spec = LockSpec(1, flock=True)
        assert await error_of(fs.unlock(lock, spec)) == errno.ENOSPC
        await fs.lock(lock, spec)
        await fs.unlock(lock, spec)  # Nothing was written under this lock.
        leader.chunks.full = False
        await fs.fsync(journal)
        assert await read_file(fs, ino) == LARGE


async def test_one_unlock_fails_for_writes_from_before_its_lock():
    async with two_clients() as (leader, fs, _):
        _, lock = await fs.create(1, b"lock", 0o644)
        _, data = await fs.create(1, b"data", 0o644)
        await fs.write(data, 0, LARGE)
        leader.chunks.full = True
        await trio.sleep(0.1)
        spec = LockSpec(1, flock=True)
        await fs.lock(lock, spec, shared=True)
        await fs.unlock(lock, spec)  # A reader goes on working.
        await fs.lock(lock, spec)
        assert await error_of(fs.unlock(lock, spec)) == errno.ENOSPC
        await fs.lock(lock, spec)
        await fs.unlock(lock, spec)
        leader.chunks.full = False


async def test_an_append_that_a_closed_lock_has_overtaken_does_not_follow_the_next_owners():
    async with two_clients() as (leader, fs, other):
        lock, journal, ino = await append_under_a_lock_on_full_disks(leader, fs)
        await fs.release(lock)
        await append_elsewhere(leader, other, ino)
        assert await error_of(fs.fsync(journal)) == errno.EIO
        assert await read_file(fs, ino) == b"next"


async def test_an_append_that_a_closed_lock_has_overtaken_is_not_confirmed_in_a_replaced_file():
    async with two_clients() as (leader, fs, other):
        lock, journal, _ = await append_under_a_lock_on_full_disks(leader, fs)
        await fs.release(lock)
        await write_file(other, 1, b"compacted", b"")
        await other.rename(1, b"compacted", 1, b"journal")
        leader.chunks.full = False
        assert await error_of(fs.fsync(journal)) == errno.ENOSPC


async def test_only_fsync_ends_the_report_of_a_loss():
    """A child process closes its copy of the descriptor, and nobody sees that result."""
    async with two_clients() as (leader, fs, other):
        _, journal, ino = await append_under_a_lock_on_full_disks(leader, fs)
        assert await error_of(fs.flush(journal)) == errno.ENOSPC
        await append_elsewhere(leader, other, ino)
        assert await error_of(fs.flush(journal)) == errno.EIO
        assert await error_of(fs.append(journal, b"refused")) == errno.EIO
        await fs.append(journal, b"accepted")
        await fs.flush(journal)
        assert await error_of(fs.fsync(journal)) == errno.EIO
        await fs.fsync(journal)
        await fs.flush(journal)
        assert await read_file(fs, ino) == b"nextaccepted"


@pytest.mark.parametrize("how", ["rename", "link", "directory"])
async def test_a_file_whose_loss_only_a_close_has_reported_is_not_published(how):
    async with two_clients() as (_, fs, other):
        top = (await fs.mkdir(1, b"top", 0o755)).ino
        attr, writer = await fs.create(top, b"tmp", 0o644)
        await fs.write(writer, 0, b"lost")
        fs.files.errors.discard_writes(fs.handles.file(writer).file, "a test")
        assert await error_of(fs.flush(writer)) == errno.EIO
        await fs.release(writer)
        publish = {
            "rename": lambda: fs.rename(top, b"tmp", 1, b"file"),
            "directory": lambda: fs.rename(1, b"top", 1, b"file"),
            "link": lambda: fs.link(attr.ino, 1, b"file"),
        }[how]
        assert await error_of(publish()) == errno.EIO
        assert await names(other, 1) == [b"top"]
        await publish()


@pytest.mark.parametrize("replaces", [False, True])
async def test_a_new_handle_syncs_no_loss_that_only_a_close_has_reported(replaces):
    async with two_clients() as (_, fs, _):
        attr, writer = await fs.create(1, b"f", 0o644)
        await fs.write(writer, 0, b"lost")
        fs.files.errors.discard_writes(fs.handles.file(writer).file, "a test")
        assert await error_of(fs.flush(writer)) == errno.EIO
        await fs.release(writer)
        handle = await fs.open(attr.ino, writable=True, truncate=replaces)
        await fs.write(handle, 0, b"new")
        await fs.flush(handle)
        if not replaces:
            assert await error_of(fs.fsync(handle)) == errno.EIO
        await fs.fsync(handle)


@pytest.mark.parametrize("how", ["unlock", "close", "downgrade"])
async def test_the_end_of_a_lock_follows_the_writes_to_all_files(how):
    spec = LockSpec(1, flock=how == "close")
    async with two_clients() as (_, fs, other):
        _, lock = await fs.create(1, b"lock", 0o644)
        attr, data = await fs.create(1, b"data", 0o644)
        await fs.lock(lock, spec)
        await fs.write(data, 0, b"counted")
        end = {
            "unlock": lambda: fs.unlock(lock, spec),
            "close": lambda: fs.release(lock),
            "downgrade": lambda: fs.lock(lock, spec, shared=True),
        }[how]
        await end()
        assert await read_file(other, attr.ino) == b"counted"


async def test_a_lock_is_free_for_the_program_that_has_just_closed_it():
    async with two_clients() as (_, fs, _):
        attr, first = await fs.create(1, b"lock", 0o644)
        second = await fs.open(attr.ino)
        await fs.lock(first, LockSpec(1, flock=True))
        await fs.write((await fs.create(1, b"data", 0o644))[1], 0, LARGE)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fs.release, first)  # The kernel does not wait for this.
            await trio.sleep(0.0001)
            await fs.lock(second, LockSpec(2, flock=True), wait=False)


async def test_writes_whose_close_has_failed_are_never_committed():
    async with two_clients() as (leader, fs, other):
        attr, handle = await fs.create(1, b"f", 0o644)
        await fs.write(handle, 0, LARGE)
        leader.chunks.broken = True
        assert await error_of(fs.flush(handle)) == errno.EIO
        leader.chunks.broken = False
        await fs.release(handle)
        await trio.sleep(5)
        assert await read_file(other, attr.ino) == await read_file(fs, attr.ino) == b""
        assert "/f" in fs.files.errors.report.summary()


@pytest.mark.parametrize("fault", ["broken", "full"])
@pytest.mark.parametrize("changed", [False, True])
async def test_a_failed_fsync_can_be_repeated_unless_another_client_has_written(fault, changed):
    async with two_clients() as (leader, fs, other):
        attr, handle = await fs.create(1, b"f", 0o644)
        await fs.write(handle, 0, LARGE)
        setattr(leader.chunks, fault, True)
        await error_of(fs.fsync(handle))
        if changed:
            theirs = await other.open(attr.ino, writable=True)
            await other.write(theirs, 0, b"newer")
            await other.fsync(theirs)
        setattr(leader.chunks, fault, False)
        await trio.sleep(5)
        if changed:
            assert await error_of(fs.fsync(handle)) == errno.EIO
        await fs.fsync(handle)
        assert await read_file(other, attr.ino) == (b"newer" if changed else LARGE)


@pytest.mark.parametrize("call", ["write", "append"])
async def test_a_write_that_is_refused_at_the_limit_has_no_effect(call, monkeypatch):
    monkeypatch.setattr(dirty, "MAX_DIRTY", len(LARGE) - 1)
    async with two_clients() as (leader, fs, other):
        attr, handle = await fs.create(1, b"f", 0o644)
        leader.chunks.broken = True
        await fs.write(handle, 0, LARGE)
        refused = fs.append(handle, b"no") if call == "append" else fs.write(handle, 0, b"no")
        assert await error_of(refused) == errno.EIO
        leader.chunks.broken = False
        await fs.fsync(handle)
        assert await read_file(other, attr.ino) == LARGE


async def test_a_follower_never_reads_an_append_at_its_provisional_offset():
    async with two_clients() as (_, fs, other):
        ino = await write_file(fs, 1, b"log", b"")
        follower = await fs.open(ino)
        fs.rpc.delay = 0.01
        seen = b""

        async def log(client, word, pause):
            handle = await client.open(ino, writable=True)
            for n in range(40):
                await client.append(handle, b"%s %d\n" % (word, n))
                if client is other:
                    await client.flush(handle)
                await trio.sleep(pause)
            await client.release(handle)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(log, fs, b"first", 0.007)
            nursery.start_soon(log, other, b"the second", 0.03)
            while nursery.child_tasks:
                seen += bytes(await fs.read(follower, len(seen), 65536))
                await trio.sleep(0.002)
        whole = await read_file(fs, ino)
        assert len(seen) > len(whole) // 2
        assert whole.startswith(seen)


async def test_the_size_never_counts_an_append_twice():
    async with two_clients() as (_, fs, _), trio.open_nursery() as nursery:
        attr, handle = await fs.create(1, b"log", 0o644)
        await fs.append(handle, b"record")
        fs.rpc.lose_answer = 1.0
        nursery.start_soon(fs.fsync, handle)
        await trio.sleep(0.1)
        fs.rpc.lose_answer = 0.0
        await fs.session.refresh()
        await fs.append(handle, b"next")
        assert (await fs.getattr(attr.ino)).size == 10


LOSS_CALLS = {
    "write": lambda fs, handle: fs.write(handle, 0, b"x"),
    "append": lambda fs, handle: fs.append(handle, b"x"),
    "ftruncate": lambda fs, handle: fs.setattr(fs.handles.file(handle).ino, size=0, through=handle),
    "close": lambda fs, handle: fs.flush(handle),
    "fsync": lambda fs, handle: fs.fsync(handle),
}


@pytest.mark.parametrize("first", LOSS_CALLS)
@pytest.mark.parametrize("second", LOSS_CALLS)
async def test_each_handle_reports_a_loss_until_its_fsync_and_later_handles_do_not(first, second):
    async with two_clients() as (_, fs, _):
        attr, one = await fs.create(1, b"f", 0o644)
        await fs.write(one, 0, b"lost")
        fs.files.errors.discard_writes(fs.handles.file(one).file, "a test")
        two = await fs.open(attr.ino, writable=True)  # before any report
        for handle, call in ((one, first), (two, second)):
            assert await error_of(LOSS_CALLS[call](fs, handle)) == errno.EIO
            if call != "fsync":
                assert await error_of(fs.fsync(handle)) == errno.EIO
            await LOSS_CALLS[call](fs, handle)
        three = await fs.open(attr.ino, writable=True)
        await LOSS_CALLS[first](fs, three)
        for handle in (one, two, three):
            await fs.release(handle)
        assert not fs.files.errors.losses


async def stream(fs, handle, windows):
    """Write so fast that no data becomes old; return the most bytes that were uncommitted."""
    most = 0
    for number in range(windows):
        await fs.write(handle, number * WINDOW, bytes([number + 1]) * WINDOW)
        most = max(most, fs.files.dirty.size)
        await trio.sleep(0.05)
    return most


async def test_a_stream_is_committed_before_its_writer_reaches_the_limit(monkeypatch):
    monkeypatch.setattr(dirty, "MAX_DIRTY", 6 * WINDOW)
    async with two_clients() as (_, fs, other):
        attr, handle = await fs.create(1, b"f", 0o644)
        assert await stream(fs, handle, 8) <= 3 * WINDOW
        assert (await other.getattr(attr.ino)).size == 6 * WINDOW


@pytest.mark.parametrize(("size", "pause"), [(64 << 10, 0), (1 << 20, 0), (1 << 20, 0.047)])
async def test_the_commits_of_a_stream_cut_no_window(monkeypatch, size, pause):
    monkeypatch.setattr(dirty, "MAX_DIRTY", (24 if pause else 6) * WINDOW)
    async with two_clients() as (leader, fs, _):
        _, handle = await fs.create(1, b"f", 0o644)
        for offset in range(0, 8 * WINDOW, size):
            await fs.write(handle, offset, b"x" * size)
            await trio.sleep(pause)
        assert fs.files.commits.count
        await fs.fsync(handle)
        assert len(leader.chunks.stored) == 1


async def test_a_stream_loses_nothing_if_its_background_commit_fails(monkeypatch):
    monkeypatch.setattr(dirty, "MAX_DIRTY", 6 * WINDOW)
    async with two_clients() as (leader, fs, other):
        attr, handle = await fs.create(1, b"f", 0o644)
        leader.chunks.broken = True
        await stream(fs, handle, 3)
        assert await error_of(fs.write(handle, 0, b"no")) == errno.EIO
        leader.chunks.broken = False
        await fs.fsync(handle)
        assert await read_file(other, attr.ino) == b"\1" * WINDOW + b"\2" * WINDOW + b"\3" * WINDOW
