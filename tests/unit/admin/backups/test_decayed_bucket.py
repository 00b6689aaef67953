"""Bit rot on an S3 server is damage of one object, and an outage of that server is not."""

from random import Random

import pytest

from dfs.admin.backups.catalog import read_catalog
from dfs.admin.backups.checking import check_and_mark
from dfs.admin.backups.contents import SILENT, known_damage
from dfs.client.backup import decayed
from dfs.client.backup.decayed import DecayedObject, ObjectRange
from dfs.errors import Unreachable
from dfs.testing.simulator.object_store import MemoryStore
from tests.unit.admin.backups.backup_site import NO_KEYS, make_site
from tests.unit.admin.backups.salvaging import (
    LARGE,
    age_keys,
    empty_the_cluster,
    run,
    salvage,
    use_small_parts_and_no_threads,
    write,
)

FILES = {f"/{n}": Random(n).randbytes(LARGE) for n in range(4)}
small_parts_and_no_threads = pytest.fixture(autouse=True)(use_small_parts_and_no_threads)


class BreakingStore(MemoryStore):
    """Reads like a `BucketStore` whose downloads break where `breaks` says so."""

    def __init__(self, objects, breaks):
        super().__init__(objects)
        self.breaks = breaks

    async def get(self, name):
        data = await super().get(name)
        if not self.breaks(whole := ObjectRange(name, 0, len(data))):
            return data
        return await DecayedObject(self.location, whole, self._fetch, self._sizes).read()

    async def _fetch(self, wanted):
        if self.breaks(wanted):
            raise Unreachable("the connection broke")
        return self.objects[wanted.name][wanted.start : wanted.end]

    async def _sizes(self):
        return {name: len(data) for name, data in self.objects.items()}


async def check(store, catalog):
    await check_and_mark(store, catalog, catalog.chains, NO_KEYS, pytest.fail, SILENT)


@pytest.mark.parametrize("encrypted", [False, pytest.param(True, marks=pytest.mark.full)])
async def test_a_download_that_always_breaks_is_marked_and_costs_only_its_files(
    monkeypatch, tmp_path, encrypted
):
    monkeypatch.setattr(decayed, "BLOCK", 4096)
    keys, recipients = age_keys(tmp_path)
    async with make_site(recipients=recipients * encrypted) as site:
        await write(site, FILES)
        await run(site)
        catalog, part = await read_catalog(site.store), (await site.parts(0))[0]
        (backup,) = catalog.backups

        store = BreakingStore(site.store.objects, lambda _: True)
        with pytest.raises(Unreachable):
            await check(store, catalog)
        assert not await known_damage(store, backup)

        store.breaks = lambda wanted: wanted.name == part and wanted.start <= 30_000 < wanted.end
        await check(store, catalog)
        assert await known_damage(store, backup)
        await empty_the_cluster(site)
        found, losses = await salvage(site, FILES, store, keys)
        assert [*losses.values()] == ["missing"]
        assert found == {path: data for path, data in FILES.items() if path not in losses}
