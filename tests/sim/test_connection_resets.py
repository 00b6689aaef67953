"""Reads and writes of chunks survive a reset of the connections to all chunkservers at once."""

from random import Random

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.errors import Unreachable
from dfs.rpc.client import INTERRUPTED
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.testing.simulator.network import SimEndpoint
from tests.unit.client.support import read_file, write_file


@pytest.mark.parametrize("interrupted", ["chunk.put", "chunk.get"])
async def test_an_interrupted_request_is_repeated(interrupted, monkeypatch):
    reset, request, data = set(), SimEndpoint.request, Random(1).randbytes(20_000)

    def reset_once(self, to, method, *args, on_reply, **options):
        if method == interrupted and to not in reset:
            reset.add(to)
            trio.lowlevel.current_trio_token().run_sync_soon(on_reply, Unreachable("", INTERRUPTED))
        else:
            request(self, to, method, *args, on_reply=on_reply, **options)

    monkeypatch.setattr(SimEndpoint, "request", reset_once)
    async with make_whole_cluster(Random(1)) as world:
        await world.create_volume("v")
        async with world.filesystem(world.connect("writer"), "v") as fs:
            ino = await write_file(fs, ROOT_INO, b"file", data)
        async with world.filesystem(world.connect("reader"), "v") as fs:
            assert await read_file(fs, ino) == data
    assert len(reset) == 3
