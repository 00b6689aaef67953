"""Opens of names that are replaced or removed meanwhile, as the kernel makes them.

The tests remove names without the handlers, so that `dfs.fuse.cache.lingering` does not keep the files.
"""

import contextlib
import errno
import os

import pyfuse3
import pytest
import trio

from dfs.fuse.cache import pins
from dfs.fuse.cache.pages import stale_sizes
from dfs.volume import items
from tests.unit.client.support import filesystem, new_leader, write_file
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator, handlers


class Root:
    uid = gid = 0
    pid = 7


@contextlib.asynccontextmanager
async def mount(leader, **options):
    """Handlers whose pins are released in the background."""
    async with filesystem(leader, **options) as fs, trio.open_nursery() as nursery:
        ops = handlers(fs, RecordingInvalidator())
        nursery.start_soon(ops.cache.pins.run)
        yield ops
        nursery.cancel_scope.cancel()
        await ops.cache.pins.unpin_all()


async def make(ops, name, data):
    return await write_file(ops._fs, 1, name, data)


async def look_up(ops, name):
    return (await ops.lookup(1, name, Root)).st_ino


async def opened(ops, ino, flags=os.O_RDONLY):
    """The handle, or the errno."""
    try:
        return (await ops.open(ino, flags, Root)).fh
    except pyfuse3.FUSEError as e:
        return errno.errorcode[e.errno]


async def replace(ops, data):
    await make(ops, b"new", data)
    await ops._fs.rename(1, b"new", 1, b"f")


@pytest.mark.parametrize("delegate", [False, True])
async def test_a_retried_open_gets_its_file_even_if_it_is_replaced_again(delegate):
    leader = new_leader()
    leader.delegates = delegate
    async with mount(leader, delegate=delegate) as ops:
        await make(ops, b"f", b"first")
        first = await look_up(ops, b"f")
        await replace(ops, b"second")
        assert await opened(ops, first) == "ESTALE"
        second = await look_up(ops, b"f")
        await replace(ops, b"third")
        handle = await opened(ops, second)
        assert bytes(await ops.read(handle, 0, 100)) == b"second"
        await ops.release(handle)
        third = await look_up(ops, b"f")
        assert len({first, second, third}) == 3
        await ops._fs.unlink(1, b"f")
        handle = await opened(ops, third)
        assert bytes(await ops.read(handle, 0, 100)) == b"third"
        await trio.sleep(3 * pins.PIN_SECONDS)
        # All pins are released, and the file that was never opened is gone.
        assert await opened(ops, second) == "ESTALE"
        assert not ops.cache.pins._pins
        await ops.release(handle)


async def test_nothing_is_pinned_while_no_open_fails():
    leader = new_leader()
    async with mount(leader) as ops:
        await make(ops, b"f", b"first")
        await look_up(ops, b"f")
        assert not ops._fs.files.table.files
        ops.cache.pins.open_failed()
        ino = await look_up(ops, b"f")
        assert ops._fs.files.is_open(ino)
        await trio.sleep(2 * pins.PIN_SECONDS)
        assert not ops._fs.files.table.files
        await look_up(ops, b"f")
        assert not ops._fs.files.table.files


async def test_a_pin_survives_a_pause_of_the_process_until_the_open():
    leader = new_leader()
    async with mount(leader) as ops:
        await make(ops, b"f", b"first")
        ops.cache.pins.open_failed()
        ino = await look_up(ops, b"f")
        await trio.sleep(pins.PIN_SECONDS / 2)
        trio.lowlevel.current_clock().jump(5)
        await trio.sleep(pins.PIN_SECONDS / 2)
        await replace(ops, b"second")
        handle = await opened(ops, ino)
        assert bytes(await ops.read(handle, 0, 100)) == b"first"
        await ops.release(handle)
        await trio.sleep(2 * pins.PIN_SECONDS)
        assert not ops._fs.files.table.files


