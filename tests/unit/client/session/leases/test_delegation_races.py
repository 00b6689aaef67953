"""Races in a session that holds or held the write lease, against the fake leader."""

import errno

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data.orphans import OrphanPurger
from dfs.client.session.commit.write_lease import LEASE_SECONDS
from dfs.client.session.leases.own_leases import OwnLease
from dfs.errors import FsError, Unreachable
from dfs.testing.client.lease_mutants import broken
from dfs.volume.grants.leases import Lease
from tests.unit.client.support import (
    VOLUME,
    filesystem,
    names,
    new_leader,
    read_file,
    revoke_and_change,
    write_file,
)


async def hold(fs, name=b"warm%d"):
    """Work until the file system has the write lease."""
    with trio.fail_after(30):
        i = 0
        while not fs.session.rights().writable:
            await write_file(fs, ROOT_INO, name % i, b"")
            i += 1
            await trio.sleep(0.1)
    await fs.session.commit_pending()


def delegating():
    leader = new_leader()
    leader.delegates = True
    return leader


def delay(fs, method, seconds):
    """Answers to one method arrive late; returns an event: the first such answer is under way."""
    call, done = fs.rpc.call, trio.Event()

    async def late(to, name, *args, **options):
        try:
            return await call(to, name, *args, **options)
        finally:
            if name == method:
                done.set()
                with trio.CancelScope(shield=True):
                    await trio.sleep(seconds)

    fs.rpc.call = late
    return done


async def test_changes_of_other_clients_are_seen_before_the_lease_return_is_answered():
    leader = delegating()
    async with filesystem(leader, seed=1, delegate=True) as fs:
        await hold(fs)
        returned = delay(fs, "vol.return", 1.0)
        async with filesystem(leader, seed=2) as other:
            await returned.wait()
            await write_file(other, ROOT_INO, b"new", b"content")
            ino = (await other.lookup(ROOT_INO, b"warm0")).ino
            await write_back(other, ino, b"changed")
            assert fs.session.statistics()["delegation"]  # it does not know yet
            assert await read_file(fs, ino) == b"changed"
            await fs.lookup(ROOT_INO, b"new")


async def test_a_late_return_does_not_end_the_next_lease():
    """A client asks for no lease before its return is answered: late copies name an old epoch.

    `dfs.testing.leader.scenario_delegation` relies on it.
    """
    leader = delegating()
    async with filesystem(leader, seed=1, delegate=True) as fs:
        await hold(fs)
        volume, call = leader.volumes[VOLUME], fs.rpc.call
        epoch, asked, late = volume.epoch, [], []

        async def slow(to, method, args=(), *more, **options):
            if method in ("vol.return", "vol.delegate"):
                asked.append(method)
            if method == "vol.return" and len(late) < 10:
                late.append(args)
                raise Unreachable("the request is still on its way")
            return await call(to, method, args, *more, **options)

        fs.rpc.call = slow
        leader.recall(VOLUME)
        await trio.sleep(1)
        await hold(fs, b"again%d")
        assert asked == ["vol.return"] * 11 + ["vol.delegate"]
        assert volume.epoch == epoch + 2
        for args in late:
            await leader.handle("vol.return", args)
        assert (volume.epoch, volume.holder) == (epoch + 2, fs.session.sid)


async def test_a_holder_that_gets_the_recall_after_the_revocation_overwrites_nothing():
    leader = delegating()
    async with filesystem(leader, seed=1, delegate=True, flush=False) as fs:
        await hold(fs)
        attr, handle = await fs.create(ROOT_INO, b"both", 0o644)
        await fs.fsync(handle)
        await fs.session.commit_pending()
        call = fs.rpc.call

        async def stopped(to, method, *args, **options):
            if method != "vol.return":
                return await call(to, method, *args, **options)
            await fs.write(handle, 0, b"not synced")
            fs.rpc.call, fs.rpc.down = call, {1, 2, 3}
            await trio.sleep(LEASE_SECONDS)
            leader.revoke(VOLUME)
            async with filesystem(leader, seed=2) as other:
                await write_back(other, attr.ino, b"the other's")
            fs.rpc.down = set()
            return await leader.handle(method, args[0])  # before any other answer

        fs.rpc.call = stopped
        leader.recall(VOLUME)
        await trio.sleep(LEASE_SECONDS)
        await trio.sleep(5)
        with pytest.raises(FsError) as e:
            await fs.fsync(handle)
        assert e.value.errno == errno.EIO
        await fs.release(handle)
        assert await read_file(fs, attr.ino) == b"the other's"


