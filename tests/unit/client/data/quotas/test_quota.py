"""Quotas refuse writes and creations, but never the commit of accepted data.

`new_leader` is a fake cluster in memory, and inode 1 is the root directory. `delegates` and
`delegate` enable write leases at the leader and at the client. A limit of 0 means no limit.
`quota.reserved` counts the bytes that are accepted but not yet committed.

`fs.refuse(a, b)` reports full disks to the client: `a` is the reason why metadata does not fit, `b`
the reason why chunks do not, and "" means that there is space. With `coming`, the garbage collector
is about to free some.
"""

import contextlib
import errno
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from dfs.client.data.quotas.quota import Quota
from dfs.client.data.writing.writeback import APPENDED
from dfs.client.posix.limits import VolumeLimits
from dfs.errors import FsError
from dfs.volume import items
from tests.support.plugins.pinned import violates
from tests.unit.client.support import VOLUME, filesystem, new_leader, read_file, write_file

KIB = 1 << 10


@contextlib.contextmanager
def over_quota():
    with pytest.raises(FsError) as caught:
        yield
    assert caught.value.errno == errno.EDQUOT
    assert "dfs volume set" in str(caught.value)


async def set_quota(fs, size, inodes):
    await fs.session.transact(
        lambda txn: txn.put(items.QUOTA_KEY, items.encode_quota(size, inodes))
    )


@pytest.mark.parametrize("delegates", [False, True])
async def test_a_write_over_the_quota_is_refused_at_once_and_accepted_data_is_kept(delegates):
    leader = new_leader(quota_bytes=100_000)
    leader.delegates = delegates
    async with filesystem(leader, delegate=delegates) as fs:
        attr, fh = await fs.create(1, b"a", 0o644)
        for at in range(0, 100_000, 10_000):
            await fs.write(fh, at, b"x" * 10_000)
        with over_quota():
            await fs.write(fh, 100_000, b"y")
        await fs.write(fh, 50_000, b"z" * 50_000)  # an overwrite needs no more quota
        await fs.fsync(fh)
        await fs.release(fh)
        assert await read_file(fs, attr.ino) == b"x" * 50_000 + b"z" * 50_000
        assert fs.namespace.quota.reserved == 0
        assert (await fs.statfs()).free == 0


async def test_data_of_other_files_counts_against_the_quota():
    leader = new_leader(quota_bytes=100_000)
    async with filesystem(leader) as fs:
        one, two = [(await fs.create(1, name, 0o644))[1] for name in (b"a", b"b")]
        await fs.write(one, 0, b"x" * 70_000)
        with over_quota():
            await fs.write(two, 0, b"y" * 30_001)
        await fs.write(two, 0, b"y" * 30_000)
        assert (await fs.statfs()).free == 0
        await fs.fsync(two)
        await fs.fsync(one)
        assert (await fs.statfs())[:3] == (100_000, 0, 100_000)
        await fs.release(one)
        await fs.release(two)


async def test_deleting_and_truncating_release_quota():
    leader = new_leader(quota_bytes=100_000)
    async with filesystem(leader) as fs:
        await write_file(fs, 1, b"a", b"x" * 60_000)
        ino = await write_file(fs, 1, b"b", b"x" * 40_000)
        await fs.setattr(ino, size=10_000)
        fh = await fs.open(ino, writable=True)
        await fs.write(fh, 10_000, b"y" * 30_000)
        with over_quota():
            await fs.write(fh, 40_000, b"y")
        await fs.unlink(1, b"a")
        await fs.write(fh, 40_000, b"y" * 60_000)
        await fs.fsync(fh)
        await fs.release(fh)
        assert await read_file(fs, ino) == b"x" * 10_000 + b"y" * 90_000


