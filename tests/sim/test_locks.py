"""Clients of whole clusters lock the data that they change, and the locks exclude each other."""

import errno
import functools
from unittest import mock

import pytest
import trio

from dfs.client.data.filelocks import LockSpec
from dfs.errors import FsError
from dfs.testing.client import scenario_locks
from dfs.testing.simulator.seeded import run_seeded
from tests.sim.lease_stories import lease, try_lock, two_directories
from tests.sim.shared_mounts import together
from tests.support.plugins.pinned import expect_case
from tests.support.plugins.tiers import tiered
from tests.unit.client.support import read_file

SEEDS = range(len(scenario_locks.LIVES) + 1)  # each mix of faults, and a seed that loses locks
traced = functools.cache(scenario_locks.trace)


@pytest.mark.parametrize("case", tiered(SEEDS, default=0))
def test_locks_are_mutually_exclusive(case):
    assert traced(case).violations == []
    assert traced(case).counts["exclusive"]


@pytest.mark.full
def test_a_client_without_a_rival_keeps_its_locks_through_changes_of_the_leader():
    def loses_session(number):
        trace = traced(scenario_locks.LONER_SEED + number * scenario_locks.LONER_PERIOD)
        assert trace.violations == []
        return trace.counts["lost"]

    expect_case(loses_session, 0, "a lost session")


@pytest.mark.full
def test_seeds_cover_the_intended_situations():
    def reaches(what, seed):
        assert traced(seed).violations == []
        return traced(seed).counts[what]

    for what in ("exclusive", "shared", "refused", "local", "lost", "interrupted"):
        expect_case(functools.partial(reaches, what), 0, what)


def test_the_writes_of_a_holder_may_be_lost_before_it_learns_of_the_revocation():
    async def story():
        async with two_directories() as (world, a, _b, holder, other):
            await lease(holder, a)
            before = {(holder, holder.session.generation): {b"old"}}
            record = scenario_locks.LockedRecord({b"new"}, before=before)
            world.network.isolate("client0")
            assert record.possible(other, set()) == {b"new"}
            await other.mknod(a, b"waits for the revocation", 0o644)
            assert not holder.session.over
            assert record.possible(other, set()) == {b"old", b"new"}

    run_seeded(story, seed=1)


def test_a_lock_has_its_owner_in_the_next_session_until_the_handle_is_revoked():
    async def story():
        async with two_directories() as (_, a, _b, fs, _other):
            _, handle = await fs.create(a, b"file", 0o644)
            assert await try_lock(fs, handle)
            record = scenario_locks.LockedRecord(owners=[("", fs, fs.handles.file(handle), False)])
            assert record.is_owned(shared=True)
            fs.session.lose("the leader has closed it")
            await fs.session.refresh()
            assert fs.session.rights().fresh
            assert record.is_owned(shared=True)
            fs.crashes.stop_programs()
            assert not record.is_owned(shared=True)

    run_seeded(story, seed=1)


async def write_under_lock(fs, ino, at):
    """Lock one byte through a new handle, and write it. Returns the arguments of `unlock`."""
    handle, spec = await fs.open(ino, writable=True), LockSpec(1 + at, False, at, at)
    await fs.lock(handle, spec)
    await fs.write(handle, at, b"x")
    return handle, spec


async def unlock_fails(fs, locked):
    with pytest.raises(FsError):
        await fs.unlock(*locked)


def next_commit_fails_late(fs):
    async def fail(*_, **__):
        patch.stop()
        await trio.sleep(0.5)
        raise FsError("the outcome is unknown", errno.EIO)

    (patch := mock.patch.object(fs.session, "transact", fail)).start()


def test_an_unlock_reports_the_writes_that_a_concurrent_unlock_has_discarded():
    async def story():
        async with two_directories() as (_, a, _b, fs, _other):
            attr, _ = await fs.create(a, b"file", 0o644)
            owners = [await write_under_lock(fs, attr.ino, at) for at in (0, 1)]
            next_commit_fails_late(fs)
            await together(*(unlock_fails(fs, locked) for locked in owners))

    run_seeded(story, seed=1)


def test_a_late_failure_of_a_lost_session_keeps_the_writes_under_a_new_lock():
    async def story():
        async with two_directories() as (_, a, _b, fs, other):
            attr, handle = await fs.create(a, b"file", 0o644)
            old = await write_under_lock(fs, attr.ino, 0)
            next_commit_fails_late(fs)

            async def next_owner():
                await trio.sleep(0.01)
                fs.session.lose("the leader has closed it")
                with pytest.raises(FsError):
                    await fs.flush(handle)
                await fs.unlock(*await write_under_lock(fs, attr.ino, 1))

            await together(unlock_fails(fs, old), next_owner())
            assert await read_file(other, attr.ino) == b"\0x"

    run_seeded(story, seed=1)
