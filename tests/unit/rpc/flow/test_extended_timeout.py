"""`Transfer.extend` on the real endpoint."""

import pytest
import trio

from dfs.errors import DeadlineExceeded
from dfs.testing.contracts.rpc import RpcContract
from tests.unit.rpc.support import real_world


@pytest.mark.realtime
async def test_an_extended_request_times_out_later():
    async def hang(*_):
        await trio.sleep_forever()

    deliver, answers = trio.open_memory_channel(1)
    async with real_world("tcp://127.0.0.1:0", "") as world, trio.open_nursery() as nursery:
        to = await RpcContract().start(nursery, world, {"hang": hang})
        began = trio.current_time()
        world.client.request(to, "hang", timeout=0.05, on_reply=deliver.send_nowait).extend(0.5)
        assert isinstance(await answers.receive(), DeadlineExceeded)
        assert trio.current_time() >= began + 0.5
        nursery.cancel_scope.cancel()
