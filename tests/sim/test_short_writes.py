"""The short path of a write accepts exactly what the general path accepts, and keeps each quota."""

import contextlib
import errno
import os
from random import Random
from unittest import mock

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data.quotas.credit import QuotaCredits
from dfs.client.data.quotas.quota import Quota, set_limits
from dfs.client.data.writing.write_rights import LEASE_COST
from dfs.client.data.writing.writeback import MAX_SHORT_WRITE, WriteBack
from dfs.errors import FsError
from dfs.fuse.handlers.contents import ContentHandlers
from dfs.testing.simulator.seeded import run_seeded
from tests.sim.quota_cluster import fails, quota_cluster
from tests.support.costs.model_kernel import model_mount
from tests.support.plugins.pinned import expect_violation
from tests.unit.client.support import filesystem, new_leader, write_file

LINE = b"x" * 100
LIMIT = 300 * len(LINE)


async def start_log(fs, name=b"log", parent=ROOT_INO):
    """Return the handle of a new file with three buffered lines, which give it a credit."""
    _, handle = await fs.create(parent, name, 0o644)
    for _ in range(3):
        await fs.append(handle, LINE)
    return handle


async def lines_that_fit(fs, *handles):
    lines = 0
    with fails(errno.EDQUOT):
        while lines < 1000:
            await fs.append(handles[lines % len(handles)], LINE)
            lines += 1
    return lines


@contextlib.asynccontextmanager
async def limited(delegates=True):
    leader = new_leader(quota_bytes=LIMIT)
    leader.delegates = delegates
    async with filesystem(leader, delegate=delegates) as fs:
        for number in range(20):  # These earn the lease.
            await write_file(fs, ROOT_INO, b"empty%d" % number, b"")
        yield fs


async def test_a_log_needs_no_further_check_and_reserves_only_its_bytes():
    async with limited() as fs:
        handle = await start_log(fs)
        before = fs.files.statistics()["short_writes"]
        with mock.patch.object(Quota, "growth", side_effect=AssertionError):
            for _ in range(100):
                await fs.append(handle, LINE)
        assert fs.files.statistics()["short_writes"] == before + 100
        assert (await fs.statfs()).free == LIMIT - 103 * len(LINE)


@pytest.mark.parametrize("files", [1, 40])
async def test_open_files_together_fill_the_quota_to_the_byte(files):
    async with limited() as fs:
        handles = [await start_log(fs, b"%d" % number) for number in range(files)]
        assert await lines_that_fit(fs, *handles) == 300 - 3 * files
        with fails(errno.EDQUOT):
            await fs.append(handles[0], b"x")


@pytest.mark.parametrize("delegates", [False, True])
async def test_a_lowered_quota_applies_to_the_next_write(delegates):
    async with limited(delegates) as fs:
        handle = await start_log(fs)
        await set_limits(fs.session, 10 * len(LINE))
        assert await lines_that_fit(fs, handle) == 7


async def test_a_full_cluster_refuses_the_next_write():
    async with limited() as fs:
        handle = await start_log(fs)
        fs.refuse("the disks are full", "")
        with fails(errno.ENOSPC):
            await fs.append(handle, LINE)
        fs.refuse("", "")
        assert await lines_that_fit(fs, handle) == 297


async def test_a_credit_does_not_count_overwritten_bytes_as_growth():
    async with limited() as fs:
        ino = await write_file(fs, ROOT_INO, b"sparse", LINE, at=3 * len(LINE))
        handle = await fs.open(ino, writable=True)
        for line in (0, 1, 2, 3, 4, 5, 5):
            await fs.write(handle, line * len(LINE), LINE)
        assert (await fs.statfs()).free == LIMIT - 6 * len(LINE)


async def test_a_declined_write_has_no_effect():
    async with filesystem(new_leader()) as fs:
        attr, handle = await fs.create(ROOT_INO, b"file", 0o644)
        assert not fs.write_nowait(handle, -1, LINE)
        assert not fs.write_nowait(handle, 1 << 63, LINE)
        assert not fs.write_nowait(handle, 0, bytes(MAX_SHORT_WRITE + 1))
        assert not fs.write_nowait(handle, 1, LINE, appends=True)
        assert not fs.write_nowait(await fs.open(attr.ino), 0, LINE)
        assert not fs.files.is_dirty(attr.ino)


