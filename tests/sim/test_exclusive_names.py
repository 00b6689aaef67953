"""An exclusive creation has one winner, even if one of the mounts is cut off at any moment."""

import contextlib
import errno
import os
import stat
from random import Random
from types import SimpleNamespace
from unittest import mock

import pytest
import trio

from dfs.client.posix.namespace import RENAME_NOREPLACE
from dfs.client.session.commit.exclusive_names import ExclusiveNames
from dfs.client.session.session import open_session
from dfs.client.volume import Volume
from dfs.errors import FsError
from dfs.fuse.binding import FUSEError
from dfs.volume.records.session_kinds import WorkerName
from tests.conftest import run_seeded
from tests.sim.lease_stories import (
    lease,
    lease_volume,
    lingering,
    mkdir,
    sync_through_witnesses,
    two_directories,
)
from tests.sim.oplock_stories import share
from tests.sim.shared_mounts import ROUND_TRIP, mounts, round_trips
from tests.support.plugins.pinned import expect_violation
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator, handlers

CALLER = SimpleNamespace(uid=0, gid=0, pid=0, umask=0)
CALLS = ("mkdir", "symlink", "mknod", "link", "O_EXCL", "RENAME_NOREPLACE", "python")
LEASES = ("volume", "subtree", "shared")
TWO_WINNERS = "both mounts have created the name"


class Contender:
    """A mount that creates names in /a, where it has a file of its own."""

    def __init__(self, fs, directory, own_name):
        self.fs = fs
        self.kernel = RecordingInvalidator()
        self._handlers = handlers(fs, self.kernel)
        self.directory = directory
        self._own_name = own_name

    async def _create(self, call, name):
        on, parent = self._handlers, self.directory
        match call:
            case "mkdir":
                await on.mkdir(parent, name, 0o755, CALLER)
            case "symlink":
                await on.symlink(parent, name, b"target", CALLER)
            case "mknod":
                await on.mknod(parent, name, stat.S_IFIFO | 0o644, 0, CALLER)
            case "link":
                own = await on.lookup(parent, self._own_name, CALLER)
                await on.link(own.st_ino, parent, name, CALLER)
            case "O_EXCL" | "O_CREAT":
                flags = os.O_WRONLY | os.O_CREAT | getattr(os, call)
                await on.create(parent, name, 0o644, flags, CALLER)
            case "RENAME_NOREPLACE":
                await on.rename(parent, self._own_name, parent, name, RENAME_NOREPLACE, CALLER)
            case "python":
                await Volume(self.fs, None).open_file(b"/a/" + name, "xb")

    async def create(self, call, name=b"lock"):
        """Return the errno of the call, or 0."""
        try:
            await self._create(call, name)
        except (FUSEError, FsError) as e:
            return e.errno
        return 0


@contextlib.asynccontextmanager
async def contenders(kind, other_mode="rw"):
    """Two mounts, of which the first can create /a/lock without a request."""
    async with two_directories(other_mode) as (world, a, _b, first, second):
        for name in (b"first", b"second"):
            await first.mknod(a, name, 0o644)
        await trio.sleep(1.5)
        if kind == "volume":
            await lease_volume(first)
        elif kind == "subtree":
            await lease(first, a)
        else:
            await share(first, a)
            await share(second, a)
            await first.mknod(a, b"recent", 0o644)
            await first.find(a, b"first")
            await first.find(a, b"lock")  # This gets the oplock.
        yield world, Contender(first, a, b"first"), Contender(second, a, b"second")


async def race_through_a_partition(seed):
    random = Random(seed)
    call, kind = CALLS[seed % len(CALLS)], LEASES[seed % len(LEASES)]
    results = []

    async def contend(contender, delay):
        await trio.sleep(delay)
        results.append(await contender.create(call))

    async with contenders(kind) as (world, first, second), trio.open_nursery() as nursery:
        # The link breaks before the call, during its request, or after its reply.
        nursery.start_soon(contend, first, random.choice((ROUND_TRIP, ROUND_TRIP, 1, 5)))
        await trio.sleep(random.uniform(0, 2.5 * ROUND_TRIP))
        world.network.isolate("client0")
        await contend(second, random.uniform(0, 2))
        await trio.sleep(random.choice((0, 40)))
        world.network.heal()
    assert results.count(0) < 2, f"{TWO_WINNERS}: {call} under a {kind} lease"
    assert set(results) <= {0, errno.EEXIST, errno.EIO}
    assert 0 in results or errno.EEXIST in results