async def test_removed_pinned_files_are_purged_and_pins_are_bounded(monkeypatch):
    monkeypatch.setattr(pins, "MAX_PINS", 3)
    leader = new_leader()
    async with mount(leader) as ops:
        ops.cache.pins.open_failed()
        for i in range(10):
            name = b"f%d" % i
            await make(ops, name, b"x")
            ino = await look_up(ops, name)
            await ops._fs.unlink(1, name)
        await trio.sleep(pins.PIN_SECONDS / 2)
        assert len(ops.cache.pins._pins) <= 3
        assert isinstance(await opened(ops, ino), int)
        await trio.sleep(2 * pins.PIN_SECONDS)
        left = await ops._fs.session.read(
            lambda txn: txn.scan(items.group(items.ADMIN_INO, items.ORPHAN), limit=10)
        )
        assert len(left) == 1  # which is open


@pytest.mark.parametrize("held", [False, True])
async def test_an_open_during_a_removal_waits_for_the_outcome(held):
    leader = new_leader()
    async with mount(leader) as ops:
        fs = ops._fs
        await make(ops, b"f", b"first")
        ino = await look_up(ops, b"f")
        if held:
            ops.cache.pins.open_failed()
        done = {}

        async def open_it():
            await trio.sleep(0.1)  # the removal is prepared and in flight
            if held:
                done["found"] = await look_up(ops, b"f")
            done["opened"] = await opened(ops, ino)
            done["at"] = trio.current_time()

        fs.rpc.delay = 1.0
        async with trio.open_nursery() as nursery:
            nursery.start_soon(open_it)
            await ops._fs.unlink(1, b"f")
            ended = trio.current_time()
        assert done["opened"] == "ESTALE"
        assert done["at"] >= ended
        assert done.get("found", 0) == 0
        assert not fs._removals.deleting


async def test_a_retried_open_gets_its_file_even_if_another_mount_removes_it():
    leader = new_leader()
    async with mount(leader) as ops, mount(leader, seed=1) as other:
        for last in (False, True):
            await make(ops, b"f", b"first")
            first = await look_up(ops, b"f")
            await replace(other, b"second")
            assert await opened(ops, first) == "ESTALE"
            second = await look_up(ops, b"f")
            if last:
                await other.unlink(1, b"f", Root)
            else:
                await replace(other, b"third")
            handle = await opened(ops, second)  # it is pinned, so it outlives its name
            assert bytes(await ops.read(handle, 0, 100)) == b"second"
            await ops.release(handle)
            if not last:
                await other.unlink(1, b"f", Root)
            await trio.sleep(2 * pins.PIN_SECONDS)
            assert await opened(ops, second) == "ESTALE"
            await trio.sleep(stale_sizes.RETRY_WINDOW)


async def test_an_open_retried_for_a_new_size_succeeds_even_if_the_file_is_replaced():
    leader = new_leader()
    async with mount(leader) as ops, mount(leader, seed=1) as other:
        await make(ops, b"f", b"first")
        first = await look_up(ops, b"f")
        await other._fs.setattr(first, size=0)
        await ops._fs.session.refresh()
        assert await opened(ops, first) == "ESTALE"
        await replace(other, b"second")
        await ops._fs.session.refresh()
        second = await look_up(ops, b"f")
        await replace(other, b"third")
        await ops._fs.session.refresh()
        handle = await opened(ops, second)
        assert bytes(await ops.read(handle, 0, 100)) == b"second"
        await ops.release(handle)


@pytest.mark.parametrize(
    ("step", "args"),
    [("opendir", ()), ("readlink", ()), ("getxattr", (b"system.posix_acl_access",))],
)
async def test_no_step_of_an_open_leads_to_a_second_estale(step, args):
    leader = new_leader()
    async with mount(leader) as ops, mount(leader, seed=1) as other:
        ops.xattrs = True
        if step == "opendir":
            old = (await ops.mkdir(1, b"f", 0o755, Root)).st_ino
            await other.rmdir(1, b"f", Root)
        else:  # A directory would live on.
            old = (await ops.symlink(1, b"f", b"target", Root)).st_ino
            await other.unlink(1, b"f", Root)
        await make(other, b"f", b"first")
        await ops._fs.session.refresh()
        with pytest.raises(pyfuse3.FUSEError) as first:
            await getattr(ops, step)(old, *args, Root)
        assert first.value.errno == errno.ESTALE
        new = await look_up(ops, b"f")
        await other._fs.setattr(new, size=3)
        handle = await opened(ops, new)
        assert handle != "ESTALE"
        await ops.release(handle)


