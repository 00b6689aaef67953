"""An operation that is cancelled in flight takes effect once or not at all."""

import contextlib
from math import inf

import pytest
import trio

from dfs.client.data.filelocks import LockSpec
from dfs.client.data.writing.writebuffer import WINDOW
from dfs.errors import FsError
from tests.unit.client.support import filesystem, new_leader, read_file, write_file

pytestmark = pytest.mark.full
DELAY = 0.1  # seconds per request


@contextlib.asynccontextmanager
async def slow_file(initial=b"AAAA", **options):
    """Yield a slow client, another client, and the inode and handle of an open file."""
    leader = new_leader()
    async with filesystem(leader, **options) as fs, filesystem(leader, seed=1) as other:
        ino = await write_file(fs, 1, b"file", initial)
        handle = await fs.open(ino, writable=True)
        await fs.read(handle, 0, 99)
        fs.rpc.delay = DELAY
        yield fs, other, ino, handle


async def cancel(operation, after=DELAY / 2):
    with trio.move_on_after(after) as caller:
        await operation
    assert caller.cancelled_caught


# Each operation follows a write of "BB" behind "AAAA", and has these contents as its result.
OPERATIONS = {
    "truncate": (lambda fs, ino, _: fs.setattr(ino, size=1), b"A"),
    "chmod": (lambda fs, ino, _: fs.setattr(ino, mode=0o600), b"AAAABB"),
    "fsync": (lambda fs, _, handle: fs.fsync(handle), b"AAAABB"),
    "copy": (lambda fs, _, handle: fs.copy(handle, 3, handle, 6, 2), b"AAAABBAB"),
    "write": (lambda fs, _, handle: fs.write(handle, 5, b"C"), b"AAAABC"),
    "rename": (lambda fs, *_: fs.rename(1, b"file", 1, b"new"), b"AAAABB"),
    "create": (lambda fs, *_: fs.create(1, b"file", 0o644, exclusive=False, truncate=True), b""),
}


@pytest.mark.parametrize("deadline", [30, inf])
@pytest.mark.parametrize("append", [False, True])
@pytest.mark.parametrize("name", OPERATIONS)
async def test_all_clients_see_the_old_or_the_new_contents(name, append, deadline):
    operation, result = OPERATIONS[name]
    for requests in (0, 0.5, 1.5, 2.5, 3.5):
        async with slow_file(deadline=deadline) as (fs, other, ino, handle):
            await (fs.append(handle, b"BB") if append else fs.write(handle, 4, b"BB"))
            with trio.move_on_after(requests * DELAY):
                await operation(fs, ino, handle)
            await trio.sleep(2 * DELAY)
            size, seen = (await fs.getattr(ino)).size, bytes(await fs.read(handle, 0, 99))
            assert seen in (b"AAAABB", result)
            assert size == len(seen)
            await fs.append(handle, b"!")
            await fs.fsync(handle)
            assert await read_file(other, ino) == seen + b"!"
            assert fs.files.statistics()["uncommitted"] == 0


@pytest.mark.parametrize("again", ["write", "append", "truncate"])
async def test_the_next_change_follows_a_cancelled_truncation(again):
    data = b"BB"
    async with slow_file() as (fs, other, ino, handle):
        await fs.write(handle, 4, data)
        await cancel(fs.setattr(ino, size=0), after=1.5 * DELAY)  # The write is committed first.
        if again == "truncate":
            await fs.setattr(ino, size=6)
        else:
            await (fs.write(handle, 4, data) if again == "write" else fs.append(handle, data))
        await fs.fsync(handle)
        wanted = {"write": bytes(4) + data, "append": data, "truncate": bytes(6)}
        assert await read_file(other, ino) == wanted[again]


async def test_a_truncation_that_was_cancelled_before_it_was_sent_never_happens():
    async with slow_file(deadline=inf) as (fs, other, ino, handle):
        await fs.write(handle, 4, b"BB")
        await cancel(fs.setattr(ino, size=0))
        await trio.sleep(5)
        assert await read_file(other, ino) == b"AAAABB"


async def lose_replies_after_the_write(fs):
    await trio.sleep(1.5 * DELAY)
    fs.rpc.lose_answer = 1


async def test_a_truncation_whose_reply_is_lost_does_not_bring_back_cut_writes():
    async with slow_file(deadline=2) as (fs, other, ino, handle):
        await fs.write(handle, 4, b"BB")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lose_replies_after_the_write, fs)
            with pytest.raises(FsError):
                await fs.setattr(ino, size=0)
        fs.rpc.lose_answer = 0
        await trio.sleep(10)
        assert await read_file(other, ino) == b""
        with contextlib.suppress(FsError):  # The session was lost.
            await fs.fsync(handle)


async def test_an_append_is_not_repeated_after_a_second_cancellation():
    async with slow_file() as (fs, other, ino, handle):
        await fs.append(handle, b"BB")
        await cancel(fs.fsync(handle))
        await cancel(fs.fsync(handle), after=DELAY / 4)
        await fs.fsync(handle)
        assert await read_file(other, ino) == b"AAAABB"


@pytest.mark.parametrize("cancelled", [False, True])
async def test_a_large_append_does_not_repeat_a_small_one_in_flight(cancelled):
    async with slow_file(b"") as (fs, other, ino, handle):
        await fs.append(handle, b"head")
        async with trio.open_nursery() as nursery:
            if cancelled:
                await cancel(fs.fsync(handle))
            else:
                nursery.start_soon(fs.fsync, handle)
                await trio.sleep(DELAY / 2)
            await fs.append(handle, bytes(WINDOW))
        await fs.fsync(handle)
        found = await read_file(other, ino)
        assert (found[:8], len(found)) == (b"head" + bytes(4), WINDOW + 4)


async def test_a_cancelled_close_releases_the_file_and_all_its_locks():
    specs = LockSpec(1), LockSpec(1, flock=True)
    async with slow_file() as (fs, other, ino, handle):
        for spec in specs:
            await fs.lock(handle, spec)
        await fs.write(handle, 4, b"BB")
        await cancel(fs.release(handle))
        with trio.fail_after(10):
            for spec in specs:
                await other.lock(await other.open(ino, writable=True), spec)
        await trio.sleep(1)
        assert not fs.files.is_open(ino)
        assert not fs.session.locks.any_held
        assert await read_file(other, ino) == b"AAAABB"