async def test_discarded_dirty_data_releases_its_quota():
    leader = new_leader(quota_bytes=100_000)
    async with filesystem(leader) as fs:
        _, fh = await fs.create(1, b"a", 0o644)
        await fs.write(fh, 0, b"x" * 90_000)
        await fs.unlink(1, b"a")
        await fs.release(fh)
        assert fs.namespace.quota.reserved == 0
        _, fh = await fs.create(1, b"b", 0o644)
        await fs.write(fh, 0, b"x" * 90_000)
        attr = await fs.lookup(1, b"b")
        await fs.setattr(attr.ino, size=20_000)
        assert fs.namespace.quota.reserved == 0
        await fs.allocate(fh, 100_000)
        with over_quota():
            await fs.allocate(fh, 100_001)
        await fs.release(fh)
        assert await read_file(fs, attr.ino) == b"x" * 20_000 + bytes(80_000)


async def test_a_truncation_of_a_dirty_file_counts_its_bytes_once():
    leader = new_leader(quota_bytes=100_000)
    async with filesystem(leader) as fs:
        attr, fh = await fs.create(1, b"a", 0o644)
        await fs.write(fh, 0, b"x" * 60_000)
        await fs.setattr(attr.ino, size=100_000)
        assert (await fs.statfs()).used == 60_000
        assert fs.namespace.quota.reserved == 0
        await fs.release(fh)
        assert await read_file(fs, attr.ino) == b"x" * 60_000 + bytes(40_000)


async def test_holes_are_free_until_they_are_written():
    async with filesystem(new_leader(quota_bytes=100_000)) as fs:
        attr, fh = await fs.create(1, b"a", 0o644)
        await fs.write(fh, 1 << 30, b"end")
        await fs.setattr(attr.ino, size=1 << 40)
        await fs.write(fh, 5, b"x" * 99_997)
        with over_quota():
            await fs.write(fh, 4, b"xx")
        await fs.write(fh, 5, b"over")
        await fs.release(fh)
        assert (await fs.statfs()).used == 100_000


async def test_sizes_that_a_quota_cannot_count_are_refused(monkeypatch):
    monkeypatch.setattr("dfs.client.posix.limits.MAX_TOTAL_SIZE", 1 << 48)
    async with filesystem(new_leader(quota_bytes=100_000)) as fs:
        attr, fh = await fs.create(1, b"a", 0o644)
        for call in (fs.write(fh, 1 << 49, b"x"), fs.setattr(attr.ino, size=1 << 48)):
            with pytest.raises(FsError, match="256 TiB"):
                await call
        await fs.setattr(attr.ino, size=(1 << 48) - 1)
        other = await write_file(fs, 1, b"b", b"")
        with pytest.raises(FsError, match="with their holes"):
            await fs.setattr(other, size=1 << 40)
        assert (await fs.statfs()).used == 0
        await fs.release(fh)


async def test_compaction_fills_no_holes_under_a_quota():
    async with filesystem(new_leader(quota_bytes=100_000)) as fs:
        _, fh = await fs.create(1, b"a", 0o644)
        for n in range(300):
            await fs.write(fh, n * 4096, b"x" * 64)
            await fs.fsync(fh)
        await trio.sleep(60)
        assert (await fs.statfs()).used == 300 * 64
        await fs.release(fh)


@pytest.mark.parametrize("keep_size", [False, True])
async def test_allocated_space_can_be_written_in_a_full_volume(keep_size):
    async with filesystem(new_leader(quota_bytes=100_000)) as fs:
        attr, fh = await fs.create(1, b"a", 0o644)
        await fs.allocate(fh, 60_000, keep_size=keep_size)
        with over_quota():
            await write_file(fs, 1, b"too large", b"x" * 40_001)
        await write_file(fs, 1, b"rest", b"x" * 40_000)
        await set_quota(fs, 1, 0)
        for at in range(0, 60_000, 20_000):
            await fs.write(fh, at, b"y" * 20_000)
            await fs.fsync(fh)
        with over_quota():
            await fs.write(fh, 60_000, b"y")
        await fs.release(fh)
        assert await fs.listxattr(attr.ino) == []


