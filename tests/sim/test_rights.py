"""What `Session.rights` and the released predicates report under each kind of lease."""

from dataclasses import asdict
from math import inf

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.posix.attributes import get_attr
from dfs.client.session.commit.write_lease import LEASE_SECONDS
from dfs.client.session.leases.lease_planner import SharedWish
from tests.sim.lease_stories import lease, mkdir, subtrees, two_directories
from tests.sim.oplock_stories import sharing
from tests.sim.shared_mounts import mounts
from tests.unit.client.session.lease_holders import delegating, holder
from tests.unit.client.support import VOLUME, filesystem, new_leader

READABLE = {"fresh", "current", "keeps_place"}
PROTECTED = {"protected_until", "place_until"}
FOREIGN = {"pending_elsewhere", "leased_elsewhere"}


def granted(fs, *inos):
    """The names of the fields that are set, after comparing them with the released predicates."""
    session = fs.session
    rights = session.rights(*inos)
    remaining = max(0, rights.protected_until - session.cluster.clock.monotonic())
    assert session.is_current(*inos) == rights.current
    assert session.lease_remaining_for(*inos) == remaining <= LEASE_SECONDS + 1e-6
    if not inos:
        assert session.fresh == rights.fresh
        assert session.view_is_current == rights.current
        assert session.commits_locally == rights.writable
        assert session.lease_remaining == remaining
        assert session.others_write_behind == rights.pending_elsewhere
        assert session.leased_elsewhere == rights.leased_elsewhere
    elif len(inos) == 1:
        assert session.is_fresh(*inos) == rights.fresh
        assert session.has_write_lease(*inos) == rights.writable
        assert session.keeps_place(*inos) == rights.keeps_place
        assert session.is_leased_elsewhere(*inos) == rights.pending_elsewhere
        assert session.is_leased_elsewhere(*inos, claims=False) == rights.leased_elsewhere
    return {name for name, value in asdict(rights).items() if value not in (False, -inf)}


@pytest.mark.parametrize(("mode", "expected"), [("rw", {"fresh"}), ("rwx", READABLE | PROTECTED)])
async def test_without_a_lease_only_an_exclusive_session_is_current(mode, expected):
    async with filesystem(new_leader(), mode=mode) as fs:
        assert granted(fs) == granted(fs, ROOT_INO) == expected


async def test_a_recalled_lease_on_the_volume_serves_but_promises_no_time():
    leader = delegating()
    async with holder(leader) as fs:
        assert granted(fs) == granted(fs, ROOT_INO) == {"writable", *READABLE, *PROTECTED}
        recalls = []
        fs.session.on_lease_recall(recalls.append)
        leader.recall(VOLUME)
        await trio.sleep(1)
        assert granted(fs) == {"writable", *READABLE}
        recalls[0]()
        assert granted(fs) == READABLE
        await trio.sleep(1)
        assert granted(fs) == {"fresh"}


async def test_an_expired_lease_on_the_volume_allows_nothing():
    async with holder(delegating(), flush=False) as fs:
        fs.rpc.down = {1, 2, 3}
        await trio.sleep(LEASE_SECONDS - 2)
        assert granted(fs) == {"writable", *READABLE, *PROTECTED}
        await trio.sleep(3)
        assert granted(fs) == set()


async def test_a_subtree_lease_covers_its_inodes_and_the_place_of_its_ancestors():
    async with two_directories() as (_, a, b, fs, other):
        below = await mkdir(fs, b"below", a)
        await lease(fs, a)
        await lease(fs, b, write=False)
        await other.session.refresh(ROOT_INO)
        assert granted(fs, a) == granted(fs, below) == {"writable", *READABLE, *PROTECTED}
        assert granted(fs, b) == granted(fs, a, b) == READABLE | PROTECTED
        assert granted(fs, ROOT_INO) == {"fresh", "keeps_place", "place_until"}
        assert fs.session.place_remaining(ROOT_INO) > 0
        assert granted(fs) == granted(fs, a, ROOT_INO) - {"keeps_place", "place_until"} == {"fresh"}
        assert granted(other) == {"fresh", "pending_elsewhere"}
        assert granted(other, b) == {"fresh"}
        assert granted(other, below) == FOREIGN
        await other.session.refresh(below)
        assert granted(other, below) == {"fresh", *FOREIGN}


async def test_an_oplock_makes_a_file_of_a_shared_directory_writable():
    async with mounts("rw", "rw", "ro") as (_, fs, sharer, outsider):
        directory = await mkdir(fs, b"shared")
        await trio.sleep(2)
        for each in (fs, sharer):
            subtrees(each).wish_for(SharedWish(directory))
            await trio.sleep(0.3)
        attr, handle = await fs.create(directory, b"file", 0o644)
        assert granted(fs, attr.ino) == {"fresh", "writable"}
        await fs.release(handle)
        await fs.session.commit_pending()
        await trio.sleep(0.5)
        assert granted(sharer, attr.ino) == {"pending_elsewhere"}
        assert granted(outsider, attr.ino) == FOREIGN


async def test_the_released_names_of_oplocks_still_work():
    async with sharing() as (_, directory, _, writer, reader):
        _, handle = await writer.create(directory, b"file", 0o644)
        await writer.release(handle)
        counts = writer.session.statistics()
        assert counts["claims"] == counts["oplocks"] > 0
        session = reader.session
        assert session.claims is session.oplocks  # COMPAT(0.4)
        state = session._state
        assert state.lease is state.pending  # COMPAT(0.5)
        assert state.leases is state.lease_table
        assert state.lease.partial
        confirmed = set()
        await session.confirm([directory], confirmed, oplocks=False)
        assert not await session.confirm([directory], confirmed, claims=False)  # COMPAT(0.4)
        assert await session.confirm([directory], confirmed, claims=True)  # COMPAT(0.4)


async def test_a_read_without_a_wait_never_misses_the_changes_of_a_lease_holder():
    async with two_directories() as (_, a, _, fs, other):
        below = await mkdir(fs, b"below", a)
        await lease(fs, a)
        await other.session.refresh(ROOT_INO)
        await fs.setattr(below, mode=0o700)
        assert fs.session.read_nowait(get_attr, below).mode == 0o700
        assert other.session.read_nowait(get_attr, below) is None
        assert (await other.getattr(below)).mode == 0o700
        assert other.session.read_nowait(get_attr, below).mode == 0o700
