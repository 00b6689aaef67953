"""With slow replicas, operations take longer but stay up to date."""

import errno

import pytest
import trio

from dfs.client.session.session import open_session
from dfs.client.session.view.freshness import FRESH_SECONDS
from dfs.errors import FsError
from tests.unit.client.session.size_counter import increment, size_of
from tests.unit.client.support import VOLUME, filesystem, new_leader


@pytest.mark.parametrize("delay", [2.0, 5.0])
async def test_answers_that_take_longer_than_a_view_is_fresh_are_used(delay):
    leader = new_leader()
    async with open_session(leader.client(), VOLUME) as session:
        session.cluster.rpc.delay = delay
        await trio.sleep(5)
        for count in range(1, 5):
            assert await session.transact(increment(7)) == count
            assert await session.read(size_of(7)) == count
        assert session.generation == 1
        assert not session.rights().fresh


async def test_a_slow_read_has_all_that_was_committed_before_it_began():
    leader = new_leader()
    async with (
        open_session(leader.client(seed=1), VOLUME) as slow,
        open_session(leader.client(seed=2), VOLUME) as quick,
    ):
        slow.cluster.rpc.delay = 2.0
        for count in range(1, 6):
            await quick.transact(increment(7))
            await trio.sleep(FRESH_SECONDS + 0.01)
            assert await slow.read(size_of(7)) == count
        slow.cluster.rpc.down = {1, 2, 3}
        await trio.sleep(FRESH_SECONDS + 0.01)
        with pytest.raises(FsError) as failed:
            await slow.read(size_of(7))
        assert failed.value.errno == errno.EIO


async def test_an_idle_session_spares_a_slow_leader_until_it_is_quick_again():
    leader = new_leader()

    async def watches(seconds):
        before = leader.calls.get("vol.watch", 0)
        await trio.sleep(seconds)
        return leader.calls["vol.watch"] - before

    async with open_session(leader.client(), VOLUME) as session:
        usual = await watches(20)
        session.cluster.rpc.delay = 0.5
        await trio.sleep(5)
        assert await watches(20) <= usual / 4
        assert session.in_touch
        session.cluster.rpc.delay = 0.0
        await trio.sleep(20)
        assert await watches(20) >= usual - 1
        assert session.rights().fresh


async def test_a_slow_holder_continues_after_it_has_returned_the_lease():
    leader = new_leader()
    leader.delegates = True
    async with filesystem(leader, delegate=True) as fs:
        session = fs.session
        while not session.rights().writable:
            await session.transact(increment(7))
        session.cluster.rpc.delay = 2.0
        async with trio.open_nursery() as nursery:

            async def visit():
                async with open_session(leader.client(seed=2), VOLUME):
                    await trio.sleep(40)
                nursery.cancel_scope.cancel()

            nursery.start_soon(visit)
            while True:
                await session.transact(increment(7))
                await trio.sleep(0.3)
        session.cluster.rpc.delay = 0.0
        assert session.generation == 1
