"""Loans of an `IdlePool`. The tests of the S3 gateway cover `use`."""

import contextlib

import trio

from dfs.client.pool import IDLE_TIMEOUT, IdlePool

OPENING_TAKES = 1  # seconds
IDLE = 5  # seconds from the last release of a resource to its retirement


class Resource:
    times_closed = 0


@contextlib.asynccontextmanager
async def open_resource():
    await trio.sleep(OPENING_TAKES)
    resource = Resource()
    yield resource
    resource.times_closed += 1


async def borrow(pool):
    """Return the pool's resource, and the function that releases it."""
    return await pool.lend("key", open_resource, idle=IDLE)


async def test_lent_resource_retires_only_after_its_last_release():
    async with trio.open_nursery() as nursery:
        pool = IdlePool(nursery)
        with trio.move_on_after(OPENING_TAKES / 2):  # A cancelled borrower must not count.
            await borrow(pool)
        resource, release_first = await borrow(pool)
        same_resource, release_second = await borrow(pool)

        await trio.sleep(2 * IDLE_TIMEOUT)
        assert pool.peek("key") is resource
        release_first()

        await trio.sleep(2 * IDLE_TIMEOUT)
        assert pool.peek("key") is same_resource
        release_second()

        await trio.sleep(IDLE - 1)
        assert same_resource.times_closed == 0
        await trio.sleep(2)
        assert same_resource.times_closed == 1


async def test_forced_retirement_closes_resources_that_are_still_lent():
    with trio.fail_after(10):
        async with trio.open_nursery() as nursery:  # It ends when all resources are closed.
            pool = IdlePool(nursery)
            retired, _release = await borrow(pool)
            pool.retire("key")
            current, _release = await borrow(pool)
            assert retired.times_closed == 0
            pool.retire_all(force=True)
    assert retired.times_closed == current.times_closed == 1
