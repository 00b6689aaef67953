"""A writer keeps the write lease beside idle sessions, and these still see what they must."""

import contextlib
import logging
import math
from collections import Counter
from random import Random
from unittest.mock import Mock

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data.quotas.quota import set_limits
from dfs.client.session.view.freshness import FRESH_SECONDS, Freshness
from dfs.client.session.watcher import Watcher
from dfs.fuse.cache.validity import CacheValidity
from dfs.fuse.callers import Requester
from dfs.fuse.handlers.privileges import PrivilegeDropper
from dfs.metadata.leader.leases.write_lease import SESSION_TIMEOUT
from dfs.metadata.leader.routing import VolumeDispatcher
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.testing.simulator.seeded import run_seeded
from tests.support.plugins.pinned import expect_violation
from tests.unit.client.support import read_file, write_file

THINK = 0.02  # seconds between two files of a writer


@contextlib.asynccontextmanager
async def two_clients(mode="ro", writer_mode="rw"):
    """A cluster with a round trip of 20 ms, a writer, and another client of this mode."""
    async with make_whole_cluster(Random(1), delay=(0.01, 0.01)) as world:
        await world.create_volume("v")
        async with (
            world.filesystem(world.connect("other"), "v", mode=mode) as other,
            world.filesystem(world.connect("writer"), "v", mode=writer_mode) as writer,
        ):
            yield world, writer, other


async def write_for(fs, seconds, prefix=b"f", think=THINK):
    """Write small files as `tar` does; count those that took no time ("local") and the others."""
    counts, end = Counter(), trio.current_time() + seconds
    while (began := trio.current_time()) < end:
        name = b"%s%d" % (prefix, counts.total())
        assert await fs.find(ROOT_INO, name) is None
        await write_file(fs, ROOT_INO, name, name)
        counts["local" if trio.current_time() == began else "remote"] += 1
        await trio.sleep(think)
    return counts


async def lease_of(fs):
    """Write until the session has the write lease, and return its epoch."""
    for attempt in range(5):
        await write_for(fs, 1, b"lease%f-%d-" % (trio.current_time(), attempt))
        if fs.session.rights().writable:
            return fs.session.statistics()["delegation"]
    raise AssertionError("the writer did not get the lease")


@pytest.mark.full
@pytest.mark.parametrize("mode", ["ro", "rw"])
async def test_an_idle_session_costs_the_writer_no_round_trip(mode):
    async with two_clients(mode) as (_, writer, other):
        epoch = await lease_of(writer)
        assert (await write_for(writer, 1)).keys() == {"local"}
        for second in range(0, 100, 5):  # longer than every periodic task of a client
            before = await other.statfs()
            assert (await write_for(writer, 0.1, b"%d-" % second)).keys() == {"local"}
            await trio.sleep(5)
            assert (await other.statfs()).inodes > before.inodes
            assert other.session.in_touch
        assert writer.session.statistics()["delegation"] == epoch


@pytest.mark.full
async def test_a_reader_sees_every_file_that_the_holder_has_closed():
    async with two_clients() as (_, writer, other):
        for n in range(3):
            await lease_of(writer)
            await write_file(writer, ROOT_INO, b"closed%d" % n, b"content")
            attr = await other.lookup(ROOT_INO, b"closed%d" % n)
            assert await read_file(other, attr.ino) == b"content"


async def stalled_holder():
    """The holder's commits do not arrive; the reader must not go on showing the old state."""
    async with two_clients() as (world, writer, other):
        ino = await write_file(writer, ROOT_INO, b"file", b"")
        await lease_of(writer)
        world.network.isolate("writer")
        await writer.setattr(ino, mode=0o600)
        await trio.sleep(FRESH_SECONDS + 0.1)
        with trio.move_on_after(1) as waited:
            await other.getattr(ino)
        world.network.heal()
        assert waited.cancelled_caught, "a stale view has answered"
        assert (await other.getattr(ino)).mode & 0o777 == 0o600


@pytest.mark.full
def test_a_following_view_is_not_fresh():
    run_seeded(stalled_holder, seed=1)


@pytest.mark.mutant
@pytest.mark.full
def test_the_mutant_whose_following_view_is_fresh_is_found(monkeypatch):
    monkeypatch.setattr(Freshness, "follow", Freshness.confirm)
    violation = "a stale view has answered"
    expect_violation(lambda s: run_seeded(stalled_holder, seed=s), 1, violation, seeds=range(20))


