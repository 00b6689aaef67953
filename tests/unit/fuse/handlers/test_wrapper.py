"""`first_wait` reports the first wait of a coroutine and changes nothing else."""

import pytest
import trio

from dfs.fuse.handlers.wrapper import first_wait


async def test_first_wait_is_transparent():
    waited = []

    async def result():
        await trio.lowlevel.checkpoint()
        await trio.lowlevel.checkpoint()
        return 7

    async def fails():
        await trio.lowlevel.checkpoint()
        raise KeyError("x")

    async def at_once():
        return 8

    async def cleans_up():
        try:
            await trio.sleep_forever()
        except trio.Cancelled:
            waited.append("cancelled")
            raise

    assert await first_wait(result(), lambda: waited.append(1)) == 7
    assert waited == [1]
    assert await first_wait(at_once(), lambda: waited.append(2)) == 8
    assert waited == [1]
    with pytest.raises(KeyError):
        await first_wait(fails(), lambda: None)
    with trio.move_on_after(0.01) as scope:
        await first_wait(cleans_up(), lambda: None)
    assert scope.cancelled_caught
    assert waited == [1, "cancelled"]
