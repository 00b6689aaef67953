"""What happened to one path, from state to state."""

import pytest

from dfs.base.ids import ROOT_INO
from dfs.client.history.changes import changes_between
from dfs.client.history.versions import (
    ATTRIBUTES,
    CHANGED,
    CREATED,
    OLDEST,
    REMOVED,
    RENAMED,
    REPLACED,
    history_of,
)
from tests.unit.client.history.support import past


async def version_summaries(p, path, states, **options):
    """(which state, what happened, the other place) of each version."""
    names = tuple(path.encode().split(b"/"))
    found = await history_of(await p.session(), names, states, **options)
    return [
        (states.index(v.state), v.what, v.other and b"/".join(v.other).decode())
        for v in found.versions
    ]


@pytest.mark.full
async def test_the_versions_of_a_file_follow_every_kind_of_change():
    async with past() as p, p.open() as v:
        states = [await p.keep()]

        async def keep(writer=""):
            states.append(await p.keep(made_by=(writer,)))

        await v.mkdir("a/b", parents=True)
        await v.write_bytes("a/b/note", b"one")
        await keep("first")
        await v.write_bytes("a/b/other", b"no matter")
        await keep("nobody")
        await v.rename("a", "c")
        await v.write_bytes("c/b/note", b"two, longer")
        await keep("second")
        await v.fs.setattr((await v.stat("c/b/note")).ino, mode=0o600)
        await keep()
        await v.write_bytes("new", b"three")
        await v.rename("new", "c/b/note")
        await keep()
        await v.remove("c/b/note")
        await keep()
        assert await version_summaries(p, "c/b/note", states) == [
            (6, (REMOVED,), None),
            (5, (REPLACED,), None),
            (4, (ATTRIBUTES,), None),
            (3, (RENAMED, CHANGED), "a/b/note"),
            (1, (CREATED,), None),
        ]
        assert await version_summaries(p, "a/b/note", states) == [
            (3, (REMOVED,), "c/b/note"),
            (1, (CREATED,), None),
        ]
        assert await version_summaries(p, "c/b/note", states[2:5]) == [
            (4 - 2, (ATTRIBUTES,), None),
            (3 - 2, (RENAMED, CHANGED), "a/b/note"),
            (0, (OLDEST,), None),
        ]
        assert await version_summaries(p, "none", states) == []
        found = await history_of(await p.session(), (b"c", b"b", b"note"), states)
        assert [version.writers for version in found.versions[-2:]] == [("second",), ("first",)]
        assert [version.inode and version.inode.size for version in found.versions] == [
            *(None, 5, 11, 11, 3),
        ]


@pytest.mark.full
async def test_adding_and_removing_links_is_not_reported_as_a_move():
    async with past() as p, p.open() as v:
        await v.write_bytes("a", b"one")
        states = [await p.keep()]
        await v.fs.link((await v.stat("a")).ino, 1, b"b")
        states.append(await p.keep())
        await v.write_bytes("b", b"other")
        states.append(await p.keep())
        await v.remove("a")
        states.append(await p.keep())
        assert await version_summaries(p, "a", states) == [
            (3, (REMOVED,), None),
            (2, (CHANGED,), None),
            (0, (OLDEST,), None),
        ]
        assert await version_summaries(p, "b", states) == [
            (2, (CHANGED,), None),
            (1, (CREATED,), None),
        ]
        # Comparing only the first and the last state cannot distinguish this from a rename.
        assert await version_summaries(p, "b", [states[0], states[3]]) == [
            (1, (RENAMED, CHANGED), "a"),
            (0, (OLDEST,), None),
        ]


@pytest.mark.full
async def test_a_replaced_file_counts_as_changed_regardless_of_its_mtime():
    async with past() as p, p.open() as v:
        for name in ("small", "large", "same"):
            await v.write_bytes(name, b"1" * (300_000 if name == "large" else 3))
        await v.symlink("link", "a")
        states = [await p.keep()]
        for name in ("small", "large", "same", "link"):
            before = await v.stat(name, follow=False)
            await v.remove(name)
            if before.is_symlink:
                await v.symlink(name, "b")
            else:
                await v.write_bytes(name, (b"1" if name == "same" else b"2") * before.size)
            await v.fs.setattr((await v.stat(name, follow=False)).ino, mtime=before.mtime)
        states.append(await p.keep())
        for name in ("small", "large", "link"):
            assert await version_summaries(p, name, states) == [
                (1, (REPLACED,), None),
                (0, (OLDEST,), None),
            ]
        assert await version_summaries(p, "same", states) == [(0, (OLDEST,), None)]
        changes = await changes_between(await p.session(), states[0].root, states[1].root)
        assert [c.path for c in changes] == [(b"large",), (b"link",), (b"small",)]


@pytest.mark.full
async def test_a_directory_changes_with_its_names():
    async with past() as p, p.open() as v:
        await v.mkdir("d/e", parents=True)
        states = [await p.keep()]
        await v.write_bytes("d/e/below", b"1")
        states.append(await p.keep())
        await v.write_bytes("d/name", b"1")
        states.append(await p.keep())
        assert await version_summaries(p, "d", states) == [
            (2, (CHANGED,), None),
            (0, (OLDEST,), None),
        ]


@pytest.mark.full
async def test_a_former_name_in_a_large_directory_is_not_searched_for(monkeypatch):
    async with past() as p, p.open() as v:
        for i in range(30):
            await v.write_bytes(f"old{i}", b"1")
        states = [await p.keep(), await p.keep()]
        last = (await v.fs.list(ROOT_INO))[-1][0].decode()
        await v.rename(last, "new")
        states.append(await p.keep())
        monkeypatch.setattr("dfs.client.history.tree_paths.PAGE", 5)
        found = await history_of(await p.session(), (b"new",), states, most=5)
        assert found.lost
        assert [version.what for version in found.versions] == [(RENAMED,)]
        assert await version_summaries(p, "new", states) == [
            (2, (RENAMED,), last),
            (0, (OLDEST,), None),
        ]


async def test_writers_of_a_change_that_a_snapshot_shows_first():
    async with past() as p, p.open() as v:
        states = [await p.keep()]
        await v.write_bytes("f", b"1")
        states += [await p.keep("named", made_by=("me",)), await p.keep(made_by=("writer",))]
        (version,) = (await history_of(await p.session(), (b"f",), states)).versions
        assert (version.state.name, version.writers) == ("named", ("writer",))
