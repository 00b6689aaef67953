"""A slow link makes clients wait. It fails none of their calls, and ends none of their sessions."""

from contextlib import asynccontextmanager, nullcontext
from functools import partial
from random import Random

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.check.clients import fence_host
from dfs.client.diagnosis import answered
from dfs.client.keys.store import open_store
from dfs.client.registry import open_registry
from dfs.client.session.requests.flushing import FLUSH_TIMEOUT
from dfs.client.session.router import ATTEMPT_TIMEOUT
from dfs.client.session.session import DEADLINE, open_session
from dfs.client.snapshots import flush_volume
from dfs.errors import FsError, NoQuorum
from dfs.metadata.leader.leases.write_lease import SESSION_TIMEOUT
from dfs.metadata.leader.view.thin_feed import FOLLOWED_BYTES
from dfs.testing.client import scenario_links
from dfs.testing.client.scenario_links import MBIT, PROGRAMS, SMALL_FILE, LinkShape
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
def test_twenty_clients_share_two_megabits():
    shape = LinkShape(
        mbit=2, programs=(PROGRAMS * 7)[:20], volumes=2, size=150_000, delay=0.05, fast_share=0.3
    )
    assert scenario_links.run_shape(1, shape) == []


@asynccontextmanager
async def lease_holder(**options):
    """Yield a cluster, a file system that has the write lease, and its link, which crawls."""
    async with make_whole_cluster(Random(1)) as world:
        await world.create_volume("v")
        link = world.network.add_link(FAST, ["client"])
        async with world.filesystem(world.connect("client"), "v", **options) as fs:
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


@pytest.mark.full
async def test_a_fast_client_waits_for_a_holder_whose_link_has_collapsed():
    async with lease_holder() as (world, fs, link):
        await fs.setxattr(ROOT_INO, b"user.a", VALUE)
        async with world.filesystem(world.connect("other"), "v") as other:
            assert await other.getxattr(ROOT_INO, b"user.a") == VALUE
            # The same again, for a client that has its session already.
            link.set_rate(FAST)
            with trio.fail_after(DEADLINE):
                while not fs.session.rights(ROOT_INO).writable:
                    await fs.mkdir(ROOT_INO, b"%f" % trio.current_time(), 0o755)
                    await trio.sleep(0.1)
            link.set_rate(CRAWL)
            await fs.setxattr(ROOT_INO, b"user.b", VALUE)
            await write_file(other, ROOT_INO, b"new", b"y")
            assert await other.getxattr(ROOT_INO, b"user.b") == VALUE
        assert fs.session.generation == 1


@pytest.mark.full
@pytest.mark.parametrize("is_evicted", [False, True], ids=["cut", "evicted"])
async def test_reports_do_not_delay_the_end_of_a_holder(is_evicted):
    async def end_holder():
        await trio.sleep(DEADLINE + 5)
        assert fs.session.generation == 1
        limit.deadline = trio.current_time() + SESSION_TIMEOUT + 2
        if is_evicted:
            await fence_host(world.connect("operator"), fs.session.volume, "slow", timeout=DEADLINE)
        else:
            world.network.isolate("client")

    written = 0
    last_commit = pytest.RaisesExc(FsError, match="fenced off")
    with pytest.RaisesGroup(last_commit, flatten_subgroups=True) if is_evicted else nullcontext():
        async with (
            lease_holder(name="mount /mnt on slow (process 1, since noon)") as (world, fs, link),
            trio.open_nursery() as nursery,
        ):
            link.set_rate(CRAWL / 2)
            await fs.setxattr(ROOT_INO, b"user.a", VALUE)
            nursery.start_soon(end_holder)
            with trio.fail_after(3 * DEADLINE) as limit:
                async with world.filesystem(world.connect("other"), "v") as other:
                    written = await write_file(other, ROOT_INO, b"new", b"y")
    assert written


