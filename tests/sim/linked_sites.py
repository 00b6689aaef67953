"""Links simulated sites, and writes files at them."""

import contextlib
from random import Random

from dfs.geo import control
from dfs.testing.geo.site_cluster import make_sites
from dfs.volume import extents, items
from dfs.wire.geo_report import SITE


@contextlib.asynccontextmanager
async def linked(role=SITE, machines=1, **network):
    async with make_sites(Random(1), {"a": machines, "b": 1}, **network) as (a, b):
        await a.add(b, role)
        await sent(a, role)
        yield a, b


async def sent(site, role=SITE, timeout=60):
    return await site.operate(control.wait_until_sent, role, None, timeout)


async def write(site, **files):
    async with site.mount() as volume:
        for name, data in files.items():
            await volume.write_bytes(name, data)


async def chunks_of(site, path):
    async with site.mount("ro") as volume:
        group = items.group((await volume.stat(path)).ino, items.EXTENT)
        rows = await volume.fs.session.read(lambda txn: txn.scan(group))
        return [extent.chunk_id for extent in extents.decode(rows)]