@pytest.mark.full
@pytest.mark.parametrize("delay", [0, 0.137, 0.274])  # The rhythm decides which leases come first.
async def test_writers_that_take_turns_do_not_pass_the_lease_back_and_forth(delay, caplog):
    caplog.set_level(logging.INFO, "dfs.client.session.leases")
    async with two_clients("rw") as (_, writer, other):
        await trio.sleep(delay)
        for turn in range(40):
            await write_for((writer, other)[turn % 2], 2, b"%d-" % turn, think=0.3)
    # The leader's epoch would also count the leases on files and subtrees.
    grants = caplog.text.count(f"{writer.session.volume.hex()}: acquired the write lease")
    assert 1 <= grants <= 10


@pytest.mark.full
async def test_an_open_orphan_of_an_idle_session_outlives_the_holders_purge():
    async with two_clients() as (_, writer, other):
        ino = await write_file(writer, ROOT_INO, b"file", b"content")
        handle = await other.open(ino)
        epoch = await lease_of(writer)
        used = (await writer.statfs()).inodes
        await writer.unlink(ROOT_INO, b"file")
        await trio.sleep(45)
        assert writer.session.statistics()["delegation"] == epoch
        assert bytes(await other.read(handle, 0, 100)) == b"content"
        await other.release(handle)
        await trio.sleep(50)
        assert (await writer.statfs()).inodes == used - 1


@pytest.mark.full
async def test_an_exclusive_session_gets_no_lease_that_a_reader_could_revoke():
    async with two_clients(writer_mode="rwx") as (_, writer, _other):
        assert (await write_for(writer, 5, think=0.3)).keys() == {"remote"}


@pytest.mark.full
async def test_a_write_on_an_idle_mount_clears_set_id_bits_that_the_holder_has_set():
    async with two_clients("rw") as (_, writer, other):
        ino = await write_file(writer, ROOT_INO, b"file", b"")
        await lease_of(writer)
        await writer.setattr(ino, mode=0o6777)
        await trio.sleep(2 * FRESH_SECONDS)
        dropper = PrivilegeDropper(other, Mock(), lambda *_: False, lambda _: (), xattrs=False)
        await dropper.before_write(ino, Requester(1000, 1000, 0, 0), forced=False)
        assert (await other.getattr(ino)).mode & 0o7777 == 0o777


@pytest.mark.full
async def test_the_kernel_caches_no_reply_once_another_session_has_the_lease():
    async with two_clients() as (_, writer, other):
        validity = CacheValidity(other.session, lambda _names: None)
        assert validity.for_open_file(ROOT_INO) == 1
        while not other.session.rights().leased_elsewhere:
            await write_for(writer, 0.01, b"%f-" % trio.current_time())
        assert other.session.rights().fresh
        assert validity.for_open_file(ROOT_INO) == 0


@pytest.mark.full
async def test_a_write_on_an_idle_mount_gets_the_quota_that_the_holder_has_just_freed():
    async with two_clients("rw") as (_, writer, other):
        large = await write_file(writer, ROOT_INO, b"large", bytes(40_000))
        await set_limits(writer.session, 50_000, 0)
        _, handle = await other.create(ROOT_INO, b"file", 0o644)
        await lease_of(writer)
        await trio.sleep(2 * FRESH_SECONDS)
        await writer.setattr(large, size=0)
        assert await other.write(handle, 0, bytes(30_000)) == 30_000


@pytest.mark.full
@pytest.mark.parametrize("older", ["leader", "client"])
async def test_beside_an_older_program_the_writer_commits_without_the_lease(older, monkeypatch):
    if older == "leader":
        handlers = VolumeDispatcher.handlers
        monkeypatch.setattr(
            VolumeDispatcher,
            "handlers",
            lambda self: {k: v for k, v in handlers(self).items() if k != "vol.tail"},
        )
    else:
        watch = Watcher._send_watch

        async def send(self, *args, **options):
            if self._mode == "ro":
                self._unknown_until["vol.tail"] = math.inf
            return await watch(self, *args, **options)

        monkeypatch.setattr(Watcher, "_send_watch", send)
    async with two_clients() as (_, writer, other):
        assert (await write_for(writer, SESSION_TIMEOUT + 5, think=0.5)).keys() == {"remote"}
        assert other.session.rights().fresh
