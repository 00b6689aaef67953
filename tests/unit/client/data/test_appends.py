"""Concurrent appends of several clients each appear once, whole and in order."""

import random

import pytest
import trio

from dfs.client.data.filelocks import LockSpec
from dfs.errors import FsError
from tests.unit.client.support import VOLUME, filesystem, new_leader, read_file, write_file

pytestmark = pytest.mark.full


def lines(who, count, size=1):
    return [b"%d:%d %s\n" % (who, n, b"x" * size) for n in range(count)]


def judge(content, wanted, *, excused=()):
    """Every writer's lines are there once and in order."""
    found = content.splitlines(keepends=True)
    for mine in wanted:
        missing = [line for line in mine if line not in found and line not in excused]
        assert not missing
        theirs = [line for line in found if line in mine]
        assert theirs == [line for line in mine if line in theirs]
    assert len(found) == len(set(found)) == sum(line in found for mine in wanted for line in mine)


@pytest.mark.parametrize("size", [1, 700, 3000])
@pytest.mark.parametrize("sync", [True, False])
async def test_concurrent_appends_lose_nothing_and_all_finish(size, sync):
    leader = new_leader()
    wanted = [lines(who, 40, size) for who in range(4)]
    async with filesystem(leader, seed=9) as fs:
        ino = await write_file(fs, 1, b"log", b"")

        async def write(who):
            rnd = random.Random(who)
            async with filesystem(leader, seed=who) as own:
                handle = await own.open(ino, writable=True)
                for line in wanted[who]:
                    await own.append(handle, line)
                    if sync:
                        began = trio.current_time()
                        await own.fsync(handle)
                        assert trio.current_time() - began < 2
                    await trio.sleep(rnd.random() * 0.3 * (not sync))
                await own.release(handle)

        async with trio.open_nursery() as nursery:
            for who in range(4):
                nursery.start_soon(write, who)
        judge(await read_file(fs, ino), wanted)


async def test_an_append_lands_after_the_earlier_appends_of_other_clients():
    leader = new_leader()
    async with filesystem(leader) as a, filesystem(leader, seed=1) as b:
        ino = await write_file(a, 1, b"log", b"0")
        one, two = await a.open(ino, writable=True), await b.open(ino, writable=True)
        assert await a.append(one, b"a") == 1
        assert await b.append(two, b"b") == 1
        await b.flush(two)
        assert await a.append(one, b"A") == 2  # as far as it knows
        assert bytes(await a.read(one, 0, 10)) == b"0baA"
        assert (await a.getattr(ino)).size == 4
        await a.write(one, 1, b"B")
        await a.append(one, b"c")
        await a.write(one, 4, b"C!")
        await a.flush(one)
        assert await read_file(b, ino) == b"0BaAC!"
        await b.setattr(ino, size=1)  # a log that begins anew
        await a.append(one, b"z")
        await a.flush(one)
        assert await read_file(b, ino) == b"0z"
        await a.append(one, b"y")
        await a.setattr(ino, size=2)
        await a.append(one, b"x")
        await a.release(one)
        await b.release(two)
        assert await read_file(b, ino) == b"0zx"


async def test_an_append_split_into_two_requests_stays_contiguous():
    """The kernel splits a write at a page boundary, and a commit may happen between the parts."""
    leader = new_leader()
    async with filesystem(leader) as a, filesystem(leader, seed=1) as b:
        ino = await write_file(a, 1, b"log", b"")
        one, two = await a.open(ino, writable=True), await b.open(ino, writable=True)

        async def others():
            await a.flush(await a.open(ino))
            await b.append(two, b"other")
            await b.fsync(two)

        async with trio.open_nursery() as nursery:
            await a.append(one, b"begin ", more=True)
            nursery.start_soon(others)
            await trio.sleep(0.1)
            await a.append(one, b"end")
        await a.fsync(one)
        assert await read_file(b, ino) in (b"begin endother", b"otherbegin end")
        began = trio.current_time()
        await a.append(one, b"whole", more=True)  # which the client cannot know
        await a.fsync(one)
        assert trio.current_time() - began < 0.1
        await a.append(one, b"!", more=True)
        await a.read(one, 0, 100)
        assert (await read_file(b, ino)).endswith(b"whole!")
        await a.release(one)
        await b.release(two)


