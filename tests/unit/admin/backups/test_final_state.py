"""A restore stores the final state of a chain, and none of the earlier ones."""

from random import Random

import pytest
import trio

from dfs.admin.backups.catalog import read_catalog
from dfs.client.backup import sending
from dfs.client.fsck import fsck
from dfs.client.volume import Volume
from dfs.errors import StoreFailed
from dfs.testing.clusters.chunk_cluster import inline
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.testing.geo.site_cluster import chunk_client
from tests.unit.admin.backups.backup_site import Site, make_site
from tests.unit.client.backup.streams import registry

SIZE = 150_000


@pytest.fixture(autouse=True)
def no_threads(monkeypatch):
    monkeypatch.setattr(trio.to_thread, "run_sync", inline)


async def change(site, work):
    async with site.world.filesystem(cluster := site.world.connect("writer"), "v") as fs:
        await work(Volume(fs, chunk_client(cluster, fs.session.params)))
    return await site.back_up()


async def restored_elsewhere(site):
    """Restore the newest backup on a new cluster. Return its root, and the stored bytes."""
    async with make_whole_cluster(Random(2)) as world, registry(world) as volumes:
        other = Site(world, volumes)
        other.store = site.store
        root = await other.restore()
        assert (await fsck(world.connect("checker"), "copy")).problems == []
        await trio.sleep(1)
        return root, world.nodes("chunk")[0].store.statistics()["put_bytes"]


@pytest.mark.parametrize("count", [4, pytest.param(30, marks=pytest.mark.full)])
async def test_a_chain_of_a_rewritten_volume_needs_room_only_for_its_result(count):
    random = Random(1)
    async with make_site(keep=99, full_every=99) as site:

        async def rewrite(volume):
            for number in range(3) if not site.changes else [site.changes % 3]:
                await volume.write_bytes(f"/{number}", random.randbytes(SIZE))

        for _ in range(count):
            last = await change(site, rewrite)
        assert [len(chain) for chain in (await read_catalog(site.store)).chains] == [count]
        root, stored = await restored_elsewhere(site)
    assert root == last.root
    assert 3 * SIZE < stored < 1.05 * 3 * SIZE


async def test_a_chunk_whose_first_user_was_deleted_is_read_again(monkeypatch):
    monkeypatch.setattr(sending, "ITEMS", 2)
    async with make_site() as site:

        async def write_twice(volume):
            for name in "/first", "/second":
                await volume.write_bytes(name, Random(1).randbytes(SIZE))

        await change(site, write_twice)
        last = await change(site, lambda volume: volume.remove("/first"))
        root, stored = await restored_elsewhere(site)
    assert root == last.root
    assert SIZE < stored < 1.05 * SIZE


@pytest.mark.full
async def test_a_repeated_restore_stores_nothing_twice():
    random = Random(1)
    async with make_site() as site:
        for name in "/old", "/new":
            last = await change(site, lambda v, n=name: v.write_bytes(n, random.randbytes(SIZE)))
        (first_part,) = await site.parts(0)
        async with make_whole_cluster(Random(2)) as world, registry(world) as volumes:
            other = Site(world, volumes)
            other.store = site.store
            is_down = False

            async def time_out(operation, name):
                nonlocal is_down
                is_down |= operation == "get" and name == first_part
                if is_down:
                    raise StoreFailed("no answer")

            site.store.before = time_out
            with pytest.raises(StoreFailed):
                await other.restore()
            store = world.nodes("chunk")[0].store
            assert store.statistics()["puts"] == 1
            del site.store.before
            assert await other.restore() == last.root
            await trio.sleep(1)
            assert store.statistics()["puts"] == 2
