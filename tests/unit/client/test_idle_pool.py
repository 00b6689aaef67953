"""Loans of an `IdlePool`. The tests of the S3 gateway cover `use`."""

import contextlib

import trio

from dfs.client.pool import IDLE_TIMEOUT, IdlePool


@contextlib.asynccontextmanager
async def opener():
    await trio.sleep(1)
    yield (events := [])
    events.append("closed")


async def test_lent_resource_retires_only_after_its_last_release():
    async with trio.open_nursery() as nursery:
        pool = IdlePool(nursery)
        with trio.move_on_after(0.5):  # a cancelled borrower must not count as a user
            await pool.lend("key", opener, 5)
        for events, release in [await pool.lend("key", opener, 5) for _ in range(2)]:
            await trio.sleep(2 * IDLE_TIMEOUT)
            assert pool.peek("key") is events
            release()
        await trio.sleep(4)
        assert events == []
        await trio.sleep(2)
        assert events == ["closed"]


async def test_forced_retirement_closes_resources_that_are_still_lent():
    with trio.fail_after(10):
        async with trio.open_nursery() as nursery:
            pool = IdlePool(nursery)
            retired, _ = await pool.lend("key", opener, 5)
            pool.retire("key")
            current, _ = await pool.lend("key", opener, 5)
            assert retired == []
            pool.retire_all(force=True)
    assert retired == current == ["closed"]
