"""Warm-up: reads after an open and after a checkpoint find their tree nodes at hand."""

import contextlib
import random
from collections import namedtuple

import pytest
import trio

from dfs.client.posix.attributes import get_inode, patch_inode
from dfs.client.session.session import Session
from dfs.client.session.view.warmup import CACHE_DIVISOR, DROP_UNUSED_AFTER, WARMUP_TIMEOUT
from dfs.errors import Corrupt, FsError
from dfs.volume import effects as fx
from dfs.volume import items
from dfs.volume.trees.nodecache import NodeCache
from tests.unit.client.support import VOLUME, new_leader

pytestmark = pytest.mark.full

FIRST_INO = 1000
COUNT = 400

Read = namedtuple("Read", "found fetches")
Timing = namedtuple("Timing", "total slowest_read")


def fill(first, count=COUNT, size=3):
    """Inodes, each with an extended attribute of 2 KiB: some four of them in a leaf."""

    def op(txn):
        for ino in range(first, first + count):
            txn.put(items.inode_key(ino), items.Inode(items.REG, 0o644, size=size).encode())
            txn.put(items.xattr_key(ino, b"a"), items.encode_xattr(bytes(2000)))

    return op


def sizes(first, count=COUNT):
    """An operation that returns the set of the sizes of these inodes."""

    def op(txn):
        values = [txn.get(items.inode_key(ino)) for ino in range(first, first + count)]
        return {items.Inode.decode(value).size for value in values if value is not None}

    return op


@contextlib.asynccontextmanager
async def opened(leader, *, warm=True, seed=1, budget=64 << 20):
    async with trio.open_nursery() as nursery:
        session = Session(leader.client(seed=seed), VOLUME)
        await nursery.start(session.run)
        if budget:
            session.nodes = NodeCache(budget)
        if warm:
            nursery.start_soon(session.keep_warm)
            await session.wait_warm()
        yield session
        await session.close()
        nursery.cancel_scope.cancel()


async def filled(count=COUNT):
    """A fake leader whose volume is all in the tree."""
    leader = new_leader()
    async with opened(leader, warm=False) as session:
        await session.transact(fill(FIRST_INO, count))
    leader.checkpoint(VOLUME)
    return leader


async def read(leader, session, op):
    """What the operation returns, and how often it had to ask for nodes."""
    before = leader.blobs.gets
    found = await session.read(op)
    return Read(found, fetches=leader.blobs.gets - before)


async def test_a_volume_that_was_just_opened_is_read_without_a_wait():
    leader = await filled()
    async with opened(leader, warm=False) as session:
        assert (await read(leader, session, sizes(FIRST_INO))).fetches > 3
    async with opened(leader) as session:
        assert await read(leader, session, sizes(FIRST_INO)) == Read({3}, fetches=0)
        assert session.statistics()["warmed"] == session.statistics()["fetched"]


async def test_a_long_journal_is_applied_without_a_round_trip_for_each_entry():
    leader = await filled()
    rng = random.Random(1)
    chmod = (items.F_MODE, fx.SET, 0o600)
    inos = rng.sample(range(FIRST_INO, FIRST_INO + COUNT), 150)
    async with opened(leader) as session:
        for ino in inos:
            await session.transact(lambda txn, ino=ino: patch_inode(txn, ino, chmod))
    before = leader.blobs.gets
    async with opened(leader, warm=False, budget=0) as session:
        assert leader.blobs.gets - before < 10
        found = await session.read(lambda txn: {get_inode(txn, ino).mode for ino in inos})
        assert found == {0o600}


async def test_unused_nodes_are_dropped_after_a_while():
    leader = await filled()
    async with opened(leader) as session:
        await read(leader, session, sizes(FIRST_INO, count=100))
        held = len(session.nodes)
        await trio.sleep(DROP_UNUSED_AFTER + 1)
        assert 10 < len(session.nodes) < held / 2
        assert session.nodes.used == sum(
            session.nodes.get(name).cost for name in leader.blobs.stored if name in session.nodes
        )
        assert await read(leader, session, sizes(FIRST_INO, count=100)) == Read({3}, fetches=0)
        found, asked = await read(leader, session, sizes(FIRST_INO))
        assert found == {3}
        assert asked > 0


