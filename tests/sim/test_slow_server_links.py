"""Slow links between the servers make clients wait, and fail none of their calls."""

from contextlib import asynccontextmanager
from random import Random

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.session.session import DEADLINE
from dfs.cluster.map import METADATA
from dfs.errors import FsError
from dfs.testing.client import scenario_links
from dfs.testing.client.scenario_links import FAST, PROGRAMS, LinkShape
from dfs.testing.clusters.whole_cluster import assume_fast_link, make_whole_cluster
from tests.unit.client.support import write_file

pytestmark = pytest.mark.full

VALUE = Random(1).randbytes(80_000)


def test_a_copy_small_files_and_a_log_use_servers_at_two_megabits():
    shape = LinkShape(mbit=100, programs=PROGRAMS, volumes=1, size=2 << 20, server_mbit=2)
    assert scenario_links.run_shape(1, shape) == []


@pytest.mark.slow
def test_the_links_of_the_servers_collapse_under_twelve_volumes():
    shape = LinkShape(
        mbit=100,
        programs=("unpack",) * 12,
        volumes=12,
        size=2_500_000,
        fast_share=0.5,
        server_mbit=2,
    )
    assert scenario_links.run_shape(1, shape) == []


@asynccontextmanager
async def beside_the_leader(seconds):
    """Yield a file system, the followers, and the link that needs so long to bring them `VALUE`."""
    async with make_whole_cluster(Random(1)) as world:
        await world.create_volume("v")
        async with world.filesystem(world.connect("client"), "v") as fs:
            for number in range(8):
                await write_file(fs, ROOT_INO, b"%d" % number, b"x")
            await trio.sleep(2)
            followers = [*world.machines]
            leader = followers.pop(fs.session.statistics()["owner"] - 1)
            # Its own requests must not cross the link, because they would move its deadline too.
            world.network.partition([["client"], [name for m in followers for name in m.names()]])
            link = world.network.add_link(FAST, ["client", *leader.names()])
            await trio.sleep(2)
            link.up.rate = len(followers) * len(VALUE) / seconds
            try:
                yield fs, followers, link
            finally:
                link.set_rate(FAST)
                world.network.heal()
                for machine in followers:
                    machine.disks[METADATA].resume()


async def commit_value(fs):
    assume_fast_link(fs.session)  # The link was fast, so both halves share one entry.
    half = len(VALUE) // 2
    await fs.setxattr(ROOT_INO, b"user.a", VALUE[:half])
    await fs.setxattr(ROOT_INO, b"user.b", VALUE[half:])
    await fs.session.commit_pending()


async def test_a_commit_outlasts_the_deadline_while_its_entry_moves_to_the_followers():
    async with beside_the_leader(seconds=80) as (fs, _, link):
        began = trio.current_time()
        await commit_value(fs)
        assert trio.current_time() > began + DEADLINE
        assert link.up.carried < 5 * len(VALUE)
        assert fs.session.generation == 1


async def test_copies_of_an_entry_do_not_keep_a_commit_waiting_for_hung_disks():
    async with beside_the_leader(seconds=3) as (fs, followers, _):
        for machine in followers:
            machine.disks[METADATA].hang()
        with trio.fail_after(DEADLINE + 6), pytest.raises(FsError):
            await commit_value(fs)
