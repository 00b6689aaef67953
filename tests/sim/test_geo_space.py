"""A transfer needs room for its result and little more, and says early what does not fit."""

from contextlib import suppress
from random import Random
from types import SimpleNamespace

import pytest
import trio

from dfs.cluster.formats import NEWEST, PLAIN
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.errors import DeadlineExceeded, Unreachable
from dfs.geo import control, fetch, linking
from dfs.testing.geo.site_cluster import make_sites
from dfs.wire.geo_report import MIRROR, SITE
from tests.sim.full_sites import (
    SIZE,
    content,
    files,
    limit_space,
    outage,
    replace_by_rename,
    rewritten,
)
from tests.sim.linked_sites import linked, sent, write


def stored(site):
    """The number of files for which a site's chunkserver has data."""
    return site.world.nodes(CHUNK)[0].store.index.stored_bytes // SIZE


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
            await sent(a, timeout=15)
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
            await trio.sleep(15)  # A request that the outage has swallowed takes 10 s to fail.
            assert await b.files() == {**kept, **files("replaced")}
            if has_other_changes:
                await write(b, deleted=b"again")
                kept["deleted"] = b"again"
        await sent(a)
        await sent(b)
        assert await a.files() == await b.files() == {**kept, "replaced": content("new")}


async def test_what_fits_into_a_full_site_does_not_become_garbage(monkeypatch):
    monkeypatch.setattr(fetch, "MAX_WINDOW", 1)  # Parallel writes could exceed the test's limit.
    async with linked() as (a, b):
        limit_space(monkeypatch, b, chunks=2)
        async with outage(b):
            await write(a, **files("1", "2", "3", "4"))
        with pytest.raises(DeadlineExceeded, match="no space"):
            await sent(a, timeout=20)
        b.cut_off()
        await collect(b)
        assert stored(b) == 2


async def catch_up(origin, site, role=SITE):
    """Collect the garbage of a site until the changes have arrived."""
    for _ in range(6):
        await collect(site)
        with suppress(DeadlineExceeded):
            return await sent(origin, role, timeout=8)
    return await sent(origin, role, timeout=8)


@pytest.mark.parametrize("save", [write, pytest.param(replace_by_rename, marks=pytest.mark.full)])
async def test_a_site_takes_in_rewritten_files_one_by_one(monkeypatch, save):
    async with linked() as (a, b):
        old, new = files(*"123"), rewritten(*"123")
        await write(a, **old)
        await sent(a)
        limit_space(monkeypatch, b, chunks=5, reported=True)
        async with outage(b):
            await save(a, **new)
        with pytest.raises(DeadlineExceeded, match="It has yet to fetch up to 9"):
            await sent(a, timeout=10)
        halfway = await b.files()
        assert halfway.keys() == old.keys()
        assert sorted([halfway[n] == new[n], halfway[n] == old[n]] for n in old) == [
            [False, True],
            *2 * [[True, False]],
        ]
        b.start_worker()
        await catch_up(a, b)
        assert await b.files() == new
        report = await b.operate(control.current_report)
        assert (report.errors, report.awaits) == ({}, False)
        assert b.world.nodes(CHUNK)[0].status()["lost"] == 0


@pytest.mark.full
@pytest.mark.parametrize(
    ("status", "founding_format", "advice"),
    [
        (Unreachable("it is down"), PLAIN, "start or remove the metadata node"),
        ({"version": "0.6.0"}, NEWEST, "upgrade the metadata node"),
        (Unreachable("it is down"), NEWEST, "It has yet to fetch"),
    ],
    ids=["silent", "old", "silent-in-a-new-cluster"],
)
async def test_files_await_their_chunks_only_if_no_node_may_be_of_release_0_6(
    monkeypatch, status, founding_format, advice
):
    async def call(*_, **__):
        if isinstance(status, Exception):
            raise status
        return SimpleNamespace(status=status), b""

    async with linked() as (a, b):
        await write(a, **files(*"123"))
        await sent(a)
        limit_space(monkeypatch, b, chunks=5, reported=True)
        with monkeypatch.context() as patch:
            patch.setattr("dfs.geo.space.catch_up.calls", SimpleNamespace(call=call))
            patch.setattr(ClusterMap, "founding_format", founding_format)
            async with outage(b):
                await write(a, **rewritten(*"123"))
            with pytest.raises(DeadlineExceeded, match=advice):
                await sent(a, timeout=10)
            is_refused = "metadata node" in advice
            assert (await b.files() == files(*"123")) == is_refused
        await catch_up(a, b)
        assert await b.files() == rewritten(*"123")


@pytest.mark.full
@pytest.mark.parametrize("room", [3, 4])
async def test_the_files_of_a_replaced_directory_go_one_by_one_if_they_can(monkeypatch, room):
    monkeypatch.setattr("dfs.geo.space.catch_up.PARALLEL", 1)  # for the test's limit
    names = [f"d/sub/{n}" for n in "123"]

    async def create(site, contents):
        async with site.mount() as volume:
            await volume.mkdir("d")
            await volume.mkdir("d/sub")
        await write(site, **contents)

    async with linked() as (a, b):
        await create(a, files(*names))
        await sent(a)
        limit_space(monkeypatch, b, chunks=room, reported=True)
        async with outage(b):
            async with a.mount() as volume:
                await volume.remove("d", recursive=True)
            await create(a, rewritten(*names))
        await trio.sleep(10)
        halfway = sorted(path[-1] for path in await b.files())
        assert halfway == ([*"123"] if room > len(names) else [])
        await catch_up(a, b)
        await sent(b)
        assert await a.files() == await b.files() == rewritten(*names)
        async with b.mount() as volume:
            assert await volume.list() == ["d"]


