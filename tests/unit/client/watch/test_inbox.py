"""An upload reaches an inbox program once, under its final name."""

from contextlib import aclosing
from random import Random

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.posix.attributes import patch_inode
from dfs.client.watch.cursor import WatchCursor
from dfs.client.watch.events import WatchEvent
from dfs.client.watch.settling import JOINER, LINGER, EventSettler
from dfs.volume.effects import LAST
from dfs.volume.items import F_MTIME
from dfs.volume.watching import MAX_CURSOR_LAG
from tests.unit.client.history.support import past
from tests.unit.client.watch.support import summary, take, watching

OWN = [f".dfs-{way}-0123456789abcdef" for way in ("put", "get", "sync", "fsspec", "restore")]
FOREIGN = [".scan.pdf.Xa3f9Q", "Unconfirmed 1.crdownload", "scan.pdf.part"]


async def step(volume, change, pause=0.0):
    await change
    await volume.fs.session.commit_pending()
    await trio.sleep(pause)


async def events_during(volume, work, **options):
    """Run `work` while a consumer reads all the time, and return what the consumer got."""
    found = []

    async def consume(events):
        async for event in events:
            found.extend([event] * (event.what != "ready"))

    async with watching(volume, **options) as events, trio.open_nursery() as nursery:
        nursery.start_soon(consume, events)
        await work()
        await trio.sleep(6)
        nursery.cancel_scope.cancel()
    return found


@pytest.mark.parametrize("settle", [0, 2])
async def test_an_upload_that_stalls_is_created_once_under_its_final_name(settle):
    async with past() as p, p.open() as v:

        async def upload():
            for number, name in enumerate(OWN + FOREIGN):
                await step(v, v.write_bytes(name, b"half"), 3)
                await step(v, v.write_bytes(name, b"complete"))
                await step(v, v.rename(name, f"final{number}"))

        found = await events_during(v, upload, settle=settle)
        assert summary(found) == [("created", f"/final{n}") for n in range(len(OWN + FOREIGN))]
        assert {event.attr.size for event in found} == {8}


async def test_one_commit_with_the_last_data_and_the_rename_is_one_event():
    async with past() as p, p.open() as v:

        def finish(txn):
            patch_inode(txn, (v.fs.namespace.find(txn, ROOT_INO, b"a.part"))[1], (F_MTIME, LAST, 7))
            v.fs.namespace.rename(txn, ROOT_INO, b"a.part", ROOT_INO, b"a", 7, lambda _: False)

        async def upload():
            await step(v, v.write_bytes("a.part", b"half"), 1)
            await step(v, v.fs.session.transact(finish))

        assert summary(await events_during(v, upload)) == [("created", "/a")]


@pytest.mark.parametrize("settle", [0, 2])
async def test_an_upload_over_a_known_file_is_a_change(settle):
    async with past() as p, p.open() as v:
        await step(v, v.write_bytes("f", b"old"))

        async def upload():
            for name in (OWN[0], FOREIGN[0]):
                await step(v, v.write_bytes(name, b"new"), 1)
                await step(v, v.rename(name, "f"), 4)

        assert summary(await events_during(v, upload, settle=settle)) == [("changed", "/f")] * 2


async def test_the_directories_of_restores_and_of_multipart_uploads_are_hidden():
    async with past() as p, p.open() as v:

        async def work():
            for top in (".dfs-s3", OWN[-1]):
                await step(v, v.mkdir(f"{top}/d", parents=True))
                await step(v, v.write_bytes(f"{top}/d/f", b"1"))
                await step(v, v.chmod(f"{top}/d/f", 0o600))
            await step(v, v.rename(OWN[-1], "back"))

        tree = [("created", path) for path in ("/back", "/back/d", "/back/d/f")]
        assert summary(await events_during(v, work)) == tree
        async with aclosing(v.watch(list_files=True)) as events:
            listed = await take(events, 6)
        assert summary(listed) == [("rescan", "/"), ("created", "/"), *tree, ("ready", "/")]


async def test_settle_follows_any_rename_and_waits_for_the_download_behind_a_placeholder():
    async with past() as p, p.open() as v:

        async def work():
            await step(v, v.write_bytes("draft", b"1"), 1)
            await step(v, v.rename("draft", "letter"))
            await step(v, v.write_bytes("a.pdf", b""))
            await step(v, v.write_bytes("a.Xy12.pdf.part", b"22"), 10)
            await step(v, v.rename("a.Xy12.pdf.part", "a.pdf"))

        found = await events_during(v, work, settle=2)
        assert [(e.what, e.path, e.attr.size) for e in found] == [
            ("created", "/letter", 1),
            ("created", "/a.pdf", 2),
        ]


async def test_a_file_that_only_looks_temporary_is_reported_late():
    async with past() as p, p.open() as v:

        async def work():
            await step(v, v.write_bytes(".env.sample", b"1"), LINGER + 5)
            await step(v, v.rename(".env.sample", ".env"))

        assert summary(await events_during(v, work)) == [
            ("created", "/.env.sample"),
            ("removed", "/.env.sample"),
            ("created", "/.env"),
        ]


class File:
    is_file, is_dir, size = True, False, 1


def uploads(random, settle):
    """Return the events of concurrent uploads, one in each second, and the final names."""
    scripts, finals = [], [f"/f{n}" for n in range(12)]
    for final in finals:
        first = random.choice([f"{final}.part", final])
        scripts.append(
            [("created", first, None), *[("changed", first, None)] * random.randrange(4)]
        )
        scripts[-1] += [("renamed", final, first)] * (first != final)
        if first == final and settle:  # A pause would end its upload.
            del scripts[-1][1:]
    events = []
    while scripts:
        what, path, old = random.choice(scripts[:4]).pop(0)
        events.append(WatchEvent(what, path, f"{len(events) + 2}-7-1", 0, File, old))
        scripts = [script for script in scripts if script]
    return events, finals


def settled(events, since, settle):
    """What a watch yields that starts at the cursor `since`."""
    resume, *more = map(WatchCursor.parse, since.split(JOINER))
    settler = EventSettler(settle, *more)
    yield from settler.add(WatchEvent("ready", "/", str(resume), 0), 0)
    for now, event in enumerate(events):
        if WatchCursor.parse(event.cursor).order > resume.order:
            yield from settler.add(event, now)
            yield from settler.due(now)
    yield from settler.due(len(events) + settle)


@pytest.mark.parametrize("settle", [0, 3])
@pytest.mark.full
def test_restarts_neither_lose_nor_repeat_an_upload(settle):
    for seed in range(200):
        random = Random(seed)
        events, finals = uploads(random, settle)
        created, cursor, stopped = [], "1-7-0", True
        while stopped:
            stopped = False
            for event in settled(events, cursor, settle):
                cursor = event.cursor
                created += [event.path] * (event.what == "created")
                if stopped := random.random() < 0.4:
                    break
        assert sorted(created) == sorted(finals), seed


def test_a_long_upload_does_not_hold_the_cursor_back():
    settler = EventSettler(0)
    list(settler.add(WatchEvent("ready", "/", "1-7-0", 0), 0))
    for now in range(2, 1000):
        what = "changed" if now > 2 else "created"
        assert not list(settler.add(WatchEvent(what, "/a.part", f"{now}-7-1", 0, File), now))
        assert now - WatchCursor.parse(settler.cursor.split(JOINER)[0]).seq < MAX_CURSOR_LAG / 2
