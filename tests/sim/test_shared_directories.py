"""The round trips, commits and conflicts of programs that share directories."""

import pytest
import trio

from dfs.testing.simulator.seeded import run_seeded
from tests.sim.lease_stories import lease, mkdir, require_consistent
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
