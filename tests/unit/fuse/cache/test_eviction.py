"""A mount is remounted only when that is necessary and may help.

A remount makes the kernel evict unused inodes. A kernel that can prune single inodes needs none.
"""

from types import SimpleNamespace

import pytest
import trio

from dfs.fuse.cache import eviction
from dfs.fuse.processes.remount import remount


@pytest.mark.parametrize(
    ("can_prune", "sizes", "expected"),
    [
        (True, [500], []),
        (False, [100, 101, 5, 90, 102], [101, 102]),
        # The first remount frees nothing, so the next waits for half a budget of growth.
        (False, [120, 120, 170, 171], [120, 171]),
    ],
)
async def test_remounts_follow_the_size_of_the_table(monkeypatch, can_prune, sizes, expected):
    """The table has one of `sizes` at each check. `expected` are those that cause a remount."""
    inodes = SimpleNamespace(used=0, freed=0, budget=100)
    remounts = []

    async def attempt_remount(*_):
        remounts.append(inodes.used)
        raise OSError("no process can be started")

    monkeypatch.setattr(eviction, "run_visitor", attempt_remount)
    async with trio.open_nursery() as nursery:
        invalidator = SimpleNamespace(can_prune=can_prune)
        nursery.start_soon(eviction.evict_by_remounting, inodes, invalidator, "m", "0:1")
        await trio.sleep(eviction.INTERVAL / 2)
        for size in sizes:
            inodes.freed += max(0, inodes.used - size)
            inodes.used = size
            await trio.sleep(eviction.INTERVAL)
        nursery.cancel_scope.cancel()
    assert remounts == expected


def test_another_file_system_at_the_mount_point_is_left_alone(tmp_path, monkeypatch):
    monkeypatch.setattr("dfs.system.linux.reconfigure", lambda _: pytest.fail("remounted"))
    assert "another file system" in remount(str(tmp_path), "0:0")
