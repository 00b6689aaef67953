"""After a forced recovery, a volume can return to its newest state whose data is complete."""

from functools import partial
from random import Random

import pytest
import trio

from dfs.admin.membership.complete_states import UNASKED_SPAN, find_incomplete, return_to
from dfs.client.history.restore_points import current_state, read_restore_points
from dfs.client.history.tree_walk import chunk_uses
from dfs.client.registry import open_registry, open_volume_by_name
from dfs.cluster.map import METADATA
from dfs.errors import Unreachable
from tests.unit.client.history.support import past
from tests.unit.client.lost_chunks import delete

OLD, NEW, NEWEST = (Random(seed).randbytes(100_000) for seed in range(3))


async def chunks_in(p):
    async with p.open() as volume:
        page = await volume.fs.session.read(lambda txn: list(txn.view.scan()))
    return {chunk for chunk, _ in chunk_uses(page)}


async def write(p, name, data):
    """Write a file, and return the chunk that the volume has gained."""
    before = await chunks_in(p)
    async with p.open() as volume:
        await volume.write_bytes(name, data)
    await trio.sleep(1)
    (chunk,) = await chunks_in(p) - before
    return chunk


async def check(p):
    async with open_registry(p.cluster) as volumes:
        return await find_incomplete(volumes, await volumes.find("v"))


async def test_a_volume_returns_to_its_newest_complete_state_and_keeps_the_newer_one():
    async with past() as p:
        await write(p, "a", OLD)
        await p.keep("older")
        await write(p, "b", OLD[::-1])
        complete = await p.keep()
        lost = [await write(p, "a", NEW)]
        await p.keep()
        lost.append(await write(p, "b", NEWEST))
        assert await check(p) is None
        for chunk in lost:
            await delete(p.cluster, chunk, 1, 2, 3)

        found = await check(p)
        assert found.complete.root == complete.root
        assert [point.files for point in found.newer] == [2, 1]
        assert found.examples == ["/a", "/b"]
        assert found.only_lagged(complete.time + UNASKED_SPAN)
        assert not found.only_lagged(complete.time + 2 * UNASKED_SPAN)
        with_two_copies = found._replace(info=found.info._replace(params={"copies": 2}))
        assert not with_two_copies.only_lagged(complete.time)

        async with open_registry(p.cluster) as volumes:
            saved = await return_to(volumes, "v", found.complete, force=True)
        assert saved.root == found.newer[0].state.root
        async with p.open() as volume:
            assert [await volume.read_bytes(name) for name in "ab"] == [OLD, OLD[::-1]]
        assert await check(p) is None


async def test_a_volume_that_lacks_its_root_node_is_offered_a_state_and_keeps_no_pin():
    async with past() as p:
        await write(p, "a", OLD)
        complete = await p.keep("older")
        await write(p, "b", NEW)
        info = await open_volume_by_name(p.cluster, "v")
        root = (await current_state(p.cluster, info.volume_id)).root
        await trio.sleep(5)
        for number in (1, 2, 3):
            address = p.cluster.get_map().address(METADATA, number)
            await p.cluster.rpc.call(address, "blob.delete", ((root,), 2**62), timeout=10)

        found = await check(p)
        assert found.complete.root == complete.root
        assert [point.lacks_metadata for point in found.newer] == [True]
        async with open_registry(p.cluster) as volumes:
            points = await volumes.read(partial(read_restore_points, info=info))
        assert [state.name for state in points.snapshots] == ["older"]


@pytest.mark.full
async def test_no_state_is_offered_while_a_chunkserver_may_have_the_data():
    async with past() as p:
        await p.keep("empty")
        await delete(p.cluster, await write(p, "a", NEW), 1, 2)
        p.world.machines[2].crash()
        with pytest.raises(Unreachable, match="may have missing data"):
            await check(p)
