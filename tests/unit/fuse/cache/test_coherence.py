"""What a mount remembers about the changes of other clients."""

import os
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from dfs.base.ids import ROOT_INO
from tests.unit.client.support import VOLUME, filesystem, new_leader, write_file
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator, handlers


async def test_a_restarted_mount_remembers_only_changes_of_inodes_that_the_kernel_has():
    leader, kernel = new_leader(), RecordingInvalidator()
    async with filesystem(leader) as fs, filesystem(leader, seed=1) as other:
        cached = await write_file(fs, ROOT_INO, b"cached", b"data")
        kernel.expire_attributes = lambda ino: ino == cached
        cache = handlers(fs, kernel).cache
        cache.inherit()
        await other.setattr(cached, size=1)
        unused = await write_file(other, ROOT_INO, b"unused", b"data")
        await fs.session.refresh()
        assert cached in cache.sizes
        assert unused not in cache.sizes


async def test_a_restarted_mount_that_has_missed_changes_drops_the_pages_of_inherited_files():
    leader, kernel = new_leader(), RecordingInvalidator()
    async with filesystem(leader) as fs, filesystem(leader, seed=1) as other:
        mapped = await write_file(fs, ROOT_INO, b"mapped", b"data")
        cache = handlers(fs, kernel).cache
        cache.inherit()
        cache.inherit_handle(0, mapped, os.O_RDONLY)
        cache.sizes.forget(mapped)
        fs.rpc.down = {1, 2, 3}
        await trio.sleep(10)
        await other.setattr(mapped, size=1)
        leader.checkpoint(VOLUME)
        fs.rpc.down = set()
        await fs.session.refresh()
        assert mapped in cache.sizes


async def test_no_size_is_raised_over_an_old_last_page():
    async def stuck(*_arguments):
        return False

    async def extend(_ino, size):
        raised.append(size)

    raised, kernel = [], RecordingInvalidator()
    kernel.wait_current = kernel.write_back = stuck
    kernel.extend = extend
    async with filesystem(new_leader()) as fs:
        ino = await write_file(fs, ROOT_INO, b"log", b"data")
        grown = handlers(fs, kernel).cache.grown
        await grown.deliver(ino, 4)
        assert not raised
        del kernel.wait_current
        await grown.deliver(ino, 4)
        assert raised == [4]


async def test_no_stat_of_a_shared_log_overtakes_the_notification_of_its_size():
    async def slow_extend(_ino, size):
        await trio.sleep(0.5)
        raised.append(size)

    raised, kernel = [], RecordingInvalidator()
    kernel.extend = slow_extend
    async with filesystem(new_leader()) as fs, trio.open_nursery() as nursery:
        ino = await write_file(fs, ROOT_INO, b"log", b"data")
        cache = handlers(fs, kernel).cache
        cache.short_reads.opened(1, ino, os.O_RDONLY)
        cache.short_reads.resized(ino, 0)
        cache.appends.opened(2, ino, is_cached=False)
        cache.appends.contested = lambda _ino: True
        cache.sizes.changed(ino)
        nursery.start_soon(cache.grown.deliver, ino, 4)
        await trio.sleep(0.1)
        shown = await cache.deliver_size(await fs.getattr(ino))
        assert shown.size in raised


@pytest.mark.parametrize("by_statx", [False, True])
async def test_a_stat_shows_no_size_that_a_file_reaches_during_the_notification(by_statx):
    async def extend_while_it_grows(_ino, size):
        await other.setattr(ino, size=size + 1)
        await fs.session.refresh()
        raised.append(size)

    raised, leader, kernel = [], new_leader(), RecordingInvalidator()
    kernel.extend = extend_while_it_grows
    caller = SimpleNamespace(pid=7, uid=0, gid=0, umask=0)
    async with filesystem(leader) as fs, filesystem(leader, seed=1) as other:
        ino = await write_file(fs, ROOT_INO, b"log", b"data")
        operations = handlers(fs, kernel)
        operations.cache.has_exact_stat = True
        await operations.lookup(ROOT_INO, b"log", caller)
        await operations.open(ino, os.O_RDONLY, caller)
        await other.setattr(ino, size=10)
        if by_statx:
            shown, _birth = await operations.statx(ino, caller)
        else:
            shown = await operations.getattr(ino, caller, False)  # without a handle
        assert 10 <= shown.st_size <= max(raised)


async def test_a_slow_notification_does_not_count_for_a_later_change():
    async def extend(_ino, _size):
        await trio.sleep(delays.pop(0))

    delays, kernel = [0.5, 0], RecordingInvalidator()
    kernel.extend = extend
    async with filesystem(new_leader()) as fs:
        ino = await write_file(fs, ROOT_INO, b"log", b"data")
        await fs.open(ino)
        grown = handlers(fs, kernel).cache.grown
        grown.changed(ino)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(grown.catch_up, ino)
            await trio.sleep(0.1)
            await grown.catch_up(ino)
            assert ino not in grown
            grown.changed(ino)
        assert ino in grown


@pytest.mark.parametrize("by_open", [False, True])
async def test_a_truncation_is_answered_after_an_earlier_size_has_reached_the_kernel(by_open):
    async def slow_extend(_ino, _size):
        await trio.sleep(0.5)
        events.append("extended")

    events, kernel = [], RecordingInvalidator()
    kernel.extend = slow_extend
    caller = SimpleNamespace(pid=7, uid=0, gid=0, umask=0)
    async with filesystem(new_leader()) as fs, trio.open_nursery() as nursery:
        ino = await write_file(fs, ROOT_INO, b"log", b"data")
        operations = handlers(fs, kernel)
        nursery.start_soon(operations.cache.grown.deliver, ino, 4)
        await trio.sleep(0.1)
        if by_open:
            await operations.open(ino, os.O_WRONLY | os.O_TRUNC, caller)
        else:
            others = ("mode", "uid", "gid", "atime", "mtime", "ctime")
            fields = SimpleNamespace(update_size=True, **{f"update_{n}": False for n in others})
            await operations.setattr(ino, SimpleNamespace(st_size=0), fields, None, caller)
        assert events == ["extended"]


@pytest.mark.parametrize("is_reachable", [True, False])
async def test_a_size_is_raised_only_between_cached_appends(is_reachable):
    async def pass_inode_lock(ino, *_where):
        await trio.sleep(0.2)  # An append has the lock.
        events.append("locked")
        if is_reachable:
            await cache.append_ends.serve_pauses(ino)
        events.append("unlocked")
        return is_reachable

    async def extend(_ino, _size):
        await trio.sleep(0.1)
        events.append("extended")

    events, kernel = [], RecordingInvalidator()
    kernel.extend = extend
    helper = Mock(wait_started=AsyncMock(), pass_inode_lock=pass_inode_lock)
    async with filesystem(new_leader()) as fs, trio.open_nursery() as nursery:
        ino = await write_file(fs, ROOT_INO, b"log", b"data")
        await fs.open(ino)
        cache = handlers(fs, kernel).cache
        cache.appends.has_cached_appends = lambda _ino: True
        nursery.start_soon(cache.append_ends.run, helper, "0:1")
        await trio.sleep(0.1)
        await cache.grown.deliver(ino, 4)
        await trio.sleep(0.1)
        nursery.cancel_scope.cancel()
    order = ["extended", "unlocked"] if is_reachable else ["unlocked", "extended"]
    assert events == ["locked", *order]
