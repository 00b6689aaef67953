"""A session keeps creating files after it has used the inode numbers of its own ID."""

import errno

import pytest
import trio

from dfs.base import ids
from dfs.base.ids import ROOT_INO
from dfs.errors import Busy, FsError
from tests.unit.client.support import VOLUME, filesystem, names, new_leader

RANGE = 7  # inode numbers with one prefix


@pytest.fixture(autouse=True)
def narrow_counter(monkeypatch):
    monkeypatch.setattr(ids, "COUNTER_BITS", RANGE.bit_length())


async def create(fs, name):
    attr, handle = await fs.create(ROOT_INO, name, 0o644)
    await fs.write(handle, 0, name)
    await fs.flush(handle)
    await fs.release(handle)
    return attr.ino


async def refuse(*_):
    raise Busy("too many sessions")


@pytest.mark.parametrize("mode", ["rw", "rwx"])
async def test_closed_files_survive_many_changes_of_the_prefix(mode):
    leader = new_leader()
    leader.delegates = True
    async with filesystem(leader, seed=1, delegate=True, mode=mode) as fs:
        inos = {await create(fs, b"%d" % n) for n in range(50)}
        await fs.session.commit_pending()
        await trio.sleep(5)
        assert fs.session.generation == 1
        assert list(leader.volumes[VOLUME].sessions) == [fs.session.sid]
    async with filesystem(leader, seed=2, mode="ro") as fs:
        assert len(await names(fs, ROOT_INO)) == len(inos) == 50


async def test_concurrent_creations_take_no_numbers_of_the_next_session():
    leader = new_leader()
    async with filesystem(leader, seed=1) as first, filesystem(leader, seed=2) as second:
        await create(second, b"kept")
        async with trio.open_nursery() as nursery:
            for n in range(20):
                nursery.start_soon(create, first, b"file%d" % n)
                nursery.start_soon(first.mkdir, ROOT_INO, b"directory%d" % n, 0o755)
                nursery.start_soon(first.create_unnamed, ROOT_INO, 0o644)
        assert len({attr.ino for _, _, attr in await first.list(ROOT_INO)}) == 41


async def test_a_transaction_that_runs_out_of_numbers_runs_again():
    async with filesystem(new_leader(), seed=1) as fs:
        mint = fs.session.mint_ino
        inos = [mint() for _ in range(RANGE - 1)]
        inos += await fs.session.transact(lambda _: [mint(), mint()])
        assert len(set(inos)) == RANGE + 1


async def test_creation_fails_cleanly_while_the_leader_grants_no_numbers(monkeypatch):
    leader = new_leader()
    async with filesystem(leader, seed=1, mode="rwx") as fs:
        with monkeypatch.context() as patch:
            patch.setattr(leader, "_open", refuse)
            for n in range(RANGE):
                await create(fs, b"%d" % n)
            with pytest.raises(FsError, match=r"inode numbers.*too many sessions") as raised:
                await create(fs, b"refused")
            assert raised.value.errno == errno.EIO
        await create(fs, b"later")
        assert len(await names(fs, ROOT_INO)) == RANGE + 1


async def test_a_lost_session_drops_its_spare_prefix():
    leader = new_leader()
    async with filesystem(leader, seed=1) as fs:
        for n in range(RANGE - 1):
            await create(fs, b"old%d" % n)
        await trio.sleep(1)
        assert leader.calls["vol.open"] == 2
        leader.fence(VOLUME, fs.session.sid)
        await trio.sleep(5)
        for n in range(2 * RANGE):
            assert ids.prefix_of(await create(fs, b"new%d" % n)) >= fs.session.sid


async def test_a_reservation_closes_its_session_after_failed_attempts(monkeypatch):
    leader = new_leader()
    async with filesystem(leader, seed=1) as fs:
        with monkeypatch.context() as patch:
            patch.setattr(leader, "_close", refuse)
            for n in range(RANGE + 1):
                await create(fs, b"%d" % n)
            await trio.sleep(60)
        await trio.sleep(1)
        assert list(leader.volumes[VOLUME].sessions) == [fs.session.sid]