@pytest.mark.parametrize("call", ["close", "unlock", "rename", "copy", "page"])
async def test_a_call_of_another_process_does_not_cut_a_split_append(call):
    leader = new_leader()
    async with filesystem(leader) as a, filesystem(leader, seed=1) as b:
        directory = await a.mkdir(1, b"logs", 0o755)
        ino = await write_file(a, directory.ino, b"log", b">")
        _, copy = await a.create(1, b"copy", 0o644)
        await b.session.refresh(ino)
        one = await a.open(ino, writable=True)
        two = await b.open(ino, writable=True)
        calls = {
            "close": lambda: a.flush(one),
            "unlock": lambda: a.unlock(one, LockSpec(owner=7)),
            "rename": lambda: a.rename(1, b"logs", 1, b"moved"),
            "copy": lambda: a.copy(one, 0, copy, 0, 1),
            "page": lambda: a.write(one, 0, b">", cached=True),
        }

        async def others():
            await calls[call]()
            await a.files.writeback.commit_all()
            await b.append(two, b"other")
            await b.fsync(two)

        async with trio.open_nursery() as nursery:
            await a.append(one, b"begin ", more=True)
            nursery.start_soon(others)
            await trio.sleep(0.1)
            await a.append(one, b"end")
        await a.fsync(one)
        assert await read_file(a, ino) == b">begin endother"


@pytest.mark.parametrize("cause", ["stall", "full buffer"])
async def test_a_split_append_outlasts_the_write_back(cause):
    leader = new_leader()
    rest = b"." * (64 << 10)
    async with filesystem(leader) as a, filesystem(leader, seed=1) as b:
        ino = await write_file(a, 1, b"log", b">")
        await b.session.refresh(ino)
        one = await a.open(ino, writable=True)
        two = await b.open(ino, writable=True)
        a.files.commits.find_append_end = lambda _file: None  # The writer keeps the inode's lock.
        await a.append(one, b"begin", more=True)
        if cause == "stall":
            await trio.sleep(10)
        else:
            a.files.dirty.allowance.limit = 1000
        await a.append(one, rest, more=True)
        await b.append(two, b"other")
        await b.fsync(two)
        await a.fsync(one)
        assert await read_file(a, ino) == b">otherbegin" + rest


async def test_large_appends_are_whole():
    leader = new_leader()
    parts = [bytes([65 + n]) * 3_000_001 for n in range(4)]
    async with filesystem(leader) as a, filesystem(leader, seed=1) as b:
        ino = await write_file(a, 1, b"log", b"")

        async def write(fs, mine):
            handle = await fs.open(ino, writable=True)
            for part in mine:
                await fs.append(handle, part)
            await fs.release(handle)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(write, a, parts[:2])
            nursery.start_soon(write, b, parts[2:])
        content = await read_file(b, ino)
        assert len(content) == sum(map(len, parts))
        assert all(part in content for part in parts)


@pytest.mark.parametrize("seed", range(6))
async def test_a_lost_answer_doubles_nothing(seed):
    """Sessions end during commits. The line of a writer that gets EIO appears at most once."""
    leader, rnd = new_leader(), random.Random(seed)
    wanted, excused = [lines(who, 60) for who in range(2)], set()
    async with filesystem(leader, seed=9) as fs:
        ino = await write_file(fs, 1, b"log", b"")

        async def write(who):
            async with filesystem(leader, seed=who, deadline=3.0) as own:
                handle = await own.open(ino, writable=True)
                for line in wanted[who]:
                    own.rpc.lose_answer = 0.4
                    if rnd.random() < 0.1:
                        own.rpc.lose_answer = 1.0  # the commit is executed, but its reply is lost
                    try:
                        await own.append(handle, line)
                        await own.fsync(handle)
                    except FsError:
                        excused.add(line)
                    if rnd.random() < 0.05:
                        leader.fence(VOLUME, own.session.sid)
                own.rpc.lose_answer = 0.0
                for _ in range(5):
                    try:
                        await own.fsync(handle)
                    except FsError:
                        await trio.sleep(1)
                await own.release(handle)

        async with trio.open_nursery() as nursery:
            for who in range(2):
                nursery.start_soon(write, who)
        judge(await read_file(fs, ino), wanted, excused=excused)
    assert excused


async def test_an_unknown_outcome_is_reported_to_every_appender():
    leader = new_leader()
    async with filesystem(leader, seed=9) as fs, filesystem(leader, deadline=3.0) as own:
        ino = await write_file(fs, 1, b"log", b"")
        handles = [await own.open(ino, writable=True) for _ in range(4)]
        for n, handle in enumerate(handles):
            await own.append(handle, b"%d" % n)
        own.rpc.lose_answer = 1.0  # the commit is executed, but its reply is lost
        with pytest.raises(FsError):  # it may be there, or come yet
            await own.fsync(handles[0])
        leader.fence(VOLUME, own.session.sid)
        leader.checkpoint(VOLUME)  # The journal no longer tells either.
        own.rpc.lose_answer = 0.0
        await trio.sleep(5)
        asks = own.fsync, own.flush, own.flush, own.fsync
        for ask, handle in zip(asks, handles, strict=True):
            with pytest.raises(FsError):
                await ask(handle)
        for handle in handles[1:3]:  # The result of a close may have reached nobody.
            with pytest.raises(FsError):
                await own.fsync(handle)
        for handle in handles:
            await own.append(handle, b"!")
            await own.fsync(handle)
            await own.release(handle)
        assert await read_file(fs, ino) == b"0123!!!!"
