"""A slow link makes clients wait. It fails none of their calls, and ends none of their sessions."""

from contextlib import asynccontextmanager
from random import Random

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.session.router import ATTEMPT_TIMEOUT
from dfs.errors import FsError, NoQuorum
from dfs.testing.client import scenario_links
from dfs.testing.client.scenario_links import MBIT, PROGRAMS, LinkShape
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.testing.simulator.seeded import run_seeded
from tests.support.plugins.pinned import expect_violation, violates
from tests.unit.client.support import read_file, write_file

# Three clients with the share of 2 Mbit/s that they would have among twenty.
SMALL = LinkShape(mbit=0.3, programs=PROGRAMS, volumes=1, size=500_000)
VALUE = Random(1).randbytes(60_000)
FAST = 100 * MBIT
CRAWL = 1500  # bytes per second, at which `VALUE` takes longer than the deadline of an operation


@pytest.mark.full
def test_a_copy_small_files_and_a_log_share_a_link():
    assert scenario_links.run_shape(1, SMALL) == []


@pytest.mark.full
@pytest.mark.full_only
def test_twenty_clients_share_two_megabits():
    shape = LinkShape(mbit=2, programs=(PROGRAMS * 7)[:20], volumes=2, size=150_000)
    assert scenario_links.run_shape(1, shape) == []


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_soak(seed):
    assert scenario_links.run(seed) == []


@asynccontextmanager
async def lease_holder():
    """Yield a cluster, a file system that has the write lease, and its link, which crawls."""
    async with make_whole_cluster(Random(1)) as world:
        await world.create_volume("v")
        link = world.network.add_link(FAST, ["client"])
        async with world.filesystem(world.connect("client"), "v") as fs:
            for number in range(8):
                await write_file(fs, ROOT_INO, b"%d" % number, b"x")
            await trio.sleep(2)
            link.set_rate(CRAWL)
            try:
                yield world, fs, link
            finally:
                link.set_rate(FAST)
                world.network.heal()


async def test_a_commit_outlasts_the_deadline_while_it_moves():
    async with lease_holder() as (_, fs, _):
        began = trio.current_time()
        await fs.setxattr(ROOT_INO, b"user.a", VALUE)
        await fs.session.commit_pending()
        assert trio.current_time() > began + fs.session.deadline


async def test_a_commit_that_moves_without_a_quorum_fails_at_the_deadline():
    async with lease_holder() as (world, fs, _):
        world.network.partition([machine.names() for machine in world.machines])
        await fs.setxattr(ROOT_INO, b"user.a", VALUE)
        with trio.fail_after(fs.session.deadline + ATTEMPT_TIMEOUT), pytest.raises(FsError):
            await fs.session.commit_pending()


@pytest.mark.full
@pytest.mark.full_only
async def test_a_holder_keeps_its_session_while_the_reply_to_its_watch_crawls():
    async with lease_holder() as (world, fs, link):
        await fs.setxattr(ROOT_INO, b"user.a", VALUE)
        await fs.session.commit_pending()
        await trio.sleep(20)
        async with world.filesystem(world.connect("other"), "v") as other:
            ino = await write_file(other, ROOT_INO, b"new", b"y")
        link.set_rate(FAST)
        await trio.sleep(2)
        assert await read_file(fs, ino) == b"y"
        assert fs.session.generation == 1


async def test_blobs_cross_a_slow_link_once_and_fail_without_a_quorum():
    async with make_whole_cluster(Random(1)) as world:
        link = world.network.add_link(20_000, ["client"])
        blobs = world.connect("client").blobs
        (name,) = await blobs.put_many([VALUE], timeout=2)
        assert await blobs.get_many([name], timeout=2) == {name: VALUE}
        assert link.up.carried < 3.1 * len(VALUE)
        assert link.down.carried < 1.1 * len(VALUE)
        for machine in world.machines[1:]:
            machine.crash()
        with trio.fail_after(6), pytest.raises(NoQuorum):
            await blobs.put_many([VALUE[1:]], timeout=2)


SEARCHED = {"fixed-timeouts": "N", "fixed-backlog": "N"}
DIRECTED = {
    "fixed-deadlines": (test_a_commit_outlasts_the_deadline_while_it_moves, "did not reach"),
    "no-heartbeat": (
        test_a_holder_keeps_its_session_while_the_reply_to_its_watch_crawls,
        "generation",
    ),
}


@pytest.mark.mutant
@pytest.mark.full
@pytest.mark.parametrize("mutant", scenario_links.MUTANTS)
def test_each_mutant_is_found(mutant):
    if mutant in DIRECTED:
        test, violation = DIRECTED[mutant]
        with scenario_links.broken(mutant), violates(violation):
            run_seeded(test, seed=1)
    else:
        expect_violation(
            lambda seed: scenario_links.run_shape(seed, SMALL, mutant=mutant), 1, SEARCHED[mutant]
        )
