"""A version that no linked site can supply destroys nothing, and holds up only its own file."""

import struct
from contextlib import asynccontextmanager
from random import Random

import pytest
import trio

from dfs.client.posix import acl
from dfs.client.registry import open_registry
from dfs.errors import DeadlineExceeded
from dfs.geo import control, linking
from dfs.testing.geo.site_cluster import _credential, make_sites
from dfs.wire.geo_report import SITE
from tests.sim.full_sites import (
    content,
    files,
    limit_space,
    outage,
    replace_by_rename,
    rewritten,
)
from tests.sim.linked_sites import linked, sent, write

pytestmark = pytest.mark.full
NEW = rewritten(*"123", "added")


async def remove_a(site):
    async def unlink(volumes, volume):
        await linking.unlink(volumes, await volumes.find(volume), ["a"], leave=False)

    await site.operate(unlink)


async def link(one, other):
    async with open_registry(one.connect()) as x, open_registry(other.connect()) as y:
        ends = linking.LinkEnd(x, "v", one.name), linking.LinkEnd(y, "v", other.name)
        await linking.link_sites(*ends, _credential)


@asynccontextmanager
async def star():
    async with make_sites(Random(1), dict.fromkeys("abc", 1)) as (a, b, c):
        await a.add(b, SITE)
        await a.add(c, SITE)
        await write(a, **files(*"123"))
        await sent(a)
        yield a, b, c


@asynccontextmanager
async def awaited_by(monkeypatch, site, chunks):
    """Afterwards the site has merged the block's changes, and has no room for all their data."""
    limit_space(monkeypatch, site, chunks, reported=True)
    async with outage(site):
        yield
    await trio.sleep(8)
    assert (await site.operate(control.current_report)).awaits


async def assert_all_have_the_new_files(*sites):
    for site in sites:
        await sent(site)
    for site in sites:
        assert await site.files() == NEW


async def test_a_restored_hub_costs_no_other_site_its_files(monkeypatch):
    async with star() as (a, b, c):
        image = a.take_image()
        async with awaited_by(monkeypatch, b, chunks=5):
            await write(c, **NEW)
            await trio.sleep(3)
        c.cut_off()
        await a.power_cut(5, image)
        monkeypatch.undo()
        await trio.sleep(15)
        c.cut_off(cut=False)
        await assert_all_have_the_new_files(c, b, a)


async def test_a_removed_hub_costs_no_other_site_its_files(monkeypatch):
    async with star() as (a, b, c):
        async with awaited_by(monkeypatch, b, chunks=5):
            await write(c, **NEW)
            await trio.sleep(3)
        a.cut_off()
        a.kill_worker()
        monkeypatch.undo()
        for site in b, c:
            await remove_a(site)
        await trio.sleep(8)
        await link(b, c)
        await assert_all_have_the_new_files(c, b)


async def test_a_writer_that_only_one_site_has_removed_keeps_its_files(monkeypatch):
    async with star() as (a, b, c):
        await link(b, c)
        c.cut_off()
        async with awaited_by(monkeypatch, b, chunks=5):
            await write(a, **NEW)
        a.cut_off()
        c.cut_off(cut=False)
        monkeypatch.undo()
        await remove_a(b)
        await trio.sleep(15)
        a.cut_off(cut=False)
        await trio.sleep(10)
        await assert_all_have_the_new_files(a, b, c)


async def test_old_content_keeps_its_permissions_and_its_place(monkeypatch):
    secrets = "written", "replaced", "private/moved", "opened/s", "private/published/s", "gone/t"
    async with linked() as (a, b):
        async with a.mount() as volume:
            for name in "private", "private/published", "opened", "gone":
                await volume.mkdir(name)
            await write(a, **files("0", *secrets))
            for name in "written", "replaced", "private", "opened", "gone":
                await volume.chmod(name, 0o700)
        await sent(a)
        async with awaited_by(monkeypatch, b, chunks=8):
            await write(a, **rewritten("0"), **{n: content(f"public {n}") + b"!" for n in secrets})
            await replace_by_rename(a, replaced=content("public") + b"!")
            async with a.mount() as volume:
                for name in "moved", "published":
                    await volume.rename(f"private/{name}", name)
                await volume.rename("gone/t", "t")
                await volume.remove("gone")
                for name in "written", "replaced", "opened":
                    await volume.chmod(name, 0o755)
        a.cut_off()
        monkeypatch.undo()
        await remove_a(b)
        await trio.sleep(8)
        async with b.mount("ro") as volume:
            for name in secrets:
                assert await volume.read_bytes(name) == content(name)
                assert (await volume.stat(name.split("/")[0])).mode & 0o777 == 0o700