async def test_a_sequential_reader_waits_only_for_the_next_nodes():
    leader = await filled(4 * COUNT)
    real = leader.blobs.get_many
    asked = []

    async def slow(hashes, *, timeout=10):
        asked.extend(hashes)
        await trio.sleep(0.001 * len(list(hashes)))
        return await real(hashes)

    took = []
    for warm in (False, True):
        async with opened(leader, warm=warm) as session:
            session.nodes.clear()
            leader.blobs.get_many = slow
            asked.clear()
            began = trio.current_time()
            slowest = 0.0
            for ino in range(FIRST_INO, FIRST_INO + 4 * COUNT):
                before = trio.current_time()
                assert await session.read(sizes(ino, count=1)) == {3}
                slowest = max(slowest, trio.current_time() - before)
                await trio.sleep(0.001)  # the reader has something to do, too
            took.append(Timing(trio.current_time() - began, slowest))
            leader.blobs.get_many = real
            assert len(asked) == len(set(asked))  # nothing twice
    cold, warmed = took
    assert warmed.total < cold.total * 0.9
    assert warmed.slowest_read < cold.slowest_read / 2


async def test_nodes_beyond_the_budget_are_fetched_on_demand():
    leader = await filled(4 * COUNT)
    budget = len(b"".join(leader.blobs.stored.values())) // 2
    async with opened(leader, budget=budget) as session:
        assert budget / CACHE_DIVISOR / 2 < session.nodes.used < budget
        newest = sizes(FIRST_INO + 4 * COUNT - 20, count=20)
        assert (await read(leader, session, newest)).fetches == 0
        found, asked = await read(leader, session, sizes(FIRST_INO, count=60))
        assert found == {3}
        assert asked > 0


@pytest.mark.parametrize("warm", [True, False])
async def test_a_checkpoint_delays_no_read(warm):
    leader = await filled()
    async with opened(leader, warm=warm) as session:
        await session.transact(fill(FIRST_INO, size=4))
        leader.checkpoint(VOLUME)
        await trio.sleep(2)
        assert session.view.root == leader.volumes[VOLUME].root
        assert session.view.statistics()["overlay"] == 0
        found, asked = await read(leader, session, sizes(FIRST_INO))
        assert found == {4}
        assert (asked == 0) is warm


async def test_a_view_eventually_switches_trees_even_if_prefetching_fails():
    leader = await filled()
    async with opened(leader) as session:
        await session.transact(fill(FIRST_INO, size=4))
        real = leader.blobs.get_many

        async def hang(hashes, *, timeout=10):
            await trio.sleep(1000)

        leader.blobs.get_many = hang
        leader.checkpoint(VOLUME)
        await trio.sleep(WARMUP_TIMEOUT / 2)
        assert session.view.root != leader.volumes[VOLUME].root
        assert await session.read(sizes(FIRST_INO)) == {4}  # of the old tree, and what came since
        await trio.sleep(WARMUP_TIMEOUT)
        leader.blobs.get_many = real
        assert session.view.root == leader.volumes[VOLUME].root
        assert await session.read(sizes(FIRST_INO)) == {4}


async def test_a_volume_that_changes_all_the_time_is_not_held_up():
    leader = await filled()
    async with opened(leader) as session:
        roots = []
        for n in range(round(WARMUP_TIMEOUT / 0.2) + 5):
            await session.transact(fill(FIRST_INO + n, count=1, size=4))
            if n in (0, 20):
                leader.checkpoint(VOLUME)
                roots.append(leader.volumes[VOLUME].root)
            await trio.sleep(0.2)
            assert session.statistics()["warmed"] == session.statistics()["fetched"]
            if n == 19:
                assert session.view.root not in roots
            if n == 22:
                assert session.view.root == roots[0]  # what came next found it waiting
                before = session.statistics()["warmed"]
        assert session.statistics()["warmed"] == before
        await trio.sleep(5)
        assert session.view.root == roots[1]


