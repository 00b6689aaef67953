"""Limits the space of simulated sites, and makes files of one chunk for them."""

from contextlib import asynccontextmanager
from random import Random

import trio

from dfs.cluster.map import CHUNK
from dfs.errors import DiskFull
from tests.sim.linked_sites import write

SIZE = 100_000


def content(name):
    return Random(name).randbytes(SIZE)


def files(*names):
    return {name: content(name) for name in names}


def limit_space(monkeypatch, site, chunks, *, reported=False):
    """Let a site's chunkserver store only so many files. Unless `reported`, that is a surprise."""
    store = site.world.nodes(CHUNK)[0].store

    def room():
        return max(0, int((chunks + 0.5) * SIZE) - store.index.stored_bytes)

    def check_write(size=0):
        if size > room():
            raise DiskFull("the test's limit")

    async def put_alone(*args, put=store.put, **options):
        async with turn:  # Parallel writes would all find the same room.
            return await put(*args, **options)

    turn = trio.Lock()
    monkeypatch.setattr(store, "put", put_alone)
    monkeypatch.setattr(store.disk_watch, "check_write", check_write)
    if reported:
        monkeypatch.setattr(store.disk_watch, "room", room)


def rewritten(*names):
    return {name: content(f"new {name}") for name in names}


@asynccontextmanager
async def outage(site):
    site.cut_off()
    yield
    await trio.sleep(3)
    site.start_worker()  # It looks at the free space at once.
    site.cut_off(cut=False)


async def replace_by_rename(site, **contents):
    for name, data in contents.items():
        await write(site, temporary=data)
        async with site.mount() as volume:
            await volume.rename("temporary", name)
