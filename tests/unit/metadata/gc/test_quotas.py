"""Users who write past the quota of a volume, with a client that counts nothing or lies.

Clients normally count their own usage, which `read_usage` returns as (bytes, inodes with the root).
A GC cycle (`gc.round`) measures the volume's tree and corrects that count. Its report lists under
`closed` the volumes to which users may add nothing more.
"""

import contextlib
import errno

import pytest
import trio

from dfs.auth.grants import PREFIX, Grants
from dfs.base.ids import CLUSTER_SPACE, ROOT_INO, with_copies
from dfs.client.data.quotas.quota import Quota, read_usage, set_limits
from dfs.client.fsck import fsck
from dfs.client.kv import KV
from dfs.client.lifetime import open_filesystem
from dfs.client.registry import open_registry, open_volume_by_name
from dfs.client.snapshots import clone_volume
from dfs.errors import FsError
from dfs.metadata.gc import quotas
from dfs.metadata.gc.refcounts import RefCounts
from dfs.metadata.gc.sizes import Size, measure
from dfs.volume import items
from dfs.volume.effects import SET
from tests.unit.metadata.gc.gc_cluster import gc_cluster

KIB = 1 << 10
QUOTA = 1000 * KIB


class Careless(Quota):
    """Refuses nothing."""

    __slots__ = ()

    def _admit_quota(self, *_):
        """Admit every write."""


@contextlib.asynccontextmanager
async def mounted(gc, name, *, honest=True):
    """The volume `v`, opened by a user with write access."""
    cluster = gc.world.connect(name)
    volume = (await open_volume_by_name(cluster, "v")).volume_id
    grants = Grants(name.encode(), volumes={volume: ("v", True)}, user=name)
    cluster.rpc.grants = grants
    async with open_filesystem(cluster, volume, gc.world.make_chunk_client, warm=True) as fs:
        keys = KV(gc.cluster, space=CLUSTER_SPACE)
        await keys.put(PREFIX + name.encode(), grants.encode())
        if not honest:
            fs.namespace.charge = lambda *_, **__: None
            fs.quota.__class__ = Careless
        yield fs


@contextlib.asynccontextmanager
async def limited(monkeypatch, **limits):
    """A cluster whose volume has a quota, and whose leader soon notices an excess."""
    monkeypatch.setattr(quotas, "BYTES", 200 * KIB)
    monkeypatch.setattr(quotas, "INODES", 5)
    async with gc_cluster() as gc:
        async with gc.world.filesystem(gc.world.connect("operator"), "v") as fs:
            await set_limits(fs.session, **limits or {"size": QUOTA})
        yield gc


async def add(gc, fs, names, size=100 * KIB):
    for name in names:
        await gc.write(fs, b"%d" % name, size)


@pytest.mark.full
async def test_a_client_that_reports_no_usage_is_detected_and_can_only_delete(monkeypatch):
    async with limited(monkeypatch) as gc, mounted(gc, "eve", honest=False) as eve:
        await add(gc, eve, range(11))
        assert await read_usage(eve.session) == (0, 1)
        await gc.round()
        assert await read_usage(eve.session) == (1100 * KIB, 12)
        await add(gc, eve, range(11, 14))
        report = await gc.round()
        assert "volume v is over its quota" in report.closed[0]
        for _ in range(2):  # the first error ends a session that has the delegation
            with pytest.raises(FsError) as caught:
                await add(gc, eve, (14,))
            await trio.sleep(1)
        assert caught.value.errno == errno.EDQUOT
        await gc.remove(eve, *(b"%d" % n for n in range(8)))
        assert (await gc.round()).closed == []
        await add(gc, eve, (15,))
        await gc.round()
        assert await read_usage(eve.session) == (700 * KIB, 8)
        assert (await fsck(gc.cluster, "v")).ok


@pytest.mark.full
async def test_other_clients_stop_at_the_quota_once_false_usage_is_corrected(monkeypatch):
    async with limited(monkeypatch) as gc:
        async with mounted(gc, "eve", honest=False) as eve:
            await add(gc, eve, range(9))
            await eve.session.transact(
                lambda txn: txn.patch(items.USAGE_KEY, ((1, SET, -(1 << 63)), (2, SET, 1 << 62)))
            )
        await gc.round(2)
        async with mounted(gc, "alice") as alice:
            await add(gc, alice, (9,))
            with pytest.raises(FsError, match="quota is") as caught:
                await add(gc, alice, (10,))
            assert caught.value.errno == errno.EDQUOT


