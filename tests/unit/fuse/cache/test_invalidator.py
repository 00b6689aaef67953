"""The thread notifies the kernel of each change once: names and inodes first, then pruning."""

import errno
import threading
import time

import pytest
import trio
import trio.lowlevel
import trio.testing

from dfs.fuse.cache.invalidator import NAMES_VALID, PRUNE_AT_ONCE, PRUNE_LATER, Invalidator


class Kernel:
    """Records notifications as an inode, (parent, name), or (device, inodes to prune).

    The invalidation of an inode sets `entered`, and then blocks until `free` is set. Tests mark
    their last notification with the name "last" or by pruning inode 0, which sets `done`.
    """

    def __init__(self, prune_error=None):
        self.notified = []
        self.free = threading.Event()
        self.free.set()
        self.entered = threading.Event()
        self.done = threading.Event()
        self.prune_error = prune_error

    def inode(self, ino):
        self.entered.set()
        assert self.free.wait(5)
        self.notified.append(ino)

    def entry(self, parent, name):
        self.notified.append((parent, name))
        if name == b"last":
            self.done.set()

    def prune(self, device, inos):
        self.notified.append((device, list(inos)))
        if self.prune_error is not None:
            self.done.set()
            raise self.prune_error
        if inos[-1] == 0:
            self.done.set()

    def invalidator(self):
        return Invalidator(
            invalidate_inode=self.inode, invalidate_entry=self.entry, prune=self.prune
        )

    def busy_invalidator(self):
        """An invalidator for device 7, whose thread is blocked in the kernel until `free`."""
        invalidator = self.invalidator()
        invalidator.device = 7
        self.free.clear()
        invalidator.queue_inode(1)
        assert self.entered.wait(5)
        return invalidator


def test_pruning_waits_until_all_invalidations_are_sent():
    kernel = Kernel()
    invalidator = kernel.busy_invalidator()
    inos = [*range(1000, 1000 + PRUNE_AT_ONCE), 0]
    invalidator.prune(inos[:5])
    invalidator.prune(inos[5:])
    invalidator.queue_inode(2)
    invalidator.queue_entry(1, b"x")
    kernel.free.set()
    assert kernel.done.wait(5)
    invalidator.stop()
    assert kernel.notified == [1, 2, (1, b"x"), (7, inos[:-1]), (7, [0])]


@pytest.mark.realtime
async def test_a_waiter_waits_for_the_kernel_however_long_the_queue_is():
    kernel = Kernel()
    invalidator = Invalidator(
        limit=3, invalidate_inode=kernel.inode, invalidate_entry=kernel.entry, prune=kernel.prune
    )
    kernel.free.clear()
    invalidator.queue_inode(1)
    assert kernel.entered.wait(5)
    async with trio.open_nursery() as nursery:

        @nursery.start_soon
        async def wait():
            assert await invalidator.wait_inode(2, timeout=5)
            assert 2 in kernel.notified

        while not invalidator.statistics()["pending"]:
            await trio.lowlevel.checkpoint()
        for ino in range(3, 10):
            invalidator.queue_inode(ino)
        assert invalidator.statistics()["dropped"] == 5
        assert not await invalidator.wait_inode(11, timeout=0)
        kernel.free.set()
    invalidator.stop()


def test_the_pruning_queue_is_bounded():
    kernel = Kernel()
    invalidator = kernel.busy_invalidator()
    invalidator.prune([1] * PRUNE_LATER + [0])
    invalidator.prune([5])
    kernel.free.set()
    assert kernel.done.wait(5)  # the 0 comes last
    invalidator.stop()
    assert sum(len(inos) for _, inos in kernel.notified[1:]) == PRUNE_LATER + 1


def test_without_a_device_nothing_is_pruned():
    kernel = Kernel()
    invalidator = kernel.invalidator()
    invalidator.prune([1, 2])
    invalidator.queue_entry(1, b"last")
    assert kernel.done.wait(5)
    assert kernel.notified == [(1, b"last")]
    invalidator.device = 3
    invalidator.stop()
    invalidator.prune([1])
    assert kernel.notified == [(1, b"last")]


def test_a_kernel_that_cannot_prune_is_asked_once():
    kernel = Kernel(OSError(errno.EINVAL, "Invalid argument"))
    invalidator = kernel.invalidator()
    invalidator.device = 7
    invalidator.prune([1, *range(2, 2000)])
    assert kernel.done.wait(5)
    kernel.done.clear()
    invalidator.queue_entry(1, b"last")  # sent after that
    assert kernel.done.wait(5)
    invalidator.prune([9])
    kernel.done.clear()
    invalidator.queue_entry(2, b"last")
    assert kernel.done.wait(5)
    invalidator.stop()
    assert kernel.notified == [(7, [1, *range(2, PRUNE_AT_ONCE + 1)]), (1, b"last"), (2, b"last")]