async def test_nested_directory_quotas_are_filled_to_the_byte():
    async with quota_cluster() as cluster, cluster.client() as client:
        fs = client.fs
        outer = await cluster.limit(client, "/outer", LIMIT)
        inner = await cluster.limit(client, "/outer/inner", 100 * len(LINE))
        in_outer = await start_log(fs, parent=outer)
        in_inner = await start_log(fs, parent=inner)
        assert await lines_that_fit(fs, in_inner) == 97
        assert await lines_that_fit(fs, in_outer) == 197


async def test_the_commit_of_another_mount_ends_a_credit():
    leader = new_leader(quota_bytes=LIMIT)
    async with filesystem(leader) as fs, filesystem(leader, seed=1) as other:
        handle = await start_log(fs)
        await write_file(other, ROOT_INO, b"other", 200 * LINE)
        await fs.session.refresh()
        assert await lines_that_fit(fs, handle) == 97


@pytest.mark.parametrize("access", [os.O_WRONLY, os.O_RDWR])
@pytest.mark.parametrize("mode", ["rw", "rwx"])
async def test_a_mount_answers_small_writes_without_their_handler(mode, access):
    async with (
        quota_cluster() as cluster,
        model_mount(cluster.world, "mount", "v", mode=mode) as kernel,
    ):
        file = await kernel.create("log", access | os.O_APPEND)
        for number in range(LEASE_COST):  # These earn the right to buffer.
            await file.write(number * len(LINE), LINE)
        with mock.patch.object(ContentHandlers, "write", side_effect=AssertionError):
            for number in range(LEASE_COST, 20):
                await file.write(number * len(LINE), LINE)
        await file.sync()
        assert await (await kernel.open("log")).read(0, 20 * len(LINE)) == 20 * LINE


async def change_at_random(fs, ino, handle, random):
    size = (await fs.getattr(ino)).size
    data = bytes(random.randrange(1, 900))
    kinds = ["extend", "append", "anywhere", "cut", "reserve", "sync", "pause"]
    match random.choices(kinds, [20, 4, 4, 1, 1, 1, 0.3])[0]:
        case "extend":
            await fs.write(handle, size, data)
        case "append":
            await fs.append(handle, data)
        case "anywhere":
            await fs.write(handle, random.randrange(size + 2000), data)
        case "cut":
            await fs.setattr(ino, size=random.randrange(size + 2000))
        case "reserve":
            await fs.allocate(handle, size + 2000, keep_size=True)
        case "sync":
            await fs.fsync(handle)
        case "pause":
            await trio.sleep(random.choice([0.1, 6]))


async def outcomes(seed):
    """Return the error, the reservations and the time after each change of two mounts."""
    random = Random(seed)
    found = []
    async with quota_cluster(seed) as cluster, cluster.client("a") as a, cluster.client("b") as b:
        await set_limits(a.fs.session, LIMIT)
        directory = await cluster.limit(a, "/limited", LIMIT // 3)
        files = []
        for number, fs in enumerate([a.fs] * 4 + [b.fs] * (seed % 2 * 2)):
            attr, handle = await fs.create([ROOT_INO, directory][number % 2], b"%d" % number, 0o644)
            files.append((fs, attr.ino, handle))
        for _ in range(160):
            fs, ino, handle = random.choice(files)
            error = 0
            try:
                await change_at_random(fs, ino, handle, random)
            except FsError as e:
                error = e.errno
            found.append((error, fs.quota.reserved, trio.current_time()))
    return found


def differences(seed):
    short = run_seeded(outcomes, seed, seed=seed)
    with mock.patch.object(WriteBack, "write_nowait", return_value=False):
        general = run_seeded(outcomes, seed, seed=seed)
    pairs = zip(short, general, strict=True)
    return [f"the paths differ: {one} and {other}" for one, other in pairs if one != other]


@pytest.mark.sweep(range(2))
def test_both_paths_refuse_the_same_writes_at_the_same_time(seed):
    assert differences(seed) == []


@pytest.mark.mutant
def test_a_credit_that_is_too_large_is_detected(monkeypatch):
    grant = QuotaCredits.grant

    def grant_wrongly(self, file, start, room, until):
        grant(self, file, start, room + LIMIT, until)

    monkeypatch.setattr(QuotaCredits, "grant", grant_wrongly)
    expect_violation(differences, 0, "the paths differ")
