"""The events of a watch, their authors, and what a watch costs itself and the volume."""

from contextlib import aclosing

import pytest
import trio

from dfs.auth.grants import Grants
from dfs.client.cluster.locality import machine_name
from dfs.client.lifetime import open_filesystem
from dfs.client.opening import find_volume
from dfs.client.registry import delete_volume
from dfs.client.volume import Volume
from dfs.client.watch import settling
from dfs.client.watch.tree_state import PAGE, WatchedTree
from dfs.errors import Forbidden, InvalidArgument, VolumeDeleted
from dfs.volume import items
from dfs.wire.geo_report import SESSION_NAME
from tests.unit.client.history.support import past
from tests.unit.client.watch.support import Replica, summary, take, watching


async def test_each_kind_of_change_below_the_path_is_reported():
    async with past() as p, p.open() as v:
        await v.mkdir("w")
        await v.mkdir("out")
        await v.write_bytes("w/f", b"1")
        await v.write_bytes("out/g", b"1")
        await v.fs.session.commit_pending()
        async with watching(v, "w") as events:
            for change in (
                lambda: v.write_bytes("out/g", b"not watched"),
                lambda: v.link("w/second", "w/f"),
                lambda: v.setxattr("w/f", "user.a", b"1"),
                lambda: v.rename("out", "w/in"),
                lambda: v.rename("w/in/g", "w/f"),
                lambda: v.utime("w/f", mtime=1),
                lambda: v.remove("w/second"),
                lambda: v.rename("w", "gone"),
            ):
                await change()
                await v.fs.session.commit_pending()
            assert summary(await take(events, 9)) == [
                ("created", "/w/second"),
                ("attributes", "/w/f"),
                ("attributes", "/w/second"),
                ("created", "/w/in"),
                ("created", "/w/in/g"),
                ("renamed", "/w/in/g", "/w/f"),
                ("changed", "/w/f"),
                ("removed", "/w/second"),
                ("removed", "/w"),
            ]


async def test_a_read_only_user_sees_who_removed_a_file_until_the_grant_ends():
    async with past() as p:
        volume = (await find_volume(p.cluster, "v"))[0].volume_id
        alice, bob = p.world.connect("alice"), p.world.connect("bob")
        alice.rpc.grants = Grants(b"a", volumes={volume: ("v", False)}, user="alice")
        bob.rpc.grants = Grants(b"b", volumes={volume: ("v", True)}, user="bob")
        opening = open_filesystem(bob, volume, p.world.make_chunk_client, name="a label")
        async with opening as fs, Replica("/").stream(alice, volume, list_files=False) as events:
            await anext(events)
            async with p.open(user="dfs mkdir") as v:
                await v.mkdir("d")
            await Volume(fs, None).remove("d")
            assert [(e.what, e.user, e.host) for e in await take(events, 2)] == [
                ("created", "", machine_name()),
                ("removed", "bob", None),
            ]
            alice.rpc.grants = Grants(b"a", user="alice")
            with pytest.raises(Forbidden):
                await anext(events)


@pytest.mark.parametrize(("limit", "expected"), [(10, ["/d", "/slow"]), (0, ["/slow", "/slow"])])
async def test_settle_reports_a_file_once_it_is_quiet(monkeypatch, limit, expected):
    monkeypatch.setattr(settling, "MAX_HELD", limit)
    async with past() as p, p.open() as v, watching(v, settle=2) as events:
        async with v.open("slow", "wb") as file:
            for _ in range(3):
                await file.write(b"x")
                await file.flush()
        await v.write_bytes("brief", b"x")
        await v.remove("brief")
        await v.mkdir("d")
        began, found = trio.current_time(), await take(events, 2)
        assert [event.path for event in found] == expected
        if limit:
            assert (found[1].what, found[1].attr.size) == ("created", 3)
            assert trio.current_time() - began >= 2
            async with watching(v, since=found[0].cursor) as again:  # It loses no held event.
                assert summary(await take(again, 1)) == [("created", "/slow")]


async def test_files_in_a_renamed_directory_are_held_until_they_settle():
    async with past() as p, p.open() as v, watching(v, settle=2) as events:
        await v.mkdir("a")
        await v.write_bytes("a/f", b"1")
        await v.fs.session.commit_pending()
        await v.rename("a", "b")
        await v.fs.session.commit_pending()
        await v.write_bytes("b/f", b"whole")
        found = await take(events, 3)
        assert summary(found) == [("created", "/a"), ("renamed", "/a", "/b"), ("created", "/b/f")]
        assert found[2].attr.size == 5
        async with watching(v, since=found[1].cursor, settle=2) as again:
            assert summary(await take(again, 1)) == [("created", "/b/f")]


