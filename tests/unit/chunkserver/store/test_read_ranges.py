"""Reading the ranges of many chunks on one thread."""

from dfs.chunks.format import decode_range
from dfs.chunkserver.gathering import gather
from dfs.chunkserver.store import reader
from dfs.errors import Corrupt, NotFound
from tests.unit.chunkserver.store_kit import FIRST, Kit, environment


async def test_one_read_keeps_few_segments_open_and_a_request_goes_on(monkeypatch):
    monkeypatch.setattr(reader, "SEGMENTS_OF_READ", 2)
    kit = Kit(environment())
    store = await kit.open()
    ranges = [(await kit.put(110_000), 5, 10) for _ in range(6)]
    assert len(await store.reader.read_ranges(ranges)) == 2
    for wanted, answer in zip(ranges, await gather(store, kit.env.clock, ranges), strict=True):
        assert decode_range(b"".join(answer), *wanted) == kit.data[wanted[0]][5:15]


async def test_a_chunk_that_is_deleted_meanwhile_is_absent_and_a_damaged_one_corrupt(monkeypatch):
    async def delete_first(read):
        monkeypatch.undo()
        await store.delete([deleted], 100)
        return read()

    kit = Kit(environment())
    store = await kit.open()
    damaged, deleted, intact = [await kit.put(70_000) for _ in range(3)]
    kit.env.disk.flip(FIRST, store.index.get(damaged).offset)
    monkeypatch.setattr(kit.env.disk, "run", delete_first)
    found = await store.reader.read_ranges([(i, 0, 10) for i in (damaged, deleted, intact)])
    assert [*map(type, found)] == [Corrupt, NotFound, list]