async def test_a_busy_client_follows_frequent_checkpoints_with_a_warm_cache():
    leader = await filled()
    async with opened(leader) as session:
        for n in range(30):
            await session.transact(fill(FIRST_INO + n, count=1, size=4))
            if n % 5 == 0:
                leader.checkpoint(VOLUME)
            await trio.sleep(0.2)
        assert session.view.root == leader.volumes[VOLUME].root
        assert len([*session.view.scan()]) > COUNT  # It would raise `Missing`.


@pytest.mark.parametrize(
    ("pause", "every"),  # seconds between changes, and between checkpoints
    [(0.2, 1.5 * WARMUP_TIMEOUT), (1, 1.5 * WARMUP_TIMEOUT), (0.2, WARMUP_TIMEOUT / 5)],
)
async def test_nodes_of_former_trees_do_not_stay(pause, every):
    """However long a volume is changed and read here and there: the memory of a mount is flat."""
    leader = await filled(4 * COUNT)
    async with opened(leader) as session:
        held = []
        for n in range(16):
            await session.transact(fill(FIRST_INO, 4 * COUNT, size=n))
            leader.checkpoint(VOLUME)
            for _ in range(round(every / pause)):
                await session.transact(fill(9000, count=1, size=n))
                await trio.sleep(pause)
            assert await session.read(sizes(FIRST_INO + n % 4 * COUNT, COUNT // 2)) == {n}
            await trio.sleep(0.1)  # The read-ahead arrives in the background.
            held.append(session.nodes.used)
        assert max(held) < 1.1 * max(held[:4])  # The reads repeat after four rounds.
        if every < WARMUP_TIMEOUT:
            # The journal answers the reads, because the view is always a checkpoint behind.
            assert held[-1] < held[0] / 10


async def test_nodes_that_are_lost_end_the_warm_up_not_the_session():
    leader = await filled()
    lost = dict(leader.blobs.stored)
    leader.blobs.stored.clear()
    async with opened(leader) as session:
        with pytest.raises(FsError, match="tree"):
            await session.read(sizes(FIRST_INO))
        leader.blobs.stored.update(lost)
        assert await session.read(sizes(FIRST_INO)) == {3}


async def test_another_session_does_not_move_to_the_tree_that_the_one_before_waited_for():
    leader = await filled()
    async with opened(leader) as session:
        await session.transact(fill(FIRST_INO, size=4))
        gate = trio.Event()
        real = leader.blobs.get_many

        async def wait(hashes, *, timeout=10):
            await gate.wait()
            return await real(hashes)

        leader.blobs.get_many = wait
        leader.checkpoint(VOLUME)
        await trio.sleep(1)
        first = leader.volumes[VOLUME].root
        leader.fence(VOLUME, session.sid)  # the next session begins at the newest checkpoint
        leader.checkpoint(VOLUME)
        await trio.sleep(1)
        gate.set()
        await trio.sleep(1)
        assert session.statistics()["opens"] == 2
        assert session.view.root == leader.volumes[VOLUME].root == first
        await session.transact(fill(FIRST_INO, size=5))
        leader.checkpoint(VOLUME)
        await trio.sleep(1)
        assert session.view.root == leader.volumes[VOLUME].root != first
        assert await session.read(sizes(FIRST_INO)) == {5}


async def test_the_cache_keeps_encoded_nodes_within_its_budget():
    leader = await filled()
    blobs = leader.blobs.stored
    cache = NodeCache(100_000)
    cache.keep(blobs)
    assert cache.used <= 100_000
    assert len(cache) < len(blobs)
    for name in [name for name in blobs if name in cache]:
        cache.get(name)
    assert cache.used == sum(cache.get(name).cost for name in blobs if name in cache)
    cache.keep({b"x" * 32: b"junk"})
    with pytest.raises(Corrupt, match="tree node"):
        cache.get(b"x" * 32)