async def test_changes_from_another_site_appear_under_an_operator():
    async with past() as p, p.open(session_name=SESSION_NAME) as v, watching(v) as events:
        await v.mkdir("d")
        assert (await anext(events)).user == ""


async def test_a_resumed_settling_watch_loses_no_removal_and_repeats_no_rename():
    async with past() as p, p.open() as v:
        async with watching(v, settle=2) as events, trio.open_nursery() as nursery:

            async def keep_writing():  # This file holds the cursor back.
                async with v.open("busy", "wb") as file:
                    while True:
                        await file.write(b"x")
                        await file.sync()
                        await trio.sleep(0.5)

            nursery.start_soon(keep_writing)
            await trio.sleep(1)
            await v.mkdir("a")
            await v.fs.session.commit_pending()
            await v.rename("a", "b")
            await v.write_bytes("f", b"1")
            seen = await take(events, 3)
            nursery.cancel_scope.cancel()
        assert summary(seen) == [("created", "/a"), ("renamed", "/a", "/b"), ("created", "/f")]
        await v.remove("f")
        async with aclosing(v.watch(since=seen[-1].cursor, settle=2)) as events:
            cursor = (await anext(events)).cursor  # It is restarted again at once.
        async with watching(v, since=cursor, settle=2) as events:
            assert summary(await take(events, 2)) == [("removed", "/f"), ("created", "/busy")]


async def test_a_large_directory_is_searched_only_once(monkeypatch):
    pages, read_page = [], WatchedTree._page

    async def counted(self, group, after):
        pages.append(group)
        return await read_page(self, group, after)

    monkeypatch.setattr(WatchedTree, "_page", counted)
    async with past() as p, p.open() as v:
        await v.mkdir("big")
        parent = (await v.stat("big")).ino
        for n in range(2 * PAGE):
            await v.fs.mkdir(parent, b"%d" % n, 0o755)
        await v.fs.session.commit_pending()
        async with watching(v, "big") as events:
            for n in range(20):
                await v.chmod(f"big/{n}", 0o700)
            assert summary(await take(events, 20)) == [
                ("attributes", f"/big/{n}") for n in range(20)
            ]
    assert len(pages) == 3  # two full pages, and the end


async def test_a_stopped_reader_keeps_neither_orphans_nor_the_volume():
    async with past() as p:
        volume = (await find_volume(p.cluster, "v"))[0].volume_id
        async with Replica("/").stream(p.world.connect("reader"), volume) as events:
            await take(events, 3)
            async with p.open() as v, p.open(mode="ro"):
                await v.write_bytes("f", b"1")
                key = items.inode_key((await v.stat("f")).ino)
                await v.remove("f")
                await trio.sleep(60)
                assert await v.fs.session.read(lambda txn: txn.get(key)) is None
            await delete_volume(p.cluster, "v")
            with pytest.raises(VolumeDeleted):
                await anext(events)


async def test_a_made_up_cursor_or_one_of_another_volume_causes_a_rescan():
    async with past() as p:
        await p.world.create_volume("other")
        async with p.open() as v, p.open("other") as other:
            async with aclosing(other.watch()) as events:
                cursor = (await anext(events)).cursor
            for name in "abc":
                await v.mkdir(name)
            for since in (cursor, "1-0-0", f"{cursor}_{cursor}"):
                async with aclosing(v.watch(since=since)) as events:
                    assert summary(await take(events, 2)) == [("rescan", "/"), ("ready", "/")]


async def test_bad_arguments_are_refused():
    async with past() as p, p.open() as v:
        for path, options in (("a/../b", {}), ("/", {"since": "1-2"}), ("/", {"settle": -1})):
            with pytest.raises(InvalidArgument):
                await anext(v.watch(path, **options))
        with pytest.raises(FileNotFoundError):
            await anext(v.watch("missing"))
        await p.keep("s")
        async with p.open(at="s") as then:
            with pytest.raises(InvalidArgument, match="never changes"):
                await anext(then.watch())


async def test_a_watched_file_that_is_replaced_is_never_reported_as_removed():
    async with past() as p, p.open() as v:
        await v.write_bytes("f", b"1")
        await v.write_bytes("new", b"22")
        await v.fs.session.commit_pending()
        async with watching(v, "f") as events:
            await v.rename("new", "f")
            await v.fs.session.commit_pending()
            await v.remove("f")
            found = await take(events, 2)
        assert summary(found) == [("changed", "/f"), ("removed", "/f")]
        assert found[0].attr.size == 2