@pytest.mark.full
@pytest.mark.parametrize(("mode", "files"), [("ro", 25), ("rw", 25), ("ro", 60)])
async def test_a_holder_that_lags_behind_the_journal_makes_way_for_a_fast_writer(mode, files):
    async with make_whole_cluster(Random(1)) as world:
        await world.create_volume("v")
        link = world.network.add_link(FAST, ["slow"])
        async with (
            world.filesystem(world.connect("fast"), "v") as fast,
            world.filesystem(world.connect("slow"), "v", mode=mode) as slow,
        ):
            leased = (await fast.mkdir(ROOT_INO, b"leased", 0o755)).ino
            busy = (await fast.mkdir(ROOT_INO, b"busy", 0o755)).ino
            await write_file(fast, leased, b"file", b"x")
            await slow.session.refresh()
            for number in range(60):
                last = await write_file(fast, busy, b"%d" % number, bytes(3000))
                if mode == "rw":
                    await write_file(slow, leased, b"%d" % number, b"x")
                else:
                    await read_file(slow, (await slow.lookup(leased, b"file")).ino)
                await trio.sleep(0.1)
            await trio.sleep(2)
            await read_file(slow, last)  # The changes of its author now arrive in full.
            link.set_rate(2 * MBIT / 20)
            carried = link.down.carried
            for number in range(files):
                await write_file(fast, busy, b"f%d" % number, Random(number).randbytes(SMALL_FILE))
            await fast.sync()
            await trio.sleep(1)
            with trio.fail_after(SESSION_TIMEOUT):
                new = await write_file(fast, leased, b"new", b"y")
            assert await read_file(slow, new) == b"y"
            assert slow.session.generation == 1
            link.set_rate(FAST)
            await trio.sleep(1)
            assert link.down.carried - carried < FOLLOWED_BYTES


@pytest.mark.full
@pytest.mark.parametrize("size", [15_000, 100_000], ids=["inline", "chunk"])
@pytest.mark.parametrize("is_cut", [False, True])
async def test_a_flush_waits_for_as_long_as_the_writes_of_a_mount_move(size, is_cut):
    async def cut():
        await trio.sleep(FLUSH_TIMEOUT + 1)
        world.network.isolate("client")

    async with (
        lease_holder() as (world, fs, link),
        open_registry(world.connect("operator")) as volumes,
        trio.open_nursery() as nursery,
    ):
        link.set_rate(size / 15)
        _, handle = await fs.create(ROOT_INO, b"file", 0o644)
        await fs.write(handle, 0, Random(1).randbytes(size))
        if is_cut:
            nursery.start_soon(cut)
        with trio.fail_after(DEADLINE if is_cut else 3 * DEADLINE):
            assert len(await flush_volume(volumes, "v")) == is_cut


@pytest.mark.full
async def test_a_session_opens_and_reopens_while_a_long_journal_crawls():
    async with lease_holder() as (world, fs, link):
        link.set_rate(FAST)
        await fs.setxattr(ROOT_INO, b"user.a", VALUE)
        await fs.session.commit_pending()
        world.network.add_link(CRAWL, ["late"])
        cluster = world.connect("late")
        opening = open_session(cluster, fs.session.volume)
        async with answered(cluster, "v", fs.session.volume, opening, DEADLINE) as session:
            session.lose("a test has ended it")
            began = trio.current_time()
            await session.refresh()
            assert trio.current_time() > began + DEADLINE
            session.lose("a test has ended it")
            await trio.sleep(1)
            world.network.partition([machine.names() for machine in world.machines])
            with trio.fail_after(DEADLINE + 1), pytest.raises(FsError):
                await session.refresh()


@pytest.mark.full
async def test_a_sync_after_many_small_files_waits_only_for_the_last():
    async with lease_holder() as (_, fs, link):
        link.set_rate(2 * SMALL_FILE)
        for number in range(30):
            await write_file(fs, ROOT_INO, b"f%d" % number, Random(number).randbytes(SMALL_FILE))
        with trio.fail_after(8):
            await fs.session.commit_pending()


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


@pytest.mark.full
@pytest.mark.parametrize("key", [b"plain", b"strict/key"])
async def test_a_large_value_is_replaced_over_a_slow_link_and_fails_without_a_quorum(key):
    old, new = (Random(seed).randbytes(1_000_000) for seed in (1, 2))
    async with make_whole_cluster(Random(1)) as world:
        link = world.network.add_link(FAST, ["client"])
        async with open_store(world.connect("client")) as keys:
            await keys.create_keyspace(b"strict/", "strict")
            await keys.put(key, old)
            link.set_rate(0.4 * MBIT)
            await keys.put(key, new)
            assert (await keys.get(key)).values == (new,)
            for machine in world.machines[1:]:
                for name in machine.names():
                    world.network.isolate(name)
            with trio.fail_after(DEADLINE), pytest.raises(NoQuorum):
                await keys.put(key, b"small")


SEARCHED = {"fixed-timeouts": "N"}
DIRECTED = {
    "lagging-holder": (
        partial(test_a_holder_that_lags_behind_the_journal_makes_way_for_a_fast_writer, "ro", 25),
        "TooSlowError",
    ),
    "fixed-backlog": (test_a_sync_after_many_small_files_waits_only_for_the_last, "TooSlowError"),
    "no-reports": (test_a_fast_client_waits_for_a_holder_whose_link_has_collapsed, "ENODATA"),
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
