"""Programs that keep a file open while another site replaces or deletes it."""

import errno
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from functools import partial
from random import Random
from unittest.mock import patch

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data.writing.site_updates import ANNOUNCEMENT_RANGE, SiteUpdates
from dfs.client.reintegration.reintegrator import Reintegration
from dfs.client.session.recovery import SessionRecovery
from dfs.errors import FsError, UnknownMethod
from dfs.geo import control
from dfs.geo.local_writes import LocalWrites
from dfs.metadata.leader.service import VolumeService
from dfs.testing.geo.site_cluster import VOLUME
from tests.sim.linked_sites import linked, sent, write

pytestmark = pytest.mark.full

SLOW = 12_500  # bytes per second
FAST = 100_000_000
SETTLE = 6  # seconds for the cycles that apply a postponed version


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
        for number in range(30):  # A mount gets the lease after about two seconds of writing.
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


@contextmanager
def delayed_updates(delay):
    """Delay the first update after its barrier, and yield an event for the end of that barrier."""
    prepare = LocalWrites.prepare
    prepared = trio.Event()

    async def prepare_and_wait(*args):
        await prepare(*args)
        if not prepared.is_set():
            prepared.set()
            await trio.sleep(delay)

    with patch.object(LocalWrites, "prepare", prepare_and_wait):
        yield prepared


async def sweep(seed, rate):
    """Each file gets one write. They are spread from before the update of all files to after it."""
    random = Random(seed)
    names = [f"f{number:02}" for number in range(30)]
    seen = {}

    async def edit(file, name, offset):
        await trio.sleep(offset)
        await file.write(b"B")
        await file.seek(0)
        seen[name] = await file.read()

    async with slow_mount() as (a, b, volume, link), AsyncExitStack() as stack:
        await write(a, **dict.fromkeys(names, b"old"))
        await sent(a)
        files = [await stack.enter_async_context(volume.open(name, "r+b")) for name in names]
        link.set_rate(rate)
        await write(a, **dict.fromkeys(names, b"other"))
        with delayed_updates(0.55):  # longer than the time between two writes
            async with trio.open_nursery() as nursery:
                for step, (file, name) in enumerate(zip(files, names, strict=True)):
                    nursery.start_soon(edit, file, name, (step + random.random()) / 4)
        await stack.aclose()
        await trio.sleep(2 * SETTLE)
        found = await b.files()
        for name in names:
            versions = {data for path, data in found.items() if path.startswith(name)}
            expected = {b"Bld", b"other"} if seen[name] == b"Bld" else {b"Bther"}
            assert versions == expected, f"a version is lost: {name}"
        assert await a.files() == found
        assert rate != FAST or {*seen.values()} == {b"Bld", b"Bther"}, "the sweep is too short"
        assert not await volume.fs.session.read(lambda txn: txn.scan_range(*ANNOUNCEMENT_RANGE))


async def test_writes_at_every_offset_from_an_update_keep_both_versions():
    await sweep(1, FAST)


@pytest.mark.parametrize(("seed", "rate"), [(2, FAST), (3, 250_000), (4, SLOW)])
async def test_the_sweep_holds_for_other_seeds_and_links(seed, rate):
    await sweep(seed, rate)


@pytest.mark.parametrize("case", ["overwrite", "append", "deletion", "new mount"])
async def test_a_write_between_the_barrier_and_the_update_survives(case):
    async with slow_mount() as (a, b, volume, _), AsyncExitStack() as stack:
        with delayed_updates(0.5) as prepared:
            if case == "deletion":
                async with a.mount() as there:
                    await there.remove("report")
            else:
                await write(a, report=b"other")
            await prepared.wait()
        writer = await stack.enter_async_context(b.mount()) if case == "new mount" else volume
        async with writer.open("report", "ab" if case == "append" else "r+b") as file:
            await file.write(b"B")
            await trio.sleep(SETTLE)
        expected = {"append": {b"oldB", b"other"}, "deletion": {b"Bld"}}
        found = {*(await b.files()).values()} - {b"old"}
        assert found == expected.get(case, {b"Bld", b"other"}), "a version is lost"