async def test_attributes_count_unless_they_are_few():
    async with filesystem(new_leader(quota_bytes=1000)) as fs:
        ino = (await fs.mkdir(1, b"d", 0o755)).ino
        # Names and values are free up to 256 bytes per inode. Beyond that, all of them count.
        await fs.setxattr(ino, b"user.a", bytes(250))
        assert (await fs.statfs()).used == 0
        await fs.setxattr(ino, b"user.b", bytes(738))
        with over_quota():
            await fs.setxattr(ino, b"user.c", b"")
        await fs.removexattr(ino, b"user.a")
        assert (await fs.statfs()).used == 744
        await fs.rmdir(1, b"d")
        assert (await fs.statfs()).used == 0


@pytest.mark.parametrize("is_cluster_full", [False, True])
async def test_cached_pages_are_stored_without_room(is_cluster_full):
    async with filesystem(new_leader(quota_bytes=100_000)) as fs:
        attr, fh = await fs.create(1, b"a", 0o644)
        fs.refuse("", "3 disks are full" * is_cluster_full)
        for at in (0, 90_000):
            await fs.write(fh, at, b"x" * 90_000, cached=True)
        with contextlib.nullcontext() if is_cluster_full else over_quota():
            await fs.fsync(fh)
        await fs.fsync(fh)
        await fs.release(fh)
        assert await read_file(fs, attr.ino) == b"x" * 180_000


async def test_the_writes_of_a_killed_mount_process_are_replayed_beyond_the_quota():
    async with filesystem(new_leader(quota_bytes=10)) as fs:
        ino = await write_file(fs, 1, b"a", b"")
        await fs.files.replay_writes(ino, [(0, b"x" * 20), (APPENDED, b"y" * 20)])
        await fs.sync()
        assert await read_file(fs, ino) == b"x" * 20 + b"y" * 20


async def test_inodes_are_counted_too_the_root_among_them():
    leader = new_leader(quota_inodes=3)
    async with filesystem(leader) as fs:
        await fs.mkdir(1, b"a", 0o755)
        await fs.symlink(1, b"b", b"target")
        for make in (fs.create(1, b"c", 0o644), fs.mkdir(1, b"c", 0o755)):
            with over_quota():
                await make
        assert (await fs.statfs()).free_inodes == 0
        await fs.rename(1, b"b", 1, b"c")
        await fs.rmdir(1, b"a")
        await fs.mkdir(1, b"a", 0o755)


async def test_a_new_quota_reaches_every_client_and_overrides_the_first():
    leader = new_leader(quota_bytes=10_000)
    async with filesystem(leader) as fs, filesystem(leader, seed=1) as other:
        await write_file(fs, 1, b"a", b"x" * 10_000)
        await set_quota(other, 20_000, 0)
        await fs.session.refresh()
        ino = await write_file(fs, 1, b"b", b"x" * 10_000)
        await set_quota(other, 5_000, 2)  # less than there is
        await fs.session.refresh()
        with over_quota():
            await fs.mkdir(1, b"c", 0o755)
        fh = await fs.open(ino, writable=True)
        with over_quota():
            await fs.write(fh, 10_000, b"y")
        await fs.write(fh, 0, b"y")
        await fs.release(fh)
        await set_quota(other, 0, 0)
        await fs.session.refresh()
        await write_file(fs, 1, b"c", b"x" * 100_000)
        assert not fs.namespace.quota.limited


async def test_the_quota_is_read_from_a_checkpoint():
    leader = new_leader()
    async with filesystem(leader) as fs:
        await set_quota(fs, 10_000, 0)
        leader.checkpoint(VOLUME)
    async with filesystem(leader, seed=1) as fs:
        _, fh = await fs.create(1, b"a", 0o644)
        with over_quota():
            await fs.write(fh, 0, b"x" * 10_001)
        await fs.release(fh)


