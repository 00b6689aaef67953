"""What differs between two states, as paths."""

import os
from functools import partial
from random import Random

import pytest

from dfs.base.ids import ROOT_INO
from dfs.client import states
from dfs.client.history.changes import changes_between, pinned_changes
from dfs.client.history.versions import ATTRIBUTES, CHANGED, CREATED, REMOVED, RENAMED
from dfs.client.paths import resolve_parent
from dfs.client.registry import open_registry
from dfs.errors import NotFound
from dfs.volume.items import Inode
from tests.unit.client.history.support import past
from tests.unit.client.tiny_pages import count_instances, use_tiny_pages


@pytest.fixture(autouse=True)
def tiny_pages(monkeypatch):
    use_tiny_pages(monkeypatch)


def text(names):
    return None if names is None else "/" + b"/".join(names).decode()


async def change_summaries(p, old, new):
    found = await changes_between(await p.session(), old.root, new.root)
    return [(c.what, text(c.path), *([text(c.before)] if c.before else [])) for c in found]


@pytest.mark.full
async def test_every_kind_of_change_is_reported():
    async with past() as p, p.open() as v:
        await v.mkdir("a/deep", parents=True)
        await v.mkdir("gone")
        for name in ("a/deep/below", "a/same", "b", "c", "d", "e", "f", "gone/file", "x", "y"):
            await v.write_bytes(name, name.encode())
        first = await p.keep()
        await v.rename("a", "moved")  # with all that is in it
        await v.write_bytes("b", b"changed")
        await v.fs.setattr((await v.stat("c")).ino, mode=0o600)
        await v.write_bytes("new", b"as editors do")
        await v.rename("new", "d")
        await v.fs.link((await v.stat("e")).ino, 1, b"e2")
        await v.rename("f", "moved/f")
        await v.write_bytes("moved/f", b"and changed")
        await v.remove("gone", recursive=True)
        await v.symlink("link", "b")
        await v.rename("x", "y")
        await v.fs.setxattr((await v.stat("e")).ino, b"user.a", b"1")
        second = await p.keep()
        assert await change_summaries(p, first, second) == [
            (CHANGED, "/b"),
            (ATTRIBUTES, "/c"),
            (CHANGED, "/d"),
            (ATTRIBUTES, "/e"),
            (CREATED, "/e2"),
            (REMOVED, "/gone"),
            (REMOVED, "/gone/file"),
            (CREATED, "/link"),
            (RENAMED, "/moved", "/a"),
            (RENAMED, "/moved/f", "/f"),
            (CHANGED, "/moved/f"),
            (RENAMED, "/y", "/x"),
        ]
        assert await change_summaries(p, second, second) == []
        back = await change_summaries(p, second, first)
        assert (RENAMED, "/a", "/moved") in back
        assert (CREATED, "/gone/file") in back


async def test_the_root_has_attributes_too():
    async with past() as p, p.open() as v:
        first = await p.keep()
        await v.fs.setattr(ROOT_INO, mode=0o700)
        assert await change_summaries(p, first, await p.keep()) == [(ATTRIBUTES, "/")]


@pytest.mark.full
async def test_a_change_is_reported_once_under_an_earlier_name_of_the_file():
    async with past() as p, p.open() as v:
        await v.mkdir("a")
        await v.mkdir("b")
        await v.write_bytes("b/file", b"one")
        first = await p.keep()
        await v.fs.link((await v.stat("b/file")).ino, (await v.stat("a")).ino, b"link")
        await v.write_bytes("b/file", b"other")
        linked = await p.keep()
        assert await change_summaries(p, first, linked) == [
            (CREATED, "/a/link"),
            (CHANGED, "/b/file"),
        ]
        await v.remove("b/file")  # now the file says that it is in a
        await v.write_bytes("a/link", b"and more")
        removed = await p.keep()
        assert await change_summaries(p, linked, removed) == [
            (CHANGED, "/a/link"),
            (REMOVED, "/b/file"),
        ]
        assert await change_summaries(p, removed, linked) == [
            (CHANGED, "/a/link"),
            (CREATED, "/b/file"),
        ]