@pytest.mark.full
async def test_an_honest_user_is_never_restricted(monkeypatch):
    async with limited(monkeypatch) as gc, mounted(gc, "alice") as alice:
        for n in range(30):
            await add(gc, alice, (n,))
            if n >= 8:
                await gc.remove(alice, b"%d" % (n - 8))
            if n % 5 == 0:
                assert (await gc.round()).closed == []
        assert alice.session.statistics()["batches"] > 30  # the write lease was not recalled
        async with gc.world.filesystem(gc.world.connect("operator"), "v") as fs:
            await set_limits(fs.session, 100 * KIB)  # less than the current usage
        attr = await alice.lookup(ROOT_INO, b"29")
        for n in range(6):
            fh = await alice.open(attr.ino, writable=True)
            await alice.write(fh, n * KIB, b"other words" * 1000)
            await alice.fsync(fh)
            await alice.release(fh)
            report = await gc.round()
            assert (report.closed, report.held_up) == ([], [])


@pytest.mark.full
async def test_the_inode_quota_is_enforced_too(monkeypatch):
    async with limited(monkeypatch, inodes=10) as gc, mounted(gc, "eve", honest=False) as eve:
        await add(gc, eve, range(12), 10)
        await gc.round()
        await add(gc, eve, range(12, 20), 10)
        assert (await gc.round()).closed
        for _ in range(2):
            with pytest.raises(FsError):
                await add(gc, eve, (20,), 0)
            await trio.sleep(1)
        async with gc.world.filesystem(gc.world.connect("operator"), "v") as fs:
            await set_limits(fs.session, 0, 0)
        assert not (await gc.round()).closed
        await add(gc, eve, (20,), 0)


@pytest.mark.full
@pytest.mark.parametrize(
    ("length", "size", "copies"), [(500, 500, 0), (1 / KIB, 500, 0), (60, 60, 15)]
)
async def test_data_beyond_the_file_sizes_is_counted(monkeypatch, length, size, copies):
    """The data lies beyond the end of a file, in barely used chunks, or in extra copies."""
    length, size = round(length * KIB), size * KIB
    async with limited(monkeypatch) as gc, mounted(gc, "eve") as eve:
        await add(gc, eve, (0,), 10_000)
        ino = (await eve.lookup(ROOT_INO, b"0")).ino
        for n in range(24):
            chunk = with_copies(gc.world.random.randbytes(32), copies)
            key = items.extent_key(ino, 10_000 + n * size)
            value = items.encode_chunk(length, chunk, 0, size)
            await eve.session.transact(lambda txn, key=key, value=value: txn.put(key, value))
            if n % 3 == 2 and (await gc.round()).closed:
                break
        assert 3 < n < 23
        assert await read_usage(eve.session) == (10_000, 2)


@pytest.mark.full
async def test_tree_usage_is_computed_from_new_nodes_only():
    async with gc_cluster() as gc, gc.world.filesystem(gc.world.connect("c"), "v") as fs:
        await add(gc, fs, range(300), 10)
        await add(gc, fs, range(300, 310))
        await gc.round()
        first = gc.counts.heads()[fs.session.volume][0]
        read = []

        async def fetch(names):
            read.extend(names)
            return await gc.cluster.blobs.get_many(names, timeout=9)

        size = await measure(gc.counts, fetch, first, 3)
        # The fields are the file sizes, the inodes, and the stored bytes with three copies.
        assert size[:3] == (3000 + 1000 * KIB, 311, 9000 + 3000 * KIB)
        everything = len(read)
        assert await measure(gc.counts, fetch, first, 3) == size
        assert len(read) == everything > 5
        await gc.remove(fs, b"7")
        await gc.round()
        second = gc.counts.heads()[fs.session.volume][0]
        read.clear()
        assert (await measure(gc.counts, fetch, second, 3))[:2] == (2990 + 1000 * KIB, 310)
        assert len(read) < everything
        await gc.round(3)
        assert gc.counts.sizes_of([first]) == {}
        assert [*gc.counts.sizes_of([second])] == [second]


async def test_an_empty_tree_holds_nothing():
    assert await measure(RefCounts(":memory:"), None, b"", 3) == Size()


@pytest.mark.full
async def test_a_volume_that_is_closed_for_its_chunks_reopens_once_it_has_a_clone(monkeypatch):
    monkeypatch.setattr(quotas, "CHUNKS", 0.01)
    async with limited(monkeypatch) as gc, mounted(gc, "alice") as alice:
        for n in range(2):
            await add(gc, alice, (n,), 400 * KIB)
            report = await gc.round()
        assert report.closed
        async with open_registry(gc.world.connect("cloner")) as volumes:
            await clone_volume(volumes, "v", "clone")
        assert (await gc.round()).closed == []
        await add(gc, alice, (2,))