async def test_several_clients_exceed_the_quota_only_by_their_buffers_and_lose_nothing():
    leader = new_leader(quota_bytes=100_000)
    async with filesystem(leader) as fs, filesystem(leader, seed=1) as other:
        written = []
        for each, name in ((fs, b"a"), (other, b"b")):
            attr, fh = await each.create(1, name, 0o644)
            await each.write(fh, 0, name * 80_000)
            written.append((each, attr.ino, fh, name))
        for each, _, fh, _ in written:
            await each.fsync(fh)  # both were accepted: neither may fail
        for each, ino, fh, name in written:
            await each.session.refresh()
            with over_quota():
                await each.write(fh, 80_000, b"y")
            await each.release(fh)
            assert await read_file(each, ino) == name * 80_000


async def test_a_volume_without_a_quota_reads_its_limits_once(monkeypatch):
    looks = []
    limits = VolumeLimits.limits
    monkeypatch.setattr(
        VolumeLimits, "limits", lambda self, get: looks.append(1) or limits(self, get)
    )
    async with filesystem(new_leader()) as fs:
        for i in range(5):
            await write_file(fs, 1, b"%d" % i, b"x" * 10 * KIB)
        assert len(looks) == 1


class Forgetful(Quota):
    """A mutant that reserves no quota for accepted data."""

    def take(self, file, size):
        pass


async def test_a_quota_without_reservations_is_detected(monkeypatch):
    monkeypatch.setattr("dfs.client.filesystem.Quota", Forgetful)
    with violates("DID NOT RAISE FsError"):
        await test_data_of_other_files_counts_against_the_quota()


@pytest.mark.parametrize("trims", [True, False], ids=["product", "mutant"])
async def test_bytes_count_once_while_the_view_is_ahead_of_the_committing_task(trims, monkeypatch):
    if not trims:
        monkeypatch.setattr(Quota, "trim_reservations", lambda _self: None)
    refused = []

    def ask_for_the_rest(_keys):
        try:
            fs.namespace.quota.admit(fs.session.view.get, 40 * KIB, 0)
        except FsError:
            refused.append(True)
        else:
            refused.append(False)

    async with filesystem(new_leader(quota_bytes=100 * KIB), delegate=False) as fs:
        _, fh = await fs.create(1, b"a", 0o644)
        await fs.write(fh, 0, b"x" * 60 * KIB)
        fs.session.on_own_commit(ask_for_the_rest)
        await fs.fsync(fh)
        assert refused == [not trims]


async def test_a_full_cluster_refuses_new_writes_and_commits_accepted_ones():
    async with filesystem(new_leader()) as fs:
        attr, fh = await fs.create(1, b"a", 0o644)
        await fs.write(fh, 0, b"x" * 10 * KIB)
        fs.refuse("", "3 disks are full")
        for call in (fs.write(fh, 10 * KIB, b"y"), fs.write(fh, 0, b"y" * 8 * KIB)):
            with pytest.raises(FsError, match="3 disks are full") as caught:
                await call
            assert caught.value.errno == errno.ENOSPC
        await fs.fsync(fh)
        await write_file(fs, 1, b"small", b"needs no chunkserver")
        assert (await fs.statfs()).free == 0
        fs.refuse("metadata is full", "")
        for call in (
            fs.write(fh, 0, b"y"),
            fs.mkdir(1, b"d", 0o755),
            fs.create(1, b"b", 0o644),
            fs.setattr(attr.ino, size=20 * KIB),
        ):
            with pytest.raises(FsError, match="metadata is full") as caught:
                await call
            assert caught.value.errno == errno.ENOSPC
        assert (await fs.statfs()).free_inodes == 0
        await fs.rename(1, b"a", 1, b"b")
        await fs.setattr(attr.ino, size=KIB, mode=0o600)
        assert await read_file(fs, attr.ino) == b"x" * KIB
        await fs.unlink(1, b"small")
        fs.refuse("", "")
        await fs.write(fh, KIB, b"z")
        await fs.release(fh)
        assert await read_file(fs, attr.ino) == b"x" * KIB + b"z"
        assert not fs.namespace.quota.limited


