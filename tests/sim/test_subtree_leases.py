"""Mounts that share a volume need as few round trips as a lone one, counted in simulation."""

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data.filelocks import LockSpec
from dfs.client.paths import make_directories, resolve
from tests.sim.shared_mounts import extract, mounts, round_trips, together, untar
from tests.unit.client.support import read_file, write_file

pytestmark = pytest.mark.full


async def median_fsync(fs, directory, name=b"log"):
    _, handle = await fs.create(directory, name, 0o644)
    took = []
    for n in range(21):
        await fs.write(handle, n * 100, bytes(100))
        took.append(await round_trips(fs.fsync(handle)))
        await trio.sleep(0.05)
    await fs.release(handle)
    return sorted(took)[10]


@pytest.mark.parametrize("count", [2, pytest.param(5, marks=pytest.mark.full)])
async def test_writers_in_directories_of_their_own_need_no_round_trips(count):
    async with mounts(*["rw"] * count) as (_, *writers):
        data = (await writers[0].mkdir(ROOT_INO, b"data", 0o755)).ino

        async def work(n, fs):
            top = (await fs.mkdir(data, b"%d" % n, 0o755)).ino
            return await untar(fs, top), await untar(fs, top, 40, b"b"), await median_fsync(fs, top)

        results = await together(*(work(n, fs) for n, fs in enumerate(writers)))
        for from_the_start, later, fsync in results:
            assert from_the_start < 0.5
            assert later == 0
            assert fsync == pytest.approx(1, abs=0.1)


async def test_a_writer_beside_an_idle_mount_needs_no_round_trips():
    async with mounts("rw", "ro") as (_, writer, _idle):
        await trio.sleep(2)
        await untar(writer, ROOT_INO, 20)
        assert await untar(writer, ROOT_INO, 40, b"b") == 0
        assert await median_fsync(writer, ROOT_INO) == pytest.approx(1, abs=0.1)


@pytest.mark.parametrize("in_root", [False, pytest.param(True, marks=pytest.mark.full)])
async def test_a_mount_that_lists_the_root_every_second_leaves_the_writer_its_lease(in_root):
    async with mounts("rw", "ro") as (_, writer, poller), trio.open_nursery() as nursery:
        listings = []

        async def poll():
            while True:
                listings.append(len(await poller.list(ROOT_INO)))
                assert await poller.find(ROOT_INO, b"healthy") is None
                await poller.statfs()
                await trio.sleep(1)

        nursery.start_soon(poll)
        top = ROOT_INO if in_root else (await writer.mkdir(ROOT_INO, b"top", 0o755)).ino
        first = await untar(writer, top)
        assert first < 0.5
        assert await untar(writer, top, 100, b"b", think=0.05) == 0
        assert await median_fsync(writer, top) == pytest.approx(1, abs=0.1)
        assert len(listings) > 6
        assert listings[-1] >= (15 if in_root else 1)
        nursery.cancel_scope.cancel()


async def import_all(fs, directory, names):
    for name in names:
        assert await fs.find(directory, name + b".so") is None
        assert await read_file(fs, (await fs.lookup(directory, name)).ino) == name


async def test_readers_of_unchanged_data_need_no_round_trips_beside_a_busy_writer():
    async with mounts("rw", "ro", "ro", "rw") as (_, writer, *readers):
        lib = (await writer.mkdir(ROOT_INO, b"lib", 0o755)).ino
        logs = (await writer.mkdir(ROOT_INO, b"logs", 0o755)).ino
        names = [b"module%d" % n for n in range(20)]
        for name in names:
            await write_file(writer, lib, name, name)
        await trio.sleep(2)

        async def read(fs):
            await trio.sleep(0.5)
            await import_all(fs, lib, names)
            await import_all(fs, lib, names)
            return await round_trips(import_all(fs, lib, names))

        writing, *reading = await together(untar(writer, logs, 400), *map(read, readers))
        assert reading == [0, 0, 0]
        assert writing < 0.5
        await write_file(writer, lib, names[0] + b".so", b"new")
        for fs in readers:
            assert await read_file(fs, (await fs.lookup(lib, names[0] + b".so")).ino) == b"new"


async def test_a_lease_is_granted_beside_holders_that_keep_changing_their_roots():
    async with mounts(*["rw"] * 4) as (_, *writers):

        async def work(n, fs):
            top = (await fs.mkdir(ROOT_INO, b"%d" % n, 0o755)).ino
            total = 0
            for i in range(50):
                total += await round_trips(fs.mknod(top, b"%d" % i, 0o644))
                await trio.sleep(0.03)
            return total

        assert max(await together(*(work(n, fs) for n, fs in enumerate(writers)))) < 30


async def test_databases_in_one_directory_get_leases_on_their_files():
    async with mounts("rw", "rw") as (_, *writers):

        async def transaction(fs, handle):
            spec = LockSpec(1)
            await fs.lock(handle, spec)
            await fs.write(handle, 0, b"page")
            await fs.fsync(handle)
            await fs.unlock(handle, spec)

        async def work(n, fs):
            _, handle = await fs.create(ROOT_INO, b"db%d" % n, 0o644)
            took = [await round_trips(transaction(fs, handle)) for _ in range(100)]
            await fs.release(handle)
            return sorted(took[-21:])[10]

        results = await together(*(work(n, fs) for n, fs in enumerate(writers)))
        assert results == pytest.approx([1, 1], abs=0.1)


async def test_a_file_costs_ten_round_trips_when_writers_share_a_directory():
    async with mounts("rw", "rw") as (_, *writers):

        async def work(n, fs):
            took = [await round_trips(extract(fs, ROOT_INO, b"%d-%d" % (n, i))) for i in range(30)]
            return sorted(took)[15]

        # One for the lookup, and two for each of four commits, which may queue behind the other's.
        assert max(await together(*(work(n, fs) for n, fs in enumerate(writers)))) < 10.5


async def test_an_absent_name_costs_one_round_trip_without_a_lease():
    async with mounts("ro", "rw") as (_, reader, _writer):
        await reader.find(ROOT_INO, b"absent")
        assert await round_trips(reader.find(ROOT_INO, b"absent")) == pytest.approx(1, abs=0.1)


async def test_a_path_costs_one_round_trip_without_a_lease_whatever_its_length():
    async with mounts("ro", "rw") as (_, reader, writer):
        writer.session._holder._delegate = writer.session._holder.subtrees._ask = False
        await make_directories(writer, b"/a/b/c/d")
        await resolve(reader, b"/a")
        assert await round_trips(resolve(reader, b"/a/b/c/d")) == pytest.approx(1, abs=0.1)


@pytest.mark.parametrize("mode", ["ro", "rw"])
async def test_a_lone_client_that_polls_rarely_soon_needs_no_round_trips(mode):
    async with mounts(mode) as (_, fs):
        took = []
        for _ in range(12):
            took.append(await round_trips(fs.list(ROOT_INO)))
            await trio.sleep(14)
        assert took[-3:] == [0, 0, 0]
