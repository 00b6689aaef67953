"""An open of a file that another client changed gets ESTALE once, and never twice.

ESTALE makes the kernel look the name up again, which refreshes its cached size, and retry the open.
A second ESTALE would reach the program. `opens` and `looked_up` take a thread ID (mostly 5 or 6)
and an inode number, where inode 0 means that the name is absent. `changed` takes inode numbers.
"""

import pytest
import trio

from dfs.fuse.cache.pages.stale_sizes import (
    ABSENT_RETRY_WINDOW,
    LATE_REPLY_WINDOW,
    MAX_TRACKED,
    RETRY_WINDOW,
    StaleSizes,
)
from dfs.fuse.cache.pidless import CAREFUL


def opens(sizes, thread, ino):
    """Act like `open`, and return whether it succeeds for this thread."""
    back = sizes.take_retry(thread, ino)
    if ino in sizes and not back:
        if not thread:
            sizes.expect_retry(thread)
        sizes.expect_reopen(thread, ino)
        return False
    return True


async def test_a_size_is_valid_from_its_fetch_until_the_next_change():
    sizes = StaleSizes()
    assert opens(sizes, 5, 1)
    for _ in range(3):
        sizes.changed(1)
        assert not opens(sizes, 5, 1)
        sizes.looked_up(5, 1)
        assert opens(sizes, 5, 1)
        assert opens(sizes, 6, 1)
    sizes.changed(1)
    assert not opens(sizes, 5, 1)
    assert opens(sizes, 5, 1)  # by /proc/self/fd: nothing was looked up
    assert not opens(sizes, 6, 1)
    await trio.sleep(RETRY_WINDOW)
    assert not opens(sizes, 6, 1)  # that one never came back


async def test_a_change_during_a_retry_applies_to_the_next_open():
    sizes = StaleSizes()
    sizes.changed(1)
    assert not opens(sizes, 5, 1)
    sizes.changed(1)
    sizes.looked_up(5, 1)
    assert opens(sizes, 5, 1)
    assert not opens(sizes, 5, 1)


async def test_a_new_size_is_in_doubt_while_another_thread_may_have_an_old_one():
    sizes = StaleSizes()
    assert not sizes.may_be_stale(1)
    sizes.changed(1)
    assert not opens(sizes, 5, 1)
    sizes.looked_up(5, 1)
    assert opens(sizes, 5, 1)
    assert sizes.may_be_stale(1)
    await trio.sleep(LATE_REPLY_WINDOW)
    assert not sizes.may_be_stale(1)


@pytest.mark.parametrize("inos", [(1, 1), (1, 2)])
@pytest.mark.parametrize("order", ["0011", "0101", "0110"])
async def test_threads_with_id_0_succeed_on_their_retry(inos, order):
    """Threads of other PID namespaces all have the ID 0."""
    sizes = StaleSizes()
    sizes.changed(1, 2)
    tried = [0, 0]
    for caller in map(int, order):
        if tried[caller]:
            sizes.looked_up(0, inos[caller])
        assert opens(sizes, 0, inos[caller]) or not tried[caller]
        tried[caller] += 1


async def test_a_thread_of_number_0_cannot_use_up_the_retry_of_another_one():
    sizes = StaleSizes()
    sizes.changed(1, 3)
    assert not opens(sizes, 0, 1)
    sizes.looked_up(0, 2, sizes.last_change)  # the name stands for another file now
    assert opens(sizes, 0, 2)  # another thread
    sizes.changed(2)
    assert opens(sizes, 0, 2)  # the retry
    assert not opens(sizes, 0, 3)  # this one was not looked up, so it is no retry
    await trio.sleep(CAREFUL)
    assert not sizes.names_uncached
    assert not opens(sizes, 0, 2)


async def test_the_number_of_remembered_entries_is_bounded():
    sizes = StaleSizes()
    sizes.changed(*range(2 * MAX_TRACKED))
    for ino in range(2 * MAX_TRACKED):
        assert not opens(sizes, 1, ino)
    assert len(sizes._reopens) == MAX_TRACKED
    assert opens(sizes, 1, 2 * MAX_TRACKED - 1)


async def test_a_retry_may_have_to_wait_for_the_cluster():
    sizes = StaleSizes()
    sizes.changed(1, 2)
    assert not opens(sizes, 5, 1)
    await trio.sleep(RETRY_WINDOW / 2)
    sizes.looked_up(5, 1)
    assert opens(sizes, 5, 1)
    sizes.expect_retry(5)
    await trio.sleep(RETRY_WINDOW / 2)
    sizes.looked_up(5, 0)  # there is nothing: so the program goes on to something else
    await trio.sleep(ABSENT_RETRY_WINDOW)
    assert not opens(sizes, 5, 2)


async def test_a_retry_is_recognized_after_a_pause_of_the_mount():
    """Its process was stopped, say; the kernel keeps the request until it goes on."""
    sizes = StaleSizes()
    sizes.changed(1, 2)
    assert not opens(sizes, 5, 1)
    sizes.expect_retry(6)
    sizes.looked_up(5, 1)
    sizes.looked_up(6, 2)
    await trio.sleep(RETRY_WINDOW / 2)
    assert opens(sizes, 5, 1)
    assert opens(sizes, 6, 2)
