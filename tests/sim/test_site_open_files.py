"""Programs that keep a file open while another site replaces or deletes it."""

import errno
from contextlib import asynccontextmanager
from functools import partial
from random import Random

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.geo import control
from dfs.geo.local_writes import LocalWrites
from tests.sim.linked_sites import linked, sent, write

pytestmark = pytest.mark.full

SLOW = 12_500  # bytes per second
FAST = 100_000_000
SETTLE = 6  # seconds for the cycles that apply a postponed version, which `sent` does not await


@pytest.mark.parametrize("existed", [True, False])
async def test_a_write_to_a_version_that_has_lost_is_reported(existed):
    async with linked() as (a, b):
        await a.operate(control.set_policy, ["*=newest"])
        if existed:
            await write(a, export=b"old")
        await sent(a)
        a.cut_off()
        async with b.mount() as volume, volume.open("export", "wb") as file:
            await file.write(b"first half")
            await file.sync()
            await trio.sleep(1)
            await write(a, export=b"winner")
            a.cut_off(cut=False)
            await sent(a)
            await file.write(b"second half")
            with pytest.raises(OSError, match="another site") as error:
                await file.sync()
            assert error.value.errno == errno.EIO
            assert volume.fs.files.errors.report.first == ["/export"]
        assert await b.files() == {"export": b"winner"}


async def test_a_write_that_is_crossing_a_slow_link_gets_a_conflict_copy():
    data = Random(1).randbytes(200_000)
    async with linked() as (a, b):
        await write(a, report=b"old")
        await sent(a)
        async with b.mount() as volume, volume.open("report", "r+b") as file:
            b.world.network.add_link(SLOW, [volume.fs.session.cluster.rpc.name])
            await file.write(data)
            await write(a, report=b"other")
            await file.sync()
        await trio.sleep(SETTLE)
        assert set((await b.files()).values()) == {data, b"other"}, "a version is lost"


@asynccontextmanager
async def slow_mount():
    """Yield two sites with the file `report`, a mount of the second, and its link, still fast."""
    async with linked() as (a, b):
        await write(a, report=b"old", notes=b"old")
        await sent(a)
        async with b.mount() as volume:
            link = b.world.network.add_link(FAST, [volume.fs.session.cluster.rpc.name])
            yield a, b, volume, link


async def edit_during_the_merge(a, b, volume, delay, settle=SETTLE):
    """Write `report` at both sites. Only a program that has seen a version may replace it."""
    data = Random(2).randbytes(200_000)
    await write(a, report=b"other")
    await trio.sleep(delay)
    async with volume.open("report", "r+b") as file:
        seen = await volume.read_bytes("report")
        await file.write(data)
        await file.sync()
    await trio.sleep(settle)
    assert {data, b"other"} <= {seen, *(await b.files()).values()}, "a version is lost"


async def test_a_write_that_begins_during_a_slow_flush_replaces_no_unseen_version():
    async with slow_mount() as (a, b, volume, link), volume.open("copy", "wb") as copy:
        link.set_rate(SLOW)
        await copy.write(Random(1).randbytes(200_000))
        await edit_during_the_merge(a, b, volume, delay=8)


async def test_a_write_that_begins_while_a_mount_hangs_gets_a_conflict_copy():
    async with slow_mount() as (a, b, volume, link), b.mount() as hung:
        cut = b.world.network.add_link(1, [hung.fs.session.cluster.rpc.name])
        link.set_rate(SLOW)
        await edit_during_the_merge(a, b, volume, delay=4, settle=30)
        cut.set_rate(FAST)


async def test_a_write_that_begins_during_a_slow_recall_gets_a_conflict_copy():
    async with slow_mount() as (a, b, volume, link):
        for number in range(20):
            await volume.write_bytes(str(number), b"x")
            await trio.sleep(0.1)
        assert volume.fs.session.rights(ROOT_INO).writable
        link.set_rate(SLOW)
        async with trio.open_nursery() as nursery:

            async def release_late(release):
                await trio.sleep(10)
                release()

            volume.fs.session.on_lease_recall(partial(nursery.start_soon, release_late))
            await edit_during_the_merge(a, b, volume, delay=6)
            volume.fs.session.on_lease_recall(None)


async def skip(*_):
    await trio.lowlevel.checkpoint()


MUTANTS = {
    "require_unwritten": (
        lambda *_: None,
        test_a_write_that_is_crossing_a_slow_link_gets_a_conflict_copy,
    ),
    "_ask_again": (skip, test_a_write_that_begins_while_a_mount_hangs_gets_a_conflict_copy),
    "track_during": (
        lambda _self, _session, work: work(),
        test_a_write_that_begins_during_a_slow_recall_gets_a_conflict_copy,
    ),
}


@pytest.mark.mutant
@pytest.mark.parametrize("method", MUTANTS)
async def test_a_version_is_lost_without_each_rule(method, monkeypatch):
    broken, story = MUTANTS[method]
    monkeypatch.setattr(LocalWrites, method, broken)
    lost = pytest.RaisesExc(AssertionError, match="a version is lost")
    with pytest.RaisesGroup(lost, flatten_subgroups=True):
        await story()


async def test_a_slow_write_delays_only_its_own_file():
    async with slow_mount() as (a, b, volume, link), volume.open("report", "r+b") as file:
        link.set_rate(SLOW)
        await file.write(Random(1).randbytes(500_000))
        await write(a, report=b"other", notes=b"new")
        await trio.sleep(10)
        assert await b.files() == {"report": b"old", "notes": b"new"}
        link.set_rate(FAST)


async def test_a_file_that_another_site_has_deleted_stays_writable():
    async with linked() as (a, b):
        await a.operate(control.set_policy, ["*=newest"])
        async with b.mount() as volume, volume.open("scratch", "wb") as file:
            await sent(b)
            async with a.mount() as there:
                await there.remove("scratch")
            await sent(a)
            await file.write(b"data")
            await file.sync()
        assert await b.files() == {}
