"""Files that lose their names while other clients have them open."""

import errno

import pytest
import trio

from dfs.client.data import orphans
from dfs.errors import FsError
from tests.unit.client.support import (
    VOLUME,
    filesystem,
    names,
    new_leader,
    read_file,
    write_file,
)

pytestmark = pytest.mark.full

SOON = 3.0  # seconds until an unused orphan is purged


async def inodes(fs):
    await fs.session.refresh()
    return (await fs.statfs()).inodes


async def read(fs, handle):
    return bytes(await fs.read(handle, 0, 100))


@pytest.mark.parametrize("how", ["unlink", "replace"])
@pytest.mark.parametrize("mode", ["rw", "ro"])
async def test_a_file_removed_by_another_client_lives_until_the_last_close(how, mode):
    leader = new_leader()
    async with filesystem(leader) as a, filesystem(leader, seed=1, mode=mode) as b:
        ino = await write_file(a, 1, b"f", b"old")
        one, two = await b.open(ino), await b.open(ino, writable=mode == "rw")
        if how == "unlink":
            await a.unlink(1, b"f")
        else:
            await write_file(a, 1, b"new", b"new")
            await a.rename(1, b"new", 1, b"f")
        left = await inodes(a)
        await trio.sleep(60)
        assert await read(b, one) == b"old"
        assert (await b.getattr(ino)).nlink == 0
        if mode == "rw":
            await b.write(two, 3, b"er")
            await b.fsync(two)
            assert await read(b, one) == b"older"
        await b.release(one)
        await trio.sleep(60)
        assert await read(b, two) == (b"older" if mode == "rw" else b"old")
        await b.release(two)
        await trio.sleep(SOON if mode == "rw" else orphans.INTERVAL + SOON)
        assert await inodes(a) == left - 1


async def test_unused_orphans_are_purged_soon_and_in_batches():
    leader = new_leader()
    async with filesystem(leader) as a, filesystem(leader, seed=1) as b:
        for n in range(300):
            await write_file(a, 1, b"%d" % n, b"x")
        await b.session.refresh()
        for n in range(300):
            await (a, b)[n % 2].unlink(1, b"%d" % n)
        commits = leader.calls["vol.commit"]
        await trio.sleep(SOON)
        assert await inodes(a) == 1
        assert leader.calls["vol.commit"] - commits < 8
        assert leader.calls["vol.held"] < 12


async def test_orphans_beyond_the_remembered_limit_are_found_by_a_scan(monkeypatch):
    monkeypatch.setattr(orphans, "MAX_TRACKED", 30)
    leader = new_leader()
    async with filesystem(leader) as a, filesystem(leader, seed=1) as b:
        handles = []
        for n in range(200):
            await write_file(a, 1, b"%d" % n, b"x")
        for n in range(0, 200, 4):
            handles.append(await b.open((await b.lookup(1, b"%d" % n)).ino))
        for n in range(200):
            await a.unlink(1, b"%d" % n)
        await trio.sleep(60)
        assert await inodes(a) <= 1 + len(handles) + 30
        for handle in handles:
            assert await read(b, handle) == b"x"
            await b.release(handle)
        await trio.sleep(3 * orphans.INTERVAL)
        assert await inodes(a) == 1


async def test_short_sessions_do_not_postpone_the_scan_forever():
    leader = new_leader()
    async with filesystem(leader) as a, filesystem(leader, seed=1, mode="ro") as b:
        handle = await b.open(await write_file(a, 1, b"f", b"x"))
        await a.unlink(1, b"f")
        await trio.sleep(SOON)
        await b.release(handle)  # A read-only client purges nothing, so only a scan finds the file.
        for seed in range(2, 25):
            async with filesystem(leader, seed=seed, mode="ro", flush=False) as command:
                await trio.sleep(orphans.SCAN_DELAY - 2)
                await command.session.close()
        assert await inodes(a) == 1