async def test_a_new_session_invalidates_caches_even_if_its_tree_is_unreadable_at_first():
    leader = delegating()
    async with filesystem(leader, seed=1, delegate=True) as fs:
        await hold(fs)
        changes = []
        fs.session.on_change(changes.append)
        fs.rpc.down = {1, 2, 3}
        leader.revoke(VOLUME)
        async with filesystem(leader, seed=2) as other:
            ino = await write_file(other, ROOT_INO, b"new", b"folded")
            leader.checkpoint(VOLUME)
            await write_back(other, ino, b"in the tail")
        get_many, failed = leader.blobs.get_many, []

        async def failing(*_args, **_options):
            leader.blobs.get_many = get_many
            failed.append(True)
            raise Unreachable("nobody has answered")

        leader.blobs.get_many = failing
        fs.rpc.down = set()
        await trio.sleep(5)
        assert failed
        assert None in changes  # or the kernel keeps its pages of what the checkpoint holds
        assert await read_file(fs, ino) == b"in the tail"


async def write_back(fs, ino, data):
    handle = await fs.open(ino, writable=True)
    await fs.write(handle, 0, data)
    await fs.flush(handle)
    await fs.release(handle)


async def test_a_late_fence_does_not_end_the_next_session():
    leader = delegating()
    async with filesystem(leader, seed=1, delegate=True) as fs:
        await hold(fs)
        answered = delay(fs, "vol.commit", 2.0)
        await fs.mkdir(ROOT_INO, b"late", 0o755)
        volume = leader.volumes[VOLUME]
        volume.epoch += 1  # to the leader, the commit comes after the revocation
        await answered.wait()
        del fs.rpc.call  # Only that answer is late.
        volume.epoch -= 1
        leader.revoke(VOLUME)
        await trio.sleep(1)
        assert not fs.session.over
        generation = fs.session.generation
        await trio.sleep(5)
        assert fs.session.generation == generation == 2


async def test_a_refresh_that_is_fenced_late_does_not_end_the_next_session():
    leader = delegating()
    async with filesystem(leader, seed=1, delegate=True) as fs:
        await hold(fs)
        await trio.sleep(20)
        call, session = fs.rpc.call, fs.session

        async def slow(to, method, args=(), *more, **options):
            if method == "vol.watch" and not args[3]:  # a refresh, which does not wait
                await trio.sleep(1)
            return await call(to, method, args, *more, **options)

        fs.rpc.call = slow
        session._freshness.invalidate()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(session.refresh)
            await trio.sleep(0.1)
            leader.revoke(VOLUME)
            await trio.sleep(0.5)
            assert not session.over
            assert session.generation == 2
        await trio.sleep(5)
        assert session.generation == 2


async def test_every_fsync_of_a_directory_reports_that_names_in_it_were_lost():
    leader = delegating()
    async with filesystem(leader, seed=1, delegate=True, flush=False) as fs:
        await hold(fs)
        attr = await fs.mkdir(ROOT_INO, b"d", 0o755)
        await fs.session.commit_pending()
        ino = await write_file(fs, attr.ino, b"kept", b"old")
        await fs.session.commit_pending()
        revoke_and_change(leader, ino)
        await write_back(fs, ino, b"new")  # acknowledged, closed, and lost
        await fs.link(ino, attr.ino, b"lost")
        await trio.sleep(3)
        assert await names(fs, attr.ino) == [b"kept"]
        for _ in range(3):  # Each of three workers may have renamed a file here.
            handle = await fs.opendir(attr.ino)
            with pytest.raises(FsError) as e:
                await fs.fsyncdir(handle)
            assert e.value.errno == errno.EIO
            await fs.releasedir(handle)
        handle = await fs.open(ino)
        await fs.fsync(handle)
        await fs.release(handle)
        assert await read_file(fs, ino) == b"old"


