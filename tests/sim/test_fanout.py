"""What a mount receives and requests depends on its own work, not on that of other mounts."""

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.client.session.view.omissions import FOLLOW_SECONDS
from dfs.client.session.view.resting import REST_AFTER
from dfs.testing.simulator.seeded import run_seeded
from tests.sim.fanout_steps import replies
from tests.sim.lease_stories import lease, mkdir, subtrees, two_directories
from tests.sim.shared_mounts import mounts, together
from tests.unit.client.support import read_file, write_file

pytestmark = pytest.mark.full
SIZE = 4096


async def write_files(world, fs, directory, count):
    for _ in range(count):
        data = world.random.randbytes(SIZE)
        await write_file(fs, directory, data[:8].hex().encode(), data)
        await trio.sleep(0.02)
    await fs.session.commit_pending()


async def checkpoint(world, fs):
    await force_checkpoint(world.connect("operator"), fs.session.volume)
    await trio.sleep(2)


@pytest.mark.parametrize("count", [8, pytest.param(64, marks=pytest.mark.slow)])
def test_writers_in_their_own_directories_cause_few_copies_and_conflicts(count):
    async def story():
        async with mounts(*["rw"] * count) as (world, *writers):
            tops = {fs: await mkdir(fs, b"%d" % n) for n, fs in enumerate(writers)}
            await trio.sleep(2)
            with replies() as seen:
                await together(*(write_files(world, fs, top, 30) for fs, top in tops.items()))
                await checkpoint(world, writers[0])
            assert count <= seen["vol.lease"] <= 2 * count
            assert sum(fs.session.statistics()["conflicts"] for fs in writers) <= 2 * count
            assert seen["bytes"] <= 4 * count * 30 * SIZE

    run_seeded(story, seed=1)


def test_an_idle_mount_gets_few_bytes_from_the_holder_of_the_volume():
    async def story():
        async with mounts("rw", "rw") as (world, writer, _idle):
            await trio.sleep(2)
            await write_files(world, writer, ROOT_INO, 10)
            assert writer.session.rights().writable
            with replies("client1") as seen:
                await write_files(world, writer, ROOT_INO, 150)
                await checkpoint(world, writer)
            assert seen["bytes"] < 150 * SIZE / 10

    run_seeded(story, seed=1)


def test_uploads_to_a_shared_directory_bring_others_no_data_and_four_watches_a_second():
    async def story():
        async with two_directories("rw", "rw") as (world, a, _b, *writers, _idle):
            began = trio.current_time()
            with replies("client2") as seen:
                await together(*(write_files(world, fs, a, 20) for fs in writers))
            assert seen["vol.tail"] <= 4 * (trio.current_time() - began) + 1
            assert seen["bytes"] < 40 * SIZE / 4

    run_seeded(story, seed=1)


def test_an_idle_mount_sends_a_request_every_three_seconds():
    async def story():
        async with mounts("rw", "rw"):
            await trio.sleep(REST_AFTER + 1)
            with replies("client1") as seen:
                await trio.sleep(90)
            assert seen.total() - seen["bytes"] <= 0.4 * 90, seen

    run_seeded(story, seed=1)


def test_a_reader_fetches_once_while_it_follows_a_writer_and_then_gets_thin_entries_again():
    async def story():
        async with two_directories() as (world, a, _b, writer, reader):
            await lease(writer, a)
            with replies("client1") as seen:
                for n in range(10):
                    await write_file(writer, a, b"%d" % n, b"data")
                    assert (
                        await read_file(reader, (await reader.lookup(a, b"%d" % n)).ino) == b"data"
                    )
            assert seen["vol.parts"] == 1
            await trio.sleep(FOLLOW_SECONDS)
            await write_files(world, writer, a, 10)
            with replies("client1") as seen:
                await write_files(world, writer, a, 30)
            assert seen["bytes"] < 30 * SIZE / 10

    run_seeded(story, seed=1)


def test_a_mount_gets_a_lease_although_it_has_never_read_the_roots_of_other_leases():
    async def story():
        async with two_directories() as (world, a, b, holder, other):
            await write_files(world, holder, a, 20)
            inner = await mkdir(holder, b"inner", a)
            await lease(holder, inner)
            await write_files(world, holder, inner, 20)
            await checkpoint(world, holder)
            subtrees(other)._ask = True
            await write_files(world, other, b, 5)
            assert b in subtrees(other).own

    run_seeded(story, seed=1)