async def test_a_lone_client_purges_without_extra_requests():
    leader = new_leader()
    async with filesystem(leader) as fs:
        ino = await write_file(fs, 1, b"f", b"x")
        await fs.unlink(1, b"f")
        with pytest.raises(FsError) as caught:
            await fs.getattr(ino)
        assert caught.value.errno == errno.ESTALE
        await trio.sleep(60)
        assert not {"vol.held", "vol.follow"} & leader.calls.keys()


async def test_a_client_that_joins_during_a_removal_can_keep_the_file_open():
    """The removing client prepared the removal while it believed that it was alone."""
    leader = new_leader()
    async with filesystem(leader) as a:
        ino = await write_file(a, 1, b"f", b"x")
        a.rpc.delay = 1.0
        async with trio.open_nursery() as nursery:
            nursery.start_soon(a.unlink, 1, b"f")
            await trio.sleep(0.5)
            async with filesystem(leader, seed=1) as b:
                handle = await b.open(ino)
                await trio.sleep(20)
                assert b"f" not in [name for name, *_ in await b.list(1)]
                assert await read(b, handle) == b"x"
                await b.release(handle)


async def test_a_file_without_a_name_is_not_opened_again():
    leader = new_leader()
    async with filesystem(leader) as a, filesystem(leader, seed=1) as b:
        ino = await write_file(a, 1, b"f", b"x")
        handle = await a.open(ino)
        await a.unlink(1, b"f")
        with pytest.raises(FsError) as caught:
            await b.open(ino)
        assert caught.value.errno == errno.ESTALE
        again = await a.open(ino)  # by /proc/self/fd
        await a.release(handle)
        assert await read(a, again) == b"x"
        await a.release(again)


async def test_a_dead_client_does_not_keep_orphans_for_long():
    leader = new_leader()
    async with filesystem(leader) as a:
        ino = await write_file(a, 1, b"f", b"x")
        async with filesystem(leader, seed=1, flush=False) as b:
            await b.open(ino)
            await write_file(b, 1, b"g", b"x")
            await b.open((await b.lookup(1, b"g")).ino)
            await b.unlink(1, b"g")
            sid = b.session.sid
        await a.unlink(1, b"f")
        await trio.sleep(60)
        assert await inodes(a) == 3
        leader.silent.add(sid)
        await trio.sleep(60)
        assert await inodes(a) == 1


async def test_the_quota_of_removed_files_is_reclaimed_on_demand():
    leader = new_leader(quota_bytes=100_000, quota_inodes=10)
    async with filesystem(leader) as a, filesystem(leader, seed=1):
        for size, created in ((90_000, [b"f"]), (1, [b"%d" % n for n in range(9)])):
            for _ in range(3):
                for name in created:
                    await write_file(a, 1, name, b"x" * size)
                for name in created:
                    await a.unlink(1, name)
        async with filesystem(leader, seed=2) as c:
            ino = await write_file(a, 1, b"held", b"x" * 90_000)
            handle = await c.open(ino)
            await a.unlink(1, b"held")
            began = trio.current_time()
            for _ in range(20):
                _, fh = await a.create(1, b"g", 0o644)
                with pytest.raises(FsError) as caught:
                    await a.write(fh, 0, b"x" * 90_000)
                assert caught.value.errno == errno.EDQUOT
                await a.release(fh)
                await a.unlink(1, b"g")
            assert trio.current_time() - began < 60
            await c.release(handle)


async def test_removal_works_with_replicas_of_an_older_version():
    leader = new_leader()
    leader.older = True
    async with filesystem(leader) as a, filesystem(leader, seed=1) as b:
        ino = await write_file(a, 1, b"f", b"x")
        handle = await b.open(ino)
        await a.unlink(1, b"f")
        await trio.sleep(orphans.UNCONFIRMED_DELAY / 2)
        assert await read(b, handle) == b"x"
        await b.release(handle)
        await write_file(a, 1, b"g", b"x")
        await a.unlink(1, b"g")
        assert await inodes(a) > 1
        await trio.sleep(orphans.UNCONFIRMED_DELAY + 2 * orphans.INTERVAL)
        assert await inodes(a) == 1