@pytest.mark.full
async def test_a_rename_that_frees_space_comes_before_smaller_new_files(monkeypatch):
    monkeypatch.setattr("dfs.geo.space.catch_up.PARALLEL", 1)  # for the test's limit
    async with linked() as (a, b):
        await write(a, db=Random(1).randbytes(5 * SIZE))
        await sent(a)
        limit_space(monkeypatch, b, chunks=7, reported=True)
        new = files(*"123") | {"db": Random(2).randbytes(2 * SIZE)}
        async with outage(b):
            await replace_by_rename(a, **new)
        await catch_up(a, b)
        assert await b.files() == new


@pytest.mark.full
async def test_writes_and_a_third_site_do_not_disturb_a_stepwise_catch_up(monkeypatch):
    async with make_sites(Random(1), dict.fromkeys("abc", 1)) as (a, b, c):
        await a.add(b, SITE)
        await b.add(c, SITE)
        await write(a, **files(*"1234"))
        await sent(a)
        limit_space(monkeypatch, b, chunks=5, reported=True)
        async with outage(b):
            await write(a, **rewritten(*"1234"))
        await trio.sleep(10)
        assert await b.files() == await c.files() == files(*"234") | rewritten("1")
        await write(b, **{"1": b"after", "2": b"concurrent"})
        await write(c, other=b"at c")
        await write(a, **{"3": content("newest")})
        await trio.sleep(5)
        await a.collect()
        await catch_up(a, b)
        for site in b, c:
            await sent(site)
        found = await a.files()
        assert found == await b.files() == await c.files()
        (copy,) = [name for name in found if name.startswith("2.conflict-a")]
        assert found == rewritten("4") | {
            "1": b"after",
            "2": b"concurrent",
            copy: content("new 2"),
            "3": content("newest"),
            "other": b"at c",
        }


@pytest.mark.full
async def test_the_earlier_files_stay_if_their_successors_are_lost_with_a_site(monkeypatch):
    async def unlink(volumes, volume):
        await linking.unlink(volumes, await volumes.find(volume), ["a"], leave=False)

    async with make_sites(Random(1), dict.fromkeys("abc", 1)) as (a, b, c):
        await a.add(b, SITE)
        await b.add(c, SITE)
        await write(a, **files(*"123"))
        await sent(a)
        with monkeypatch.context() as full:
            limit_space(full, b, chunks=4, reported=True)
            async with outage(b):
                await write(a, **rewritten("1", "2"))
                await replace_by_rename(a, **rewritten("3"))
            await trio.sleep(10)
            a.cut_off()
        await write(b, later=b"at b")
        with pytest.raises(DeadlineExceeded):
            await sent(b, timeout=20)
        assert (await b.operate(control.current_report)).pending == 3
        await b.operate(unlink)
        with pytest.raises(DeadlineExceeded, match=r"/2 \(and 1 other file\) is not updated"):
            await sent(b, timeout=20)
        expected = rewritten("1") | files("2", "3") | {"later": b"at b"}
        assert await b.files() == await c.files() == expected


@pytest.mark.full
@pytest.mark.parametrize("role", [MIRROR, SITE])
async def test_what_cannot_fit_is_reported_before_anything_is_copied(monkeypatch, role):
    async with linked(role) as (a, b):
        limit_space(monkeypatch, b, chunks=2, reported=True)
        async with outage(b):
            await write(a, **files(*"1234"))
        with pytest.raises(DeadlineExceeded, match=r"about 391 KiB, and 244 KiB .* add capacity"):
            await sent(a, role, timeout=15)
        assert stored(b) == 0
        async with a.mount() as volume:
            for name in "123":
                await volume.remove(name)
        await write(a, compressible=b"0123456789" * SIZE)
        await sent(a, role)


@pytest.mark.full
@pytest.mark.parametrize("reported", [False, True])
async def test_a_mirror_needs_no_room_for_the_state_of_an_interrupted_fetch(monkeypatch, reported):
    monkeypatch.setattr(fetch, "BATCH_CHUNKS", 1)
    async with linked(MIRROR) as (a, b):
        await write(a, first=b"", second=b"", third=b"", fourth=b"")
        await sent(a, MIRROR)
        limit_space(monkeypatch, b, chunks=2)
        async with outage(b):
            await write(a, **files("second", "third", "fourth"))
        await trio.sleep(5)
        await collect(b)
        assert stored(b) == 2
        limit_space(monkeypatch, b, chunks=2, reported=reported)
        newest = files("first") | {"second": b"", "third": b"", "fourth": b""}
        async with outage(b):
            await write(a, **newest)
        await catch_up(a, b, MIRROR)
        assert await b.files() == newest
