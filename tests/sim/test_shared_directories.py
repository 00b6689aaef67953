"""The round trips, commits and conflicts of programs that share directories."""

import pytest
import trio

from dfs.client.session.leases.lease_planner import SharedWish
from dfs.fuse.cache.expiry import NameExpiry
from dfs.fuse.cache.validity import CacheValidity
from dfs.fuse.cache.walks import KernelWalks
from dfs.testing.simulator.seeded import run_seeded
from tests.sim.lease_stories import (
    lease,
    lingering,
    mkdir,
    require_consistent,
    subtrees,
    two_directories,
)
from tests.sim.oplock_stories import share, sharing
from tests.sim.shared_mounts import mounts, round_trips, together

MOUNTS, FILES = 3, 20


async def upload(fs, tmp, _new, name, *, sync=False):
    assert await fs.find(tmp, name) is None
    _, handle = await fs.create(tmp, name, 0o644)
    await fs.write(handle, 0, bytes(4096))
    await (fs.fsync if sync else fs.flush)(handle)
    await fs.release(handle)


async def move(fs, *names):
    """The kernel looks up both names before it renames."""
    await fs.lookup(*names[:2])
    await fs.find(*names[2:])
    await fs.rename(*names)


async def deliver(fs, tmp, new, name):
    await upload(fs, tmp, new, name, sync=True)
    await move(fs, tmp, name, new, name)


async def cache(fs, tmp, new, name):
    await upload(fs, tmp, new, b"." + name)
    await move(fs, tmp, b"." + name, tmp, name)
    await fs.unlink(tmp, name)


async def replace(fs, tmp, new, name):
    await upload(fs, tmp, new, name)
    await move(fs, tmp, name, tmp, b"index")


async def costs_of(program, own_leases=False):
    """What one run costs, after the mounts have got their leases by themselves."""
    async with mounts(*["rw"] * MOUNTS) as (_, *systems):
        directories = [await mkdir(systems[0], name) for name in (b"tmp", b"new")]
        homes = [await mkdir(fs, b"%x" % fs.session.sid) for fs in systems if own_leases]
        await trio.sleep(2)
        for fs, home in zip(systems, homes, strict=False):
            await lease(fs, home)

        async def work(fs, numbers):
            for n in numbers:
                await program(fs, *directories, b"%x-%d" % (fs.session.sid, n))

        def count(name):
            return sum(fs.session.statistics()[name] for fs in systems)

        await together(*(work(fs, range(-10, 0)) for fs in systems))
        before = {name: count(name) for name in ("commits", "conflicts")}
        trips = await round_trips(together(*(work(fs, range(FILES)) for fs in systems)))
        costs = {name: (count(name) - n) / (FILES * MOUNTS) for name, n in before.items()}
        await require_consistent(systems[0])
    return costs | {"round trips": trips / FILES}


@pytest.mark.full
@pytest.mark.parametrize(
    ("program", "limits"),
    [
        (upload, {"round trips": 1.5, "commits": 0.3, "conflicts": 0}),
        (deliver, {"round trips": 4, "conflicts": 0}),
        (cache, {"round trips": 4, "conflicts": 0}),
        (replace, {"conflicts": 0.1}),
    ],
)
def test_a_file_in_a_shared_directory_costs_few_requests(program, limits, monkeypatch):
    # A batch collects work for a fixed time, so the commits depend on the network.
    monkeypatch.setattr("tests.sim.shared_mounts.ROUND_TRIP", 0.002)
    costs = run_seeded(costs_of, program, seed=1)
    assert all(costs[name] <= limit for name, limit in limits.items()), costs


@pytest.mark.full
def test_mounts_with_write_leases_elsewhere_still_share_a_directory():
    assert run_seeded(costs_of, upload, True, seed=1)["round trips"] <= 1.5


def let_plan(*systems):
    for fs in systems:
        subtrees(fs)._ask = fs.session._holder._delegate = True


@pytest.mark.parametrize("seed", [1, 2])
def test_a_writer_that_joins_a_busy_one_shares_the_directory_with_its_first_file(seed):
    async def story():
        async with two_directories() as (_, a, b, first, second), trio.open_nursery() as nursery:

            async def keep_writing():
                for n in range(10_000):
                    await upload(first, a, b, b"%d" % n)
                    await trio.sleep(0.05)

            let_plan(first, second)
            nursery.start_soon(keep_writing)
            await trio.sleep(3)
            assert first.session.rights(a).writable
            trips = await round_trips(upload(second, a, b, b"new"))
            assert subtrees(second).shares(a)
            nursery.cancel_scope.cancel()
        return trips

    assert run_seeded(story, seed=seed) < 20


def test_mounts_that_each_set_up_one_directory_and_one_file_share_nothing():
    async def story():
        async with two_directories("rw", "rw", "rw") as (_, a, b, *systems):
            let_plan(*systems)
            await together(*(mkdir(fs, b"d%x" % fs.session.sid, a) for fs in systems))
            for fs in systems:
                await upload(fs, a, b, b"%x" % fs.session.sid)
                assert not fs.session.oplocks.is_shared(a)

    run_seeded(story, seed=1)


def test_a_paused_mount_with_a_waiting_batch_joins_those_that_have_begun_to_share():
    async def story():
        async with sharing() as (_, a, b, first, second):
            later = await mkdir(first, b"later")
            state = subtrees(second)._state
            state.planner.postpone(SharedWish(later), state.clock.monotonic() + 60)
            await share(first, later)
            await upload(second, a, b, b"waits")
            assert state.pending.batches
            let_plan(second)
            assert await round_trips(upload(second, later, b, b"joins")) < 20
            assert subtrees(first).shares(later)
            assert subtrees(second).shares(later)

    run_seeded(story, seed=1)


def test_a_permission_check_with_cached_names_makes_no_holder_commit_other_names(monkeypatch):
    async def send(_expiry, _names):
        await trio.lowlevel.checkpoint()

    async def story():
        async with two_directories() as (_, a, b, reader, writer), trio.open_nursery() as nursery:
            await upload(reader, a, b, b"cached")
            await lease(reader, a)
            validity = CacheValidity(reader.session, None)
            nursery.start_soon(validity.run)
            assert validity.for_entry(a, b"cached", (await reader.lookup(a, b"cached")).ino)
            await upload(writer, a, b, b"ends the lease")
            await together(share(writer, a), share(reader, a))
            await upload(writer, a, b, b"other")
            assert validity.has_unprotected_names(a)
            await KernelWalks(reader.session, validity).before_attributes(a, thread=1)
            assert writer.session.volatile_operations
            nursery.cancel_scope.cancel()

    monkeypatch.setattr(NameExpiry, "_send", send)
    monkeypatch.setattr("dfs.fuse.cache.walks.is_permission_check", lambda _thread: True)
    with lingering():
        run_seeded(story, seed=1)