async def paths(v):
    """What there is, by path: inode and content."""
    found = {}
    async for path, attr in v.walk():
        data = None if attr.is_dir else await v.read_bytes(path)
        found[path] = (attr.ino, data)
    return found


@pytest.mark.full
@pytest.mark.parametrize("seed", range(8))
async def test_the_changes_turn_the_first_state_into_the_second(seed):
    """Applied to the paths of the first state they give those of the second."""
    random = Random(seed)
    async with past(seed) as p, p.open() as v:
        places = ["/", "/a", "/b", "/a/c"]
        for place in places[1:]:
            await v.mkdir(place)

        async def change():
            there = [path for path in await paths(v) if path != "/"]
            path = os.path.join(random.choice(places), random.choice("fghij"))
            if random.random() < 0.4:
                await v.write_bytes(path, random.randbytes(3))
            elif random.random() < 0.3 and path not in there:
                other = await v.stat(random.choice(there))
                if not other.is_dir:
                    await v.fs.link(other.ino, *await resolve_parent(v.fs, path.encode()))
            elif (other := random.choice(there)) in places or path in there:
                await v.fs.setattr((await v.stat(other)).ino, mode=random.choice((0o700, 0o755)))
            else:
                await v.rename(other, path)

        for _ in range(12):
            await change()
        first, before = await p.keep(), await paths(v)
        for _ in range(12):
            await change()
        second, after = await p.keep(), await paths(v)
        changes = await changes_between(await p.session(), first.root, second.root)
        known = {path for path, was in before.items() if after.get(path) == was}
        reported_paths = {text(c.path) for c in changes}
        reported_inodes = {after[path][0] for path in reported_paths & after.keys()}
        assert {after[path][0] for path in after if path not in known} <= reported_inodes
        twice = [text(c.path) for c in changes if c.what != RENAMED]
        assert len(twice) == len({*twice})
        gone = {text(c.path) for c in changes if c.what == REMOVED}
        gone |= {text(c.before) for c in changes if c.before}
        assert before.keys() - after.keys() <= gone
        assert not {text(c.path) for c in changes if c.what == REMOVED} & after.keys()
        made = {text(c.path) for c in changes if c.what == CREATED}
        assert not made & (before.keys() - {text(c.before) for c in changes})
        assert {c.path for c in changes if c.what == CHANGED} <= {
            tuple(filter(None, path.encode().split(b"/"))) for path in after if path not in known
        }


@pytest.mark.full
async def test_a_comparison_holds_few_inodes_and_pins_a_state_that_expires():
    async with past() as p, p.open() as v:
        for n in range(60):
            await v.fs.mkdir(ROOT_INO, b"%d" % n, 0o755)
        first = await p.keep("first")
        for n in range(60):
            await v.fs.setattr((await v.stat(str(n))).ino, mode=0o700)
            await v.fs.rename(ROOT_INO, b"%d" % n, ROOT_INO, b"new%d" % n)
        await v.fs.session.sync()
        session, alive, counts, pinned = await p.session(), count_instances(Inode), [], []
        fetch = session.fetch

        async def snapshots():
            async with open_registry(p.cluster) as volumes:
                return await volumes.read(partial(states.count, volume_id=session.volume))

        async def fetch_if_pinned(hashes):
            pinned.append(await snapshots() > 1)
            if not pinned[-1]:
                raise session.unreadable("a node", NotFound("collected"))
            await fetch(hashes)

        session.fetch = fetch_if_pinned
        found = await pinned_changes(session, "v", first, None, lambda *_: counts.append(alive()))
        assert [change.what for change in found] == [RENAMED, ATTRIBUTES] * 60
        assert max(counts) < 40
        assert (pinned[:2], await snapshots()) == ([False, True], 1)