async def test_writes_wait_while_the_collector_frees_space():
    async with filesystem(new_leader()) as fs:
        _, fh = await fs.create(1, b"a", 0o644)
        fs.refuse("", "3 disks are full", coming=True)
        with trio.move_on_after(10) as limit:
            await fs.write(fh, 0, b"x" * 10 * KIB)
        assert limit.cancelled_caught
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fs.write, fh, 0, b"x" * 10 * KIB)
            await trio.sleep(5)
            fs.refuse("", "")
        await fs.fsync(fh)
        fs.refuse("", "3 disks are full", coming=True)
        began = trio.current_time()
        with pytest.raises(FsError, match="3 disks are full"):
            await fs.write(fh, 0, b"y" * 10 * KIB)
        assert 59 < trio.current_time() - began < 62  # not for ever
        await fs.release(fh)


async def test_a_chunk_that_met_a_full_disk_is_sent_again_once_there_is_free_space():
    leader = new_leader()
    looks = []
    async with filesystem(leader) as fs:
        fs.quota.use_cluster_watch(SimpleNamespace(look=lambda: looks.append(1)))
        _, fh = await fs.create(1, b"a", 0o644)
        leader.chunks.full = True
        async with trio.open_nursery() as nursery:
            await fs.write(fh, 0, b"x" * 10 * KIB)
            nursery.start_soon(fs.fsync, fh)
            await trio.sleep(1)
            fs.refuse("", "3 disks are full", coming=True)
            await trio.sleep(5)
            leader.chunks.full = False
            fs.refuse("", "")
        assert looks == [1]
        await fs.release(fh)


async def test_lack_of_space_for_a_chunk_is_reported_although_some_servers_have_space():
    """A server is full, one is down, and the collector says that it makes room."""
    leader = new_leader()
    watch = SimpleNamespace(look=lambda: None)
    async with filesystem(leader, flush=False) as fs:
        fs.quota.use_cluster_watch(watch)
        _, fh = await fs.create(1, b"a", 0o644)
        fs.refuse("", "", coming=True)
        leader.chunks.full = True
        await fs.write(fh, 0, b"x" * 10 * KIB)
        began = trio.current_time()
        with pytest.raises(FsError) as caught:
            await fs.fsync(fh)
        assert caught.value.errno == errno.ENOSPC
        assert trio.current_time() - began < 130


async def test_fsync_returns_enospc_when_the_metadata_replicas_are_full():
    leader = new_leader()
    leader.delegates = True
    async with filesystem(leader, delegate=True, deadline=3.0) as fs:
        for i in range(4):
            ino = await write_file(fs, 1, b"%d" % i, b"x")
        assert fs.session.rights().writable
        fh = await fs.open(ino, writable=True)
        await fs.write(fh, 0, b"y")
        fs.rpc.down = {1, 2, 3}
        for full, code in (("the disks are full", errno.ENOSPC), ("", errno.EIO)):
            fs.refuse(full, "")
            with pytest.raises(FsError) as caught:
                await fs.fsync(fh)
            assert caught.value.errno == code
        fs.rpc.down = set()
        await fs.fsync(fh)
        await fs.release(fh)
        assert await read_file(fs, ino) == b"y"


@pytest.mark.parametrize("fills_hole", [False, True], ids=["makes a hole", "fills a hole"])
async def test_without_sums_a_commit_counts_exactly_while_its_reply_is_on_the_way(fills_hole):
    """The fake cluster has no sums, so only the client knows which of its growth is a hole."""
    admitted = []

    def ask_for_room(_keys):
        for size in 40 * KIB, 40 * KIB + 1:
            with contextlib.suppress(FsError):
                fs.namespace.quota.admit(fs.session.view.get, size, 0)
                admitted.append(size)

    async with filesystem(new_leader(quota_bytes=100 * KIB), delegate=False) as fs:
        attr, fh = await fs.create(1, b"a", 0o644)
        if fills_hole:
            await fs.setattr(attr.ino, size=90 * KIB)
        await fs.write(fh, 30 * KIB, b"x" * 60 * KIB)
        fs.session.on_own_commit(ask_for_room)
        await fs.fsync(fh)
        assert admitted == [40 * KIB]
        assert (await fs.statfs()).free == 40 * KIB