class Alice(Root):
    uid = gid = 4001
    pid = 8


@pytest.mark.parametrize("caller", [Root, Alice])
async def test_a_create_succeeds_while_other_clients_create_and_remove_the_name(caller):
    """The kernel looks a second time, and not a third."""
    leader = new_leader()
    flags = os.O_CREAT | os.O_RDWR

    async def create(ops, more=0):
        try:
            return (await ops.create(1, b"f", 0o644, flags | more, caller))[0].fh
        except pyfuse3.FUSEError as e:
            return errno.errorcode[e.errno]

    async with mount(leader) as ops, mount(leader, seed=1) as other:
        for last in (b"by others", b""):
            await make(other, b"f", b"first")
            assert await create(ops) == "ESTALE"
            await other.unlink(1, b"f", Root)
            assert not await look_up(ops, b"f")
            await make(other, b"f", b"by others")
            handle = await create(ops, 0 if last else os.O_TRUNC)
            if caller is Alice:  # this user may not write to it, so the kernel must retry
                assert handle == "ESTALE"
            else:
                assert bytes(await ops.read(handle, 0, 100)) == last
                await ops.release(handle)
            await other.unlink(1, b"f", Root)
            assert isinstance(await create(ops, os.O_EXCL), int)
            await ops._fs.unlink(1, b"f")


async def test_a_create_of_a_file_that_another_client_wrote_gets_estale_once():
    leader = new_leader()
    async with mount(leader) as ops, mount(leader, seed=1) as other:
        assert not await look_up(ops, b"f")
        await make(other, b"f", b"first")
        with pytest.raises(pyfuse3.FUSEError):
            await ops.create(1, b"f", 0o644, os.O_CREAT | os.O_RDWR, Root)
        ino = await look_up(ops, b"f")
        handle = await other._fs.open(ino, writable=True)
        await other._fs.write(handle, 0, b"second")
        await other._fs.release(handle)
        assert isinstance(await opened(ops, ino, os.O_RDWR | os.O_APPEND), int)


async def test_after_a_restart_a_trusted_thread_opens_without_estale():
    """Otherwise an exclusive create would fail with EEXIST."""
    leader = new_leader()
    async with mount(leader) as ops:
        await make(ops, b"f", b"first")
        ops.cache.inherit()
        ops.cache.inherit_handle(0, await look_up(ops, b"f"), os.O_RDONLY)
        await make(ops, b"g", b"second")
        ino = await look_up(ops, b"g")
        assert await opened(ops, ino) == "ESTALE"  # others may have changed it meanwhile
        ops.cache.sizes.trust(Root.pid)
        assert isinstance(await opened(ops, ino), int)


async def test_an_open_succeeds_after_estale_during_its_path_walk():
    """The kernel looks a path up again once: a second ESTALE is what the program gets."""
    leader = new_leader()
    async with mount(leader) as ops, filesystem(leader, seed=1) as other:
        await make(ops, b"f", b"first")
        removed = (await other.symlink(1, b"d", b"target")).ino
        assert await look_up(ops, b"d") == removed
        await other.unlink(1, b"d")
        await other.mkdir(1, b"d", 0o755)
        await ops._fs.session.refresh()
        with pytest.raises(pyfuse3.FUSEError) as e:
            await ops.getattr(removed, Root)
        assert e.value.errno == errno.ESTALE
        ino = await look_up(ops, b"f")
        ops.cache.sizes.changed(ino)  # by another client
        handle = await opened(ops, ino)
        assert bytes(await ops.read(handle, 0, 100)) == b"first"
        await ops.release(handle)


async def test_an_open_after_an_unrelated_estale_sees_remote_changes():
    leader = new_leader()
    async with mount(leader) as ops, filesystem(leader, seed=1) as other:
        await make(ops, b"f", b"first")
        ino = await look_up(ops, b"f")
        await other.session.refresh()
        handle = await other.open(ino, writable=True)
        await other.write(handle, 0, b"other")
        await other.release(handle)
        ops.cache.sizes.expect_retry(Root.pid)
        assert bytes(await ops.read(await opened(ops, ino), 0, 99)) == b"other"