def admitting(uid):
    """The access ACL of a directory that only its owner and this user can enter."""
    entries = (1, 7, -1), (2, 5, uid), (4, 0, -1), (16, 5, -1), (32, 0, -1)
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)


@pytest.mark.parametrize(
    "change",
    [
        lambda volume: volume.chown("d", uid=7),
        lambda volume: volume.chown("d", gid=7),
        lambda volume: volume.chmod("d", 0o705),
        lambda volume: volume.setxattr("d", acl.ACCESS, admitting(7)),
        lambda volume: volume.rename("d", "other/d"),
    ],
    ids=["owner", "group", "mode", "acl", "move"],
)
async def test_a_directory_changes_hands_together_with_its_content(monkeypatch, change):
    async def permissions(volume, name):
        found = await volume.stat(name)
        return found.uid, found.gid, found.mode, await volume.listxattr(name)

    async with linked() as (a, b):
        async with a.mount() as volume:
            for name, gid in ("d", 5), ("other", 7):
                await volume.mkdir(name)
                await volume.chown(name, 0, gid)
                await volume.chmod(name, 0o750)
            before = await permissions(volume, "d")
        await write(a, **files("0", "1", "d/old secret"))
        await sent(a)
        async with awaited_by(monkeypatch, b, chunks=4):
            await write(a, **rewritten("0", "1"), **{"d/old secret": content("public") + b"!"})
            await write(a, **{"d/new secret": b"for the new users"})
            async with a.mount() as volume:
                await change(volume)
        a.cut_off()
        monkeypatch.undo()
        await trio.sleep(8)
        async with b.mount("ro") as volume:
            is_moved = "d" in await volume.list("other")
            path = "other/d" if is_moved else "d"
            assert await volume.read_bytes(f"{path}/old secret") == content("d/old secret")
            assert await permissions(volume, path) == before
            assert ("new secret" in await volume.list(path)) == is_moved
        a.cut_off(cut=False)
        await sent(a, timeout=300)
        assert await b.files() == await a.files()


async def test_a_new_site_has_not_got_the_files_that_its_peer_shows_outdated(monkeypatch):
    async with make_sites(Random(1), dict.fromkeys("abc", 1)) as (a, b, c):
        await a.add(b, SITE)
        await write(a, **files(*"123"))
        await sent(a)
        async with awaited_by(monkeypatch, b, chunks=4):
            await write(a, **rewritten(*"123"))
        a.cut_off()
        monkeypatch.undo()
        await remove_a(b)
        await b.add(c, SITE)
        with pytest.raises(DeadlineExceeded):
            await sent(b, timeout=20)
        assert "lacks 2 files" in (await c.operate(control.current_report)).errors["c"]
        kept = await b.files()
        await replace_by_rename(b, **{name: kept[name] for name in "23"})
        await sent(b)
        assert await c.files() == await b.files() == kept


async def test_stalled_files_are_named_until_users_replace_them(monkeypatch):
    async with make_sites(Random(1), dict.fromkeys("abc", 1)) as (a, b, c):
        await a.add(b, SITE)
        await b.add(c, SITE)
        await write(a, **files(*"1234"))
        await sent(a)
        async with awaited_by(monkeypatch, b, chunks=5):
            await write(a, **rewritten(*"1234"))
        a.cut_off()
        monkeypatch.undo()
        await remove_a(b)
        async with b.mount() as volume:
            await volume.chmod("4", 0o600)
        with pytest.raises(DeadlineExceeded, match="not updated"):
            await sent(b, timeout=15)
        for site in b, c:
            report = await site.operate(control.current_report)
            assert report.errors[site.name].startswith("/2 (and 2 other files) is not updated")
        await write(b, **{"2": b"written"})
        await replace_by_rename(b, **{"3": b"replaced"})
        with pytest.raises(DeadlineExceeded, match=r"/3 .* not updated"):
            await sent(b, timeout=15)
        for site, names in (b, "4"), (c, "34"):
            async with site.mount() as volume:
                for name in names:
                    await volume.remove(name)
        for site in c, b:
            await sent(site)
        expected = rewritten("1") | {"2": b"written", "3": b"replaced"}
        for site in b, c:
            assert await site.files() == expected
            report = await site.operate(control.current_report)
            assert (report.errors, report.pending, report.conflicts) == ({}, 0, 0)
