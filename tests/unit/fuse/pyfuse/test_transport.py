"""The parts of the pyfuse3 transport that need no mount."""

import os

import trio

from dfs.fuse.pyfuse.transport import LibfuseTransport, devices
from tests.unit.client.support import filesystem, new_leader
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator, handlers


def test_devices_are_those_of_fuse():
    before = devices()
    fd = os.open("/dev/fuse", os.O_RDWR)
    try:
        assert devices() - before == {fd}
    finally:
        os.close(fd)


async def test_the_transport_is_idle_when_no_request_is_queued_or_running():
    async def is_idle():
        with trio.move_on_after(0.1) as scope:
            await transport.wait_idle()
        return not scope.cancelled_caught

    transport, finish, replies = LibfuseTransport(), trio.Event(), []
    transport.device, kernel = os.pipe()
    async with filesystem(new_leader()) as fs, trio.open_nursery() as nursery:
        operations = handlers(fs, RecordingInvalidator())
        operations.fsync, operations.after_reply = finish.wait, lambda: replies.append(1)
        proxy = transport._counted(operations)
        assert await is_idle()
        os.write(kernel, b"x")
        assert not await is_idle()
        nursery.start_soon(proxy.fsync)
        await trio.sleep(0.1)
        os.read(transport.device, 1)
        assert not await is_idle()
        finish.set()
        assert await is_idle()
        assert replies == [1]
    os.close(kernel)
    os.close(transport.device)
