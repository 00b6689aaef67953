"""A client without a lease asks the leader before it reports a name as absent."""

from random import Random

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.errors import FsError
from dfs.testing.clusters.whole_cluster import make_whole_cluster


async def test_a_partitioned_client_does_not_miss_the_file_of_a_new_one():
    async with make_whole_cluster(Random(1)) as world:
        await world.create_volume("v")
        async with world.filesystem(world.connect("first"), "v") as first:
            await trio.sleep(1)
            assert first.session.is_only_writer
            assert not first.session.rights().writable
            world.network.isolate("first")
            async with world.filesystem(world.connect("second"), "v") as second:
                await second.mkdir(ROOT_INO, b"new", 0o755)
            assert first.session.rights().fresh
            with pytest.raises(FsError, match="no quorum"):
                await first.find(ROOT_INO, b"new")
            world.network.heal()
            assert await first.find(ROOT_INO, b"new") is not None
