"""Long watches end together, in groups of a bounded size."""

import trio

from dfs.base.clock import SystemClock
from dfs.metadata.leader.view.watch_groups import MAX_MEMBERS, WatchGroups


async def test_a_watch_is_never_extended_and_only_a_long_one_is_shortened():
    groups = WatchGroups(SystemClock())
    assert groups.join(3) == 3
    await trio.sleep(0.5)
    assert [groups.join(wait) for wait in (0, 0.5, 2.25, 3)] == [0, 0.5, 2.25, 2.5]
    await trio.sleep(1)
    assert groups.join(3) == 3


async def test_a_full_group_takes_no_more_watches():
    groups = WatchGroups(SystemClock())
    groups.join(3)
    await trio.sleep(0.5)
    assert [groups.join(3) for _ in range(MAX_MEMBERS)] == [2.5] * (MAX_MEMBERS - 1) + [3]
