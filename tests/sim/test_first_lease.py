"""The round trips of a new mount until it has its first lease."""

import pytest
import trio

from dfs.base.ids import ROOT_INO
from tests.sim.shared_mounts import mounts, round_trips

pytestmark = pytest.mark.full


async def look_up(fs, count=50):
    for _ in range(count):
        assert await fs.find(ROOT_INO, b"absent") is None


async def test_old_commits_in_the_journal_do_not_delay_the_lease_of_a_new_mount():
    async with mounts("rw", "ro") as (world, writer, _idle):
        await writer.mknod(ROOT_INO, b"file", 0o644)
        await trio.sleep(2)
        async with world.filesystem(world.connect("new"), "v", mode="ro") as new:
            assert await round_trips(look_up(new)) < 20


@pytest.mark.parametrize("reader_is_busy", [False, True])
async def test_the_only_writer_reads_under_a_write_lease_unless_a_reader_is_busy(reader_is_busy):
    async with mounts("rw", "ro") as (_, writer, reader):
        await writer.mknod(ROOT_INO, b"file", 0o644)
        await trio.sleep(15)  # The change no longer counts towards a lease.
        if reader_is_busy:
            await look_up(reader)
        assert await round_trips(look_up(writer)) < 20
        assert writer.session.rights().writable != reader_is_busy
        await look_up(reader, 200)
        await look_up(writer, 200)
        assert await round_trips(look_up(reader)) == await round_trips(look_up(writer)) == 0


async def test_a_writer_beside_a_new_reader_reads_under_a_read_lease_until_it_writes():
    """The leader counts a session that has just opened as busy, and refuses the write lease."""
    async with mounts("rw", "ro") as (_, writer, _reader):
        await look_up(writer)
        await trio.sleep(3)
        assert await round_trips(look_up(writer)) == 0
        assert not writer.session.rights().writable
        for n in range(8):
            await writer.mknod(ROOT_INO, b"%d" % n, 0o644)
        assert writer.session.rights().writable


async def test_a_reader_that_was_alone_does_not_delay_the_lease_of_a_new_writer():
    async with mounts("ro") as (world, _idle):
        await trio.sleep(3)
        async with world.filesystem(world.connect("new"), "v") as new:
            for n in range(8):
                await new.mknod(ROOT_INO, b"%d" % n, 0o644)
            assert new.session.rights().writable