async def test_lost_changes_are_reported_on_every_affected_handle():
    """Reporting a loss to one program must not let another believe that its data is synced."""
    leader = delegating()
    async with filesystem(leader, seed=1, delegate=True, flush=False) as fs:
        await hold(fs)
        ino = await write_file(fs, ROOT_INO, b"f", b"old")
        await fs.session.commit_pending()
        directories = [await fs.opendir(ROOT_INO) for _ in range(2)]
        files = [await fs.open(ino, writable=True) for _ in range(4)]
        reader = await fs.open(ino)
        revoke_and_change(leader, ino)
        for at, handle in enumerate(files):
            await fs.write(handle, at, b"x")
        await fs.link(ino, ROOT_INO, b"lost")
        await trio.sleep(3)
        steps = [(fs.fsyncdir, handle) for handle in directories]
        steps += zip((fs.fsync, fs.flush, fs.fsync), files, strict=False)
        for sync, handle in steps:
            with pytest.raises(FsError) as e:
                await sync(handle)
            assert e.value.errno == errno.EIO
        with pytest.raises(FsError) as e:
            await fs.write(files[3], 0, b"x")
        assert e.value.errno == errno.EIO
        for handle in (reader, *files):  # They stay revoked.
            with pytest.raises(FsError, match="open it again"):
                await fs.read(handle, 0, 9)
            await fs.release(handle)
        await write_back(fs, ino, b"new")
        assert await read_file(fs, ino) == b"new"


async def test_files_that_an_unresponsive_session_may_have_open_are_not_purged():
    leader = new_leader()
    async with filesystem(leader, seed=1) as fs, filesystem(leader, seed=2) as silent:
        ino = await write_file(silent, ROOT_INO, b"f", b"content")
        handle = await silent.open(ino)
        await silent.unlink(ROOT_INO, b"f")
        await fs.session.refresh()
        orphans = OrphanPurger(fs.session, fs.namespace, fs.files.table)
        leases = fs.session._state.own_leases  # granted, because the other one is silent
        leases.volume = OwnLease(Lease(fs.session.sid, ROOT_INO, True, 1), trio.current_time())
        leases.renew(trio.current_time())
        assert fs.session.rights().current
        assert await orphans.purge() == 0
        leases.volume = None
        assert bytes(await silent.read(handle, 0, 100)) == b"content"
        await silent.release(handle)


@pytest.mark.parametrize("sent", [False, True])
async def test_a_holder_that_fell_behind_keeps_its_changes(sent):
    leader = delegating()
    async with filesystem(leader, seed=1, delegate=True) as fs:
        await hold(fs)
        answered = delay(fs, "vol.commit", 1.0)
        if not sent:
            fs.rpc.lose_request = 1.0
        await write_file(fs, ROOT_INO, b"f", b"x" * 5000)
        if sent:
            await answered.wait()  # in the journal, and its holder does not know
        await write_file(fs, ROOT_INO, b"g", b"y" * 5000)
        await fs.unlink(ROOT_INO, b"f")
        leader.checkpoint(VOLUME)
        leader.checkpoint(VOLUME)  # the entries before are gone for the holder
        fs.rpc.lose_request = 0.0
        await trio.sleep(3)
        assert fs.session.generation == 1
        await fs.session.commit_pending()
        assert not fs.session.statistics()["pending"]
        await write_file(fs, ROOT_INO, b"h", b"")
        want = sorted({*await names(fs, ROOT_INO)})
        assert {b"g", b"h"} < set(want)
        assert b"f" not in want
        async with filesystem(leader, seed=2, mode="ro") as other:
            assert await names(other, ROOT_INO) == want
            attr = await other.lookup(ROOT_INO, b"g")
            assert await read_file(other, attr.ino) == b"y" * 5000


async def served(leader):
    """Seconds that a holder serves after the last request that was answered, with slow answers."""
    async with filesystem(leader, seed=1, delegate=True, flush=False) as fs:
        await hold(fs)
        call, cut, asked = fs.rpc.call, False, []

        async def slow(*args, **options):
            at = trio.current_time()
            if not cut:
                result = await call(*args, **options)
                await trio.sleep(1)
            if cut:
                raise Unreachable("the holder is cut off")
            asked.append(at)
            return result

        fs.rpc.call = slow
        await trio.sleep(10)
        cut = True
        for _ in range(1200):
            if not fs.session.rights().writable:
                break
            await trio.sleep(0.05)
        return trio.current_time() - asked[-1]


async def test_a_lease_starts_when_its_request_is_sent():
    assert LEASE_SECONDS - 0.1 < await served(delegating()) < LEASE_SECONDS + 0.1


@pytest.mark.parametrize("mutant", ["old_lease", "past_lease"])
async def test_a_lease_that_is_too_long_is_found(mutant):
    with broken(mutant):
        assert await served(delegating()) > LEASE_SECONDS + 0.5
