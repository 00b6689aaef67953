"""A server that missed rounds stamps new chunks with an old one, so it must delete nothing yet."""

import pytest

from dfs.metadata.gc.cycle import GcCycle
from tests.unit.metadata.gc.gc_cluster import gc_cluster


@pytest.mark.full
@pytest.mark.parametrize(("known", "survives"), [(GcCycle.KNOWN, True), (1 << 30, False)])
@pytest.mark.parametrize("overtaken", [False, True])
async def test_a_new_chunk_on_a_server_that_missed_cycles_is_not_deleted(
    monkeypatch, overtaken, known, survives
):
    """With `overtaken`, another collector has already announced a later cycle to the server."""
    monkeypatch.setattr(GcCycle, "KNOWN", known)
    async with gc_cluster() as gc:
        await gc.round(2)
        server = gc.world.nodes("chunk")[0]
        hear = server.cycles.hear

        async def deaf(_number):
            return await hear(0)

        server.cycles.hear = deaf
        number = (await gc.round(4)).round
        server.cycles.hear = hear
        async with gc.world.filesystem(gc.world.connect("c"), "v") as fs:
            chunk_id = await fs._chunks.put(b"uploaded, not yet committed", durable=True)
            if overtaken:
                await hear(number + 2)
            await gc.round(urgent=True)
            assert bool(server.store.has(chunk_id)) == survives


async def test_garbage_goes_although_the_chunkservers_know_a_later_cycle():
    """A forced recovery from a node that was down for a day leaves this state."""
    async with gc_cluster() as gc:
        await gc.round(3)
        async with gc.world.filesystem(gc.world.connect("writer"), "v") as fs:
            await gc.write(fs, b"kept")
            kept = gc.chunks()
            for node in gc.world.nodes("chunk"):
                await node.cycles.hear(1443)
            await gc.write(fs, b"removed")
            assert "at the later GC cycle 1443" in str((await gc.round()).held_up)
            await gc.remove(fs, b"removed")
            report = await gc.round(6, urgent=True)
            assert (report.round, report.held_up, gc.chunks()) == (1449, [], kept)
            assert await gc.read(fs, b"kept") == gc.data[b"kept"]