@pytest.mark.realtime
async def test_a_successful_invalidation_is_not_repeated():
    """Otherwise a concurrent reader would not see the size of the file."""
    kernel = Kernel()
    invalidator = Invalidator(
        limit=2, invalidate_inode=kernel.inode, invalidate_entry=kernel.entry, prune=kernel.prune
    )
    assert await invalidator.wait_current(1)
    kernel.free.clear()
    invalidator.queue_inode(1)
    assert kernel.entered.wait(5)
    assert not await invalidator.wait_current(1, timeout=0)
    for ino in (2, 3, 4):  # there is room for two
        invalidator.queue_inode(ino)
    assert not await invalidator.wait_current(2, timeout=0)
    kernel.free.set()
    for ino in (1, 2, 3, 4):
        assert await invalidator.wait_current(ino, timeout=5)
    notified = list(kernel.notified)
    assert {1, 2, 3, 4} <= set(notified)
    for ino in (1, 2, 3, 4):
        assert await invalidator.wait_current(ino)
    assert kernel.notified == notified
    invalidator.stop()


@pytest.mark.realtime
async def test_an_invalidation_of_an_inode_unknown_to_the_kernel_is_repeated():
    """The answer to a LOOKUP may be on its way, with a size from before."""
    notified = []

    def inode(ino):
        notified.append(ino)
        if len(notified) == 1:
            raise OSError(errno.ENOENT, "what is that?")

    invalidator = Invalidator(invalidate_inode=inode, invalidate_entry=lambda *_: None)
    assert await invalidator.wait_inode(5)
    assert await invalidator.wait_current(5)
    assert await invalidator.wait_current(5)
    assert notified == [5, 5]
    notified.clear()
    assert await invalidator.wait_inode(5)
    invalidator.forget(5)
    assert await invalidator.wait_current(5)
    assert notified == [5]
    invalidator.stop()


@pytest.mark.realtime
async def test_a_drain_ends_when_all_earlier_notifications_are_sent():
    kernel = Kernel()
    invalidator = kernel.busy_invalidator()
    invalidator.queue_entry(1, b"lock")
    invalidator.queue_inode(5)
    assert not invalidator.is_drained(9)
    with trio.move_on_after(0.05) as waited:
        await invalidator.drain(9)
    assert waited.cancelled_caught
    kernel.free.set()
    await invalidator.drain(9)
    assert kernel.notified == [1, (1, b"lock"), 5]
    invalidator.stop()


@pytest.mark.realtime
async def test_a_kernel_that_cannot_expire_names_gets_none_and_drain_waits_for_their_timeout():
    names = []
    invalidator = Invalidator(
        invalidate_inode=lambda *_: None,
        invalidate_entry=lambda *name: names.append(name),
        can_expire=lambda: False,
    )
    try:
        invalidator.queue_entry(1, b"one")
        assert invalidator.is_drained(1)
        began = time.monotonic()
        invalidator.queue_all_entries([(1, b"one"), (1, b"two")])
        await invalidator.drain(1)
        assert time.monotonic() - began >= NAMES_VALID
        assert not names
    finally:
        invalidator.stop()


@pytest.mark.realtime
async def test_an_overflow_defers_no_inode_that_a_drain_waits_for():
    kernel = Kernel()
    drained = threading.Event()

    def inode(ino):
        if ino >= 10:  # queued after the drain began, so they must not delay it
            assert drained.wait(5)
        kernel.inode(ino)

    invalidator = Invalidator(limit=4, invalidate_inode=inode, invalidate_entry=kernel.entry)
    try:
        kernel.free.clear()
        invalidator.queue_inode(1)
        assert kernel.entered.wait(5)
        invalidator.queue_inode(2)
        invalidator.queue_inode(3)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(invalidator.drain, 2)
            await trio.testing.wait_all_tasks_blocked()
            for ino in range(10, 20):
                invalidator.queue_inode(ino)
            assert invalidator.statistics()["pending"] == 4
            kernel.free.set()
        assert kernel.notified == [1, 2, 3]
        drained.set()
        await invalidator.drain(2)
        assert sorted(kernel.notified) == [1, 2, 3, *range(10, 20)]
    finally:
        drained.set()
        invalidator.stop()