async def test_the_first_mount_of_a_site_is_not_overtaken_by_an_update():
    async with linked() as (a, b):
        await write(a, report=b"old")
        await sent(a)
        with delayed_updates(0.5) as prepared:
            await write(a, report=b"other")
            await prepared.wait()
        async with b.mount() as volume, volume.open("report", "r+b") as file:
            await file.write(b"B")
            await trio.sleep(SETTLE)
        assert {*(await b.files()).values()} == {b"Bld", b"other"}, "a version is lost"


async def test_a_mount_that_is_cut_off_during_an_update_saves_its_version():
    async with slow_mount() as (a, b, volume, _), AsyncExitStack() as stack:
        fs = (await stack.enter_async_context(b.mount())).fs
        handle = await fs.open((await volume.stat("report")).ino, writable=True)
        await fs.write(handle, 0, b"B")
        b.world.network.isolate(fs.session.cluster.rpc.name)
        await write(a, report=b"other")
        await trio.sleep(22)
        assert (await b.files())["report"] == b"other"
        b.world.network.heal()
        await trio.sleep(15)
        assert {*(await b.files()).values()} == {b"old", b"Bld", b"other"}
        with pytest.raises(FsError, match="saved as /lost"):
            await stack.aclose()


async def test_a_mount_whose_flush_fails_delays_only_the_files_that_it_writes():
    async def fail():
        raise FsError("no space", errno.ENOSPC)

    async with slow_mount() as (a, b, volume, _), volume.open("report", "r+b"):
        volume.fs.session.on_flush(fail)
        await write(a, report=b"other", notes=b"new")
        await trio.sleep(SETTLE)
        assert await b.files() == {"report": b"old", "notes": b"new"}


async def test_no_file_is_overwritten_while_a_mount_recovers_its_buffered_writes():
    recovery = SessionRecovery()
    async with (
        slow_mount() as (a, b, _, _),
        b.world.filesystem(b.connect(), VOLUME, succession=recovery),
    ):
        recovery.recovered = False
        await write(a, report=b"other", new=b"new")
        await trio.sleep(30)
        assert await b.files() == {"report": b"old", "notes": b"old", "new": b"new"}
        recovery.recovered = True
        await trio.sleep(SETTLE)
        assert (await b.files())["report"] == b"other"


async def test_no_file_is_overwritten_between_a_reintegration_and_the_next_session():
    attempt = Reintegration.attempt

    async with slow_mount() as (a, b, volume, _):

        async def attempt_and_stall(self):
            result = await attempt(self)
            await write(a, report=b"other")
            await trio.sleep(SETTLE)
            return result

        with patch.object(Reintegration, "attempt", attempt_and_stall):
            async with volume.open("report", "r+b") as file:
                await file.write(b"B")
                volume.fs.session.lose("a test")
        await trio.sleep(2 * SETTLE)
        assert {*(await b.files()).values()} == {b"old", b"Bld", b"other"}


async def test_a_leader_without_barriers_still_flushes_the_mounts(monkeypatch):
    async def refuse(*_):
        raise UnknownMethod("vol.barrier")

    monkeypatch.setattr(VolumeService, "barrier", refuse)
    await test_a_write_between_the_barrier_and_the_update_survives("overwrite")


MUTANTS = {
    "_require_unlisted": (
        LocalWrites,
        test_a_write_that_is_crossing_a_slow_link_gets_a_conflict_copy,
    ),
    "needs_veto": (SiteUpdates, test_writes_at_every_offset_from_an_update_keep_both_versions),
    "admit": (LocalWrites, test_the_first_mount_of_a_site_is_not_overtaken_by_an_update),
}


@pytest.mark.mutant
@pytest.mark.parametrize("method", MUTANTS)
async def test_a_version_is_lost_without_each_rule(method, monkeypatch):
    owner, story = MUTANTS[method]
    monkeypatch.setattr(owner, method, lambda *_: None)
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
