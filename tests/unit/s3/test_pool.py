"""`IdlePool` on a virtual clock."""

import contextlib
from functools import partial

import pytest
import trio
from trio.testing import MockClock

from dfs.client.pool import IDLE_TIMEOUT
from dfs.errors import NoQuorum
from dfs.s3.errors import S3Error
from dfs.s3.volumes import GatewayPool


def timeline(*uses, limit=9, fails_after=None):
    """The events for uses of the form (key, start, duration, renew). Opening takes a second."""
    events = []

    def note(text):
        events.append((trio.current_time(), text))

    async def background():
        if fails_after is not None:
            await trio.sleep(fails_after)
            raise NoQuorum

    @contextlib.asynccontextmanager
    async def opener(key):
        note(f"open {key}")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(background)
            await trio.sleep(1)
            yield key
        note(f"close {key}")

    async def use(pool, key, start, duration, renew=True):
        await trio.sleep(start)
        try:
            async with pool.use(key, partial(opener, key), renew=renew) as value:
                assert value == key
                await trio.sleep(duration)
        except S3Error as e:
            note(e.status)

    async def main():
        async with trio.open_nursery() as nursery:
            pool = GatewayPool(nursery, limit)
            for arguments in uses:
                nursery.start_soon(use, pool, *arguments)
        assert len(pool) == 0

    trio.run(main, clock=MockClock(autojump_threshold=0))
    return events


def test_users_share_a_resource_until_it_is_idle():
    uses = ("a", 0, 1), ("a", 0, 1), ("a", 30, 1), ("a", 50, 1, False)
    assert timeline(*uses) == [(0, "open a"), (30 + IDLE_TIMEOUT, "close a")]


def test_a_resource_outlasts_its_last_user():
    assert timeline(("a", 0, 500)) == [(0, "open a"), (501, "close a")]


def test_the_least_recently_used_resource_makes_room():
    events = timeline(("a", 0, 0), ("b", 2, 7), ("a", 4, 0), ("c", 6, 0), limit=2)
    assert events[3:] == [
        (10, "close b"),
        (4 + IDLE_TIMEOUT, "close a"),
        (6 + IDLE_TIMEOUT, "close c"),
    ]


@pytest.mark.parametrize("after", [0.5, 5], ids=["opening", "open"])
def test_a_failure_reaches_all_users_and_is_not_remembered(after):
    events = timeline(("a", 0, 9), ("a", 0, 9), ("a", 20, 9), fails_after=after)
    assert events == [(0, "open a"), (after, 503), (after, 503), (20, "open a"), (20 + after, 503)]