async def test_after_a_lost_session_purged_files_are_reported_and_the_others_stay_open():
    leader = new_leader()
    async with filesystem(leader) as a, filesystem(leader, seed=1) as b:
        gone, kept = [await write_file(a, 1, name, b"x") for name in (b"gone", b"kept")]
        handles = [await b.open(gone), await b.open(kept)]
        b.rpc.down = {1, 2, 3}
        leader.fence(VOLUME, b.session.sid)
        await a.unlink(1, b"gone")
        await trio.sleep(10)
        b.rpc.down = set()
        await b.session.refresh()
        await a.unlink(1, b"kept")
        await trio.sleep(60)
        with pytest.raises(FsError) as caught:
            await read(b, handles[0])
        assert caught.value.errno == errno.EIO
        assert await read(b, handles[1]) == b"x"
        for handle in handles:
            await b.release(handle)
        assert not b.files.table.files


async def test_a_new_file_stays_open_if_another_client_removes_it_at_once():
    leader = new_leader()
    async with filesystem(leader) as a, filesystem(leader, seed=1) as b:
        for n in range(20):
            name = b"%d" % n

            async def remove(name=name):
                while True:
                    try:
                        return await b.unlink(1, name)
                    except FsError:
                        await trio.sleep(0.0003)

            async with trio.open_nursery() as nursery:
                nursery.start_soon(remove)
                a.rpc.delay = 0.01
                attr, handle = await a.create(1, name, 0o644)
            await a.write(handle, 0, name)
            await a.fsync(handle)
            await trio.sleep(SOON)
            assert await read(a, handle) == name
            assert (await a.getattr(attr.ino)).nlink == 0
            await a.release(handle)


async def test_a_removed_file_is_readable_by_all_clients_that_have_it_open():
    leader = new_leader()
    async with filesystem(leader) as a, filesystem(leader, seed=1) as b:
        ino = await write_file(a, 1, b"f", b"x" * 10_000)
        one, two = await a.open(ino, writable=True), await b.open(ino)
        await b.unlink(1, b"f")
        await a.write(one, 0, b"y")
        await a.flush(one)
        await trio.sleep(SOON)
        await b.session.refresh()
        assert bytes(await b.read(two, 0, 2)) == b"yx"
        assert (await read_file(b, ino))[:2] == b"yx"
        await a.release(one)
        await trio.sleep(SOON)
        assert bytes(await b.read(two, 0, 2)) == b"yx"
        await b.release(two)
        await trio.sleep(SOON)
        assert await inodes(a) == 1


async def test_an_unnamed_file_is_purged_at_close_unless_it_was_linked():
    leader = new_leader()
    async with filesystem(leader) as a, filesystem(leader, seed=1) as b:
        before = await inodes(b)
        attr, kept = await a.create_unnamed(1, 0o640)
        _, dropped = await a.create_unnamed(1, 0o600)
        assert (attr.nlink, attr.mode) == (0, 0o640)
        assert await names(b, 1) == []
        await a.write(kept, 0, b"content")
        await trio.sleep(60)  # other clients scan for unused orphans
        assert await inodes(b) == before + 2
        await a.release(dropped)
        await trio.sleep(SOON)
        assert await inodes(b) == before + 1
        with pytest.raises(FsError, match="No such file"):  # b may not link it
            await b.link(attr.ino, 1, b"theirs")
        assert (await a.link(attr.ino, 1, b"f")).nlink == 1
        await a.release(kept)
        await trio.sleep(60)
        assert await read_file(b, attr.ino) == b"content"
        assert (await b.lookup(1, b"f")).nlink == 1
        await a.link(attr.ino, 1, b"g")
        await a.unlink(1, b"f")
        assert await names(a, 1) == [b"g"]
        await a.unlink(1, b"g")
        await trio.sleep(SOON)
        assert await inodes(b) == before