@pytest.mark.sweep(range(len(CALLS) * len(LEASES)))
def test_a_name_has_one_winner_across_a_partition(seed):
    run_seeded(race_through_a_partition, seed, seed=seed)


async def writer_connects_to_a_lone_holder(seed):
    random = Random(seed)
    call, kind = CALLS[seed % len(CALLS)], LEASES[seed % 2]
    async with contenders(kind, "ro") as (world, first, _reader):
        await trio.sleep(random.uniform(0, 1))
        await first.fs.session.reach_leader()
        world.network.isolate("client0")
        async with world.filesystem(world.connect("newcomer"), "v") as fs:
            second = Contender(fs, first.directory, b"second")
            results = [await first.create(call), await second.create(call)]
    assert results != [0, 0], f"{TWO_WINNERS}: {call} under a {kind} lease"
    assert results == [errno.EIO, 0]


@pytest.mark.sweep(range(4))
def test_a_holder_that_was_alone_does_not_overlook_a_new_writer(seed):
    run_seeded(writer_connects_to_a_lone_holder, seed, seed=seed)


MUTANTS = {
    "no wait for durability": (
        race_through_a_partition,
        lambda: mock.patch.object(ExclusiveNames, "confirm", mock.AsyncMock()),
    ),
    "a holder stays alone": (
        writer_connects_to_a_lone_holder,
        lambda: mock.patch.object(ExclusiveNames, "_knows_writers", return_value=True),
    ),
    "a new writer does not wait": (
        writer_connects_to_a_lone_holder,
        lambda: mock.patch("dfs.client.session.watcher.outlast_lone_holder", mock.AsyncMock()),
    ),
}


@pytest.mark.mutant
@pytest.mark.full
@pytest.mark.parametrize("mutant", MUTANTS)
def test_the_mutant_is_found(mutant):
    story, broken = MUTANTS[mutant]
    with broken():
        expect_violation(
            lambda seed: run_seeded(story, seed, seed=seed), 1, TWO_WINNERS, seeds=range(40)
        )


async def test_a_mount_that_was_cut_off_before_its_call_gets_eexist_and_keeps_working():
    async with contenders("subtree") as (world, first, second), trio.open_nursery() as nursery:

        async def win_and_heal():
            assert await second.create("mkdir") == 0
            world.network.heal()

        world.network.isolate("client0")
        await trio.sleep(2)
        nursery.start_soon(win_and_heal)
        assert await first.create("mkdir") == errno.EEXIST
        assert await first.create("mkdir", b"other") == 0


async def test_a_failed_wait_closes_the_file_and_expires_the_absent_name():
    async with contenders("subtree") as (world, first, _second):
        world.network.isolate("client0")
        assert await first.create("O_EXCL") == errno.EIO
        assert len(first.fs.handles) == 0
        assert (first.directory, b"lock") in first.kernel.entries


@pytest.mark.parametrize("kind", ["volume", "subtree"])
async def test_a_creation_beside_another_writer_takes_one_intent(kind):
    async with contenders(kind) as (_, first, _second):
        await sync_through_witnesses(first.fs, first.directory)
        for call in CALLS:
            intents = first.fs.session.statistics()["intents"]
            assert await round_trips(first.create(call, call.encode())) < 1.5, call
            assert first.fs.session.statistics()["intents"] == intents + 1, call
        assert await round_trips(first.create("O_CREAT")) == 0


@pytest.mark.parametrize("kind", ["volume", "subtree"])
async def test_the_only_writer_beside_a_reader_and_a_worker_does_not_wait(kind):
    with lingering():
        async with (
            contenders(kind, "ro") as (world, first, _reader),
            open_session(world.connect("worker"), first.fs.session.volume, name=WorkerName.GEO),
        ):
            await trio.sleep(3)
            if kind == "volume":
                await lease_volume(first.fs)
            for call in CALLS:
                await trio.sleep(0.3)
                assert await round_trips(first.create(call, call.encode())) == 0, call


@pytest.mark.parametrize("mode", ["rw", "rwx"])
async def test_a_lone_or_exclusive_mount_does_not_wait_even_after_a_rest(mode):
    async with mounts(mode) as (_, fs):
        contender = Contender(fs, await mkdir(fs, b"a"), b"")
        await lease_volume(fs)
        for pause in (0, 6.7, 7.9, 11.3):
            await trio.sleep(pause)
            assert await round_trips(contender.create("mkdir", b"%f" % pause)) == 0
