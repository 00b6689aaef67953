"""A site whose disks are full makes room with the deletions that it is about to get."""

from random import Random

import pytest
import trio

from dfs.cluster.map import CHUNK
from dfs.errors import DeadlineExceeded, DiskFull
from tests.sim.linked_sites import linked, sent, write

SIZE = 100_000


def content(name):
    return Random(name).randbytes(SIZE)


def files(*names):
    return {name: content(name) for name in names}


def limit_space(monkeypatch, site, chunks):
    """Let a site's chunkserver store only so many files."""
    store = site.world.nodes(CHUNK)[0].store

    def check_write(size=0):
        if store.index.stored_bytes + size > (chunks + 0.5) * SIZE:
            raise DiskFull("the test's limit")

    monkeypatch.setattr(store.disk_watch, "check_write", check_write)


async def collect(site):
    for _ in range(5):
        await site.collect()
        await trio.sleep(2)


async def test_a_site_catches_up_with_rotated_files_in_the_space_of_the_result(monkeypatch):
    async with linked() as (a, b):
        await write(a, **files("old1", "old2", "old3"))
        await sent(a)
        limit_space(monkeypatch, b, chunks=4)
        b.cut_off()
        async with a.mount() as volume:
            for name in "old1", "old2", "old3":
                await volume.remove(name)
        await write(a, **files("new1", "new2", "new3"))
        await trio.sleep(3)
        b.cut_off(cut=False)
        with pytest.raises(DeadlineExceeded, match="no space"):
            await sent(a, timeout=10)
        await collect(b)
        await sent(a)
        assert await a.files() == await b.files() == files("new1", "new2", "new3")


@pytest.mark.parametrize("has_other_changes", [False, True])
async def test_early_deletions_spare_replaced_and_changed_files(monkeypatch, has_other_changes):
    async with linked() as (a, b):
        await write(a, **files("deleted", "replaced", "changed", "renamed"))
        await sent(a)
        b.cut_off()
        await write(b, changed=b"at b")
        async with b.mount() as volume:
            await volume.rename("renamed", "kept")
        await write(a, **files("new"))
        async with a.mount() as volume:
            await volume.rename("new", "replaced")
            for name in "deleted", "changed", "renamed":
                await volume.remove(name)
        await trio.sleep(3)
        kept = {"changed": b"at b", "kept": content("renamed")}
        with monkeypatch.context() as full:
            limit_space(full, b, chunks=4)
            b.cut_off(cut=False)
            await trio.sleep(10)
            assert await b.files() == {**kept, **files("replaced")}
            if has_other_changes:
                await write(b, deleted=b"again")
                kept["deleted"] = b"again"
        await sent(a)
        await sent(b)
        assert await a.files() == await b.files() == {**kept, "replaced": content("new")}


async def test_what_fits_into_a_full_site_does_not_become_garbage(monkeypatch):
    async with linked() as (a, b):
        limit_space(monkeypatch, b, chunks=2)
        b.cut_off()
        await write(a, **files("1", "2", "3", "4"))
        # The first attempt stores chunks in parallel, and may leave no room for the first file's.
        for _ in range(2):
            b.cut_off(cut=False)
            with pytest.raises(DeadlineExceeded, match="no space"):
                await sent(a, timeout=20)
            b.cut_off()
            await collect(b)
        assert b.world.nodes(CHUNK)[0].store.index.stored_bytes // SIZE == 2
