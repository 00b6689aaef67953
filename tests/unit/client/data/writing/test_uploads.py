"""Which writes become paged chunks."""

from random import Random

import pytest

from dfs.base.ids import ROOT_INO, is_paged
from dfs.client.data.contents import scan_extents
from dfs.client.registry import create_volume
from dfs.cluster.formats import ORDERED, PAGED
from dfs.testing.clusters.whole_cluster import make_whole_cluster

SIZE = 128 << 10


@pytest.mark.parametrize(
    ("mode", "in_use", "expected"),
    [
        ("rw", PAGED, [False, False, True]),
        ("rwx", PAGED, [True, True, True]),
        ("rwx", ORDERED, [False, False, False]),
    ],
)
async def test_overwrites_and_exclusive_mounts_write_pages_in_format_6(
    mode, in_use, expected, simulate
):
    simulate(format=in_use)
    async with make_whole_cluster(Random(1)) as world:
        await create_volume(world.connect("operator"), "v")
        async with world.filesystem(world.connect("writer"), "v", mode=mode) as fs:
            attr, handle = await fs.create(ROOT_INO, b"file", 0o600)
            for number in (0, 1, 2, 2):
                await fs.write(handle, number * SIZE, world.random.randbytes(SIZE))
                await fs.fsync(handle)
            found = await fs.session.read(lambda txn: scan_extents(txn, attr.ino, 0, 3 * SIZE))
            assert [is_paged(extent.chunk_id) for extent in found] == expected
