"""The sums of directories and the quotas that clients enforce with them, on simulated clusters.

The *sums* of a directory are the (bytes, files, directories) below it. The metadata nodes compute
them, and a client adds its own growth since it read them. After changes by another client, it
relies on them for `usage_estimate.USE_FOR` (15 s), so tests sleep for 16 s to make it see those.

`cluster.limit(client, path, size, files)` creates a directory, sets its quota and returns its inode
number. `cluster.listed()` has the (path, byte limit) of each quota, with the path None for a
deleted directory. `statfs` returns (total, free, used, inodes, free inodes).
"""

import contextlib
import errno
import logging
from collections import Counter
from itertools import product
from random import Random
from unittest.mock import create_autospec

import pytest
import trio

from dfs.auth.grants import Grants
from dfs.base.ids import ROOT_INO
from dfs.cli.files.fast_du import fast_usages
from dfs.client import paths
from dfs.client.fsck import fsck
from dfs.client.lifetime import open_filesystem
from dfs.client.posix.attributes import get_inode
from dfs.client.registry import open_registry
from dfs.client.rollback import roll_back
from dfs.client.session.session import open_session
from dfs.client.snapshots import clone_volume, create_snapshot
from dfs.client.transfer.job import SyncJob, SyncObserver, SyncOptions
from dfs.client.transfer.remote import VolumeTree
from dfs.client.transfer.sync import TreeSync
from dfs.client.volumes.directory_sums import SumsReader
from dfs.client.volumes.quota_settings import locate_quotas, prune_quotas, read_quotas, set_quota
from dfs.errors import DfsError, Forbidden, FsError, InvalidArgument, StoreFailed, UnknownMethod
from dfs.metadata.gc.cycle import GcCycle
from dfs.metadata.gc.refcounts import RefCounts
from dfs.metadata.sums import service
from dfs.metadata.sums.stores import SumsInMemory
from dfs.s3.store.bucket import Bucket
from dfs.testing.geo.site_cluster import make_sites
from dfs.testing.simulator.network import SimEndpoint
from dfs.wire.geo_report import MIRROR, SITE
from tests.sim import linked_sites
from tests.sim.quota_cluster import fails, quota_cluster
from tests.sim.volume_setup import make_volume
from tests.support.plugins.tiers import tiered
from tests.unit.s3.store.support import put, upload


@pytest.fixture
def sent(monkeypatch):
    """The number of requests by method."""
    counts, send = Counter(), SimEndpoint._send

    def counting(self, to, method, *args, **options):
        counts[method] += 1
        return send(self, to, method, *args, **options)

    monkeypatch.setattr(SimEndpoint, "_send", counting)
    return counts


async def walked(client, *, holes=True):
    """Directory -> [bytes, files, directories], with each file at its primary name."""
    found = {attr.ino: attr async for _, attr in client.walk("/")}
    sums = {ROOT_INO: [0, 0, 0]} | {ino: [0, 0, 0] for ino, attr in found.items() if attr.is_dir}
    parents = await client.fs.session.read(lambda txn: {n: get_inode(txn, n).parent for n in found})
    for ino, attr in found.items():
        above = ino
        while above != ROOT_INO:
            above = parents[above]
            sums[above][0] += attr.size - (0 if holes else attr.holes) if attr.is_file else 0
            sums[above][2 if attr.is_dir else 1] += 1
    return {ino: tuple(row) for ino, row in sums.items()}


async def change_randomly(client, random, steps):
    def path():
        return "/".join(random.choices("abc", k=random.randint(1, 3)))

    async def unlink_while_open():
        async with client.open(name := path(), "r+b") as file:
            await client.remove(name)
            await file.write(bytes(500))

    async def truncate():
        async with client.open(path(), "r+b") as file:
            await file.truncate(random.randrange(400))

    operations = [
        lambda: client.mkdir(path(), parents=True),
        *[lambda: client.write_bytes(path(), bytes(random.randrange(300)))] * 3,
        *[lambda: client.rename(path(), path())] * 3,
        *[lambda: client.link(path(), path())] * 3,
        lambda: client.symlink(path(), "/nowhere/x"),
        lambda: client.remove(path()),
        unlink_while_open,
        truncate,
    ]
    for _ in range(steps):
        with contextlib.suppress(FsError):  # Many of the random paths do not fit the operation.
            await random.choice(operations)()


@pytest.mark.sweep(tiered(range(2), default=1))
async def test_sums_equal_the_walk_through_changes_a_rollback_and_a_dead_node(seed):
    random = Random(seed)

    async def change_and_compare():
        async with cluster.client() as client:
            await change_randomly(client, random, 80)
            await client.fs.session.commit_pending()
            expected = await walked(client)
            reader = SumsReader(cluster.operator, cluster.volume)
            answer = await reader.read([*expected], max_age=0, wait=10)
            assert (answer.is_current, answer.sums) == (True, expected)
            root = await client.stat("/")
            slow = dict(await paths.directory_usages(client.fs, b"/", root, 2))
            fast = {p: row async for p, row, _ in fast_usages(client.fs, "v", b"/", ROOT_INO, 2)}
            assert fast.keys() == slow.keys()
            assert fast[b"/"] == slow[b"/"]

    async with quota_cluster(seed) as cluster:
        await change_and_compare()
        async with open_registry(cluster.operator) as volumes:
            await create_snapshot(volumes, "v", "early")
            await change_and_compare()
            await roll_back(volumes, "v", "early")
        await change_and_compare()
        cluster.first_replica().crash()
        await change_and_compare()
        await cluster.first_replica().start()
        await change_and_compare()


@pytest.mark.sweep(tiered(range(2), default=1))
async def test_a_client_knows_the_usage_exactly_while_sums_arrive_at_random_times(seed):
    random = Random(seed)

    async def read_sums():
        while True:
            await trio.sleep(random.uniform(0, 0.3))
            await client.fs.quota.estimate.read_sums(random.choice([0, 0.5]))

    async with quota_cluster(seed) as cluster, cluster.client(delegate=seed % 2 == 0) as client:
        limited = {path: await cluster.limit(client, path, 900, 9) for path in ("a", "a/b", "c")}
        async with trio.open_nursery() as nursery:
            await client.fs.statfs(limited["a"])
            nursery.start_soon(read_sums)
            for _ in range(20):
                await change_randomly(client, random, 12)
                await trio.sleep(random.uniform(0, 0.2))
                sums = await walked(client, holes=False)
                for ino in sums.keys() & limited.values():
                    used = client.fs.quota.directories._usage(ino)
                    assert used == (sums[ino][0], sums[ino][1] + sums[ino][2])
                    assert used[0] <= 900
                    assert used[1] <= 9
            nursery.cancel_scope.cancel()


async def test_nested_quotas_refuse_growth_at_the_byte_and_moves_across_their_borders(sent):
    async with quota_cluster() as cluster, cluster.client() as client:
        await client.write_bytes("outside", bytes(5000))
        await client.mkdir("a/free", parents=True)
        await client.rename("outside", "a/free/old")
        assert "sums.get" not in sent
        outer = await cluster.limit(client, "a", 8000)
        inner = await cluster.limit(client, "a/b", 2000, 3)
        async with client.open("a/b/one", "wb") as one, client.open("a/b/two", "wb") as two:
            await one.write(bytes(1500))  # Only its reservation counts so far.
            with fails(errno.EDQUOT):
                await two.write(bytes(501))
            await two.write(bytes(500))
            with fails(errno.EDQUOT):
                await two.write(b"x")
        await client.mkdir("a/b/sub")
        with fails(errno.EDQUOT):
            await client.symlink("a/b/sub/link", "x")
        with fails(errno.EDQUOT):
            await client.write_bytes("a/more", bytes(1001))
        await client.write_bytes("a/more", bytes(1000))
        await client.write_bytes("elsewhere", bytes(9000))
        assert await client.fs.statfs(inner) == (2000, 0, 2000, 3, 0)
        assert (await client.fs.statfs(outer))[:3] == (8000, 0, 8000)

        for old, new in (("a/b/one", "a/x"), ("elsewhere", "a/x"), ("a/b", "b")):
            with fails(errno.EXDEV):
                await client.rename(old, new)
        with fails(errno.EXDEV):
            await client.link("a/x", "a/b/one")
        await client.rename("a/b/one", "a/b/sub/one")
        await client.rename("a/b", "a/free/moved")
        assert await cluster.listed() == [(b"/a", 8000), (b"/a/free/moved", 2000)]
        await trio.sleep(60)
        assert await cluster.health() == {
            "DIRECTORY_FULL": {
                "v:/a": "7.8 KiB of 7.8 KiB",
                "v:/a/free/moved": "2.0 KiB of 2.0 KiB; 3 of 3 files",
            }
        }
        await client.remove("a/free/moved/two")
        await client.write_bytes("a/free/moved/three", bytes(500))
        await cluster.limit(client, "a", 0)
        await client.write_bytes("a/large", bytes(9000))


async def test_clients_see_what_others_have_added_and_freed(sent):
    async with quota_cluster() as cluster, cluster.client() as first:
        await cluster.limit(first, "d", 1000)
        await first.write_bytes("d/first", bytes(400))
        sent.clear()
        for _ in range(3):  # A lone writer needs no new sums.
            await trio.sleep(20)
            await first.write_bytes("d/first", bytes(400))
        assert "sums.get" not in sent
        async with cluster.client("second") as second:
            with fails(errno.EDQUOT):
                await second.write_bytes("d/second", bytes(601))
            await second.write_bytes("d/second", bytes(600))
            await trio.sleep(16)
            with fails(errno.EDQUOT):
                await first.write_bytes("d/third", b"x")
            await second.remove("d/second")
            await trio.sleep(2)
            await first.write_bytes("d/third", bytes(600))


async def test_writers_keep_their_subtree_leases_below_one_quota_and_stop_near_it():
    async def fill(client, directory):
        with fails(errno.EDQUOT):
            for n in range(100):
                await client.write_bytes(f"d/{directory}/{n}", b"")
                local[directory] += client.fs.session.rights(inos[directory]).writable
                await trio.sleep(0.5)

    async with quota_cluster() as cluster, cluster.client() as x, cluster.client("y") as y:
        limited, local, inos = await cluster.limit(x, "d", files=60), Counter(), {}
        for name in "xy":
            await x.mkdir(f"d/{name}")
            inos[name] = (await x.stat(f"d/{name}")).ino
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fill, x, "x")
            nursery.start_soon(fill, y, "y")
        assert 60 <= sum((await walked(x))[limited][1:]) <= 60 + 2 * 11
        assert min(local.values()) > 15


async def test_growth_under_the_oplocks_of_a_shared_directory_is_counted_once():
    async def create(client, prefix):
        for n in range(30):
            await client.write_bytes(f"d/{prefix}{n}", bytes(10))
            shared.add(ino in client.fs.session._lease_table.shared)
            await trio.sleep(0.1)

    async with quota_cluster() as cluster, cluster.client() as x, cluster.client("y") as y:
        ino, shared = await cluster.limit(x, "d", 610), set()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(create, x, "x")
            nursery.start_soon(create, y, "y")
        assert True in shared
        await trio.sleep(16)
        with fails(errno.EDQUOT):
            await x.write_bytes("d/last", bytes(11))
        await x.write_bytes("d/last", bytes(10))


async def test_the_s3_gateway_refuses_small_large_and_joined_objects():
    async with quota_cluster() as cluster, cluster.client(delegate=False) as client:
        await cluster.limit(client, "d", 100_000, 3)
        bucket = Bucket(client.fs)
        await put(bucket, b"d/large", bytes(99_000))
        await put(bucket, b"d/large", bytes(99_900))  # What it replaces does not count.
        for key, size in ((b"d/small", 101), (b"d/new/large", 50_000), (b"d/1/2/3", 0)):
            with pytest.raises(FsError, match="quota of a directory"):
                await put(bucket, key, bytes(size))
        await put(bucket, b"d/small", bytes(100))
        attr, handle = await client.fs.create_unnamed(ROOT_INO, 0o600)
        await client.fs.write(handle, 0, b"x")
        with pytest.raises(FsError, match="quota of a directory"):
            await client.fs.link(attr.ino, (await client.stat("d")).ino, b"joined")
        await client.fs.release(handle)
        assert await client.list("d") == ["large", "small"]


async def test_a_directory_that_s3_created_keeps_its_quota_when_it_becomes_empty():
    async with quota_cluster() as cluster, cluster.client(delegate=False) as client:
        bucket = Bucket(client.fs)
        await put(bucket, b"teams/red/sub/first")
        await cluster.limit(client, "teams/red", 100)
        await bucket.delete(b"teams/red/sub/first")
        with fails(errno.EDQUOT):
            await put(bucket, b"teams/red/second", bytes(101))
        assert await client.list("teams/red") == []


async def test_an_object_can_be_replaced_at_the_limit_of_files():
    async with quota_cluster() as cluster, cluster.client(delegate=False) as client:
        await cluster.limit(client, "d", files=1)
        bucket = Bucket(client.fs)
        for _ in range(2):
            await put(bucket, b"d/only", bytes(50_000))
        await bucket.uploads.complete(*await upload(bucket, b"d/only", b"joined"))
        with fails(errno.EDQUOT):
            await put(bucket, b"d/more", bytes(50_000))
        assert await client.read_bytes("d/only") == b"joined"


async def test_sync_copies_a_file_with_hard_links_once_on_each_side_of_a_border():
    names = ("a/1", "b/1", "a/2", "b/2", "1")
    async with quota_cluster() as cluster, cluster.client() as client:
        for directory in ("from/a", "from/b"):
            await client.mkdir(directory, parents=True)
        await client.write_bytes("from/2", b"data")
        for name in names:
            await client.link(f"from/{name}", "from/2")
        await cluster.limit(client, "to/a", 1000)
        tree = VolumeTree("v", client.fs, client.fs.chunk_store)
        for (files, size), dry_run in product([(6, 8), (0, 0)], [True, False]):
            job = SyncJob(tree, tree, SyncOptions(dry_run=dry_run), create_autospec(SyncObserver))
            await TreeSync(job, cluster.world.clock).run([b"/from"], b"/to")
            assert (job.totals.files, job.totals.bytes, job.totals.errors) == (files, size, 0)
        copies = [await client.stat(f"to/{name}") for name in names]
        assert [(copy.size, copy.nlink) for copy in copies] == [(4, n) for n in (2, 4, 2, 4, 4)]


async def test_a_move_into_itself_is_invalid_and_no_reason_to_copy():
    async with quota_cluster() as cluster, cluster.client() as client:
        await cluster.limit(client, "a/limited", 100)
        with fails(errno.EINVAL):
            await client.rename("a", "a/limited/a")


async def test_a_refusal_does_not_rely_on_sums_that_were_renewed_in_the_background():
    async with quota_cluster() as cluster, cluster.client() as x, cluster.client("y") as y:
        ino = await cluster.limit(x, "d", 1000)
        await x.write_bytes("d/large", bytes(900))
        await y.write_bytes("d/small", b"")
        await trio.sleep(6)
        await SumsReader(cluster.operator, cluster.volume).read([ino], max_age=0, wait=5)
        await y.remove("d/large")
        await trio.sleep(3)
        await x.write_bytes("d/small", b"x")
        await trio.sleep(0.3)
        await x.write_bytes("d/new", bytes(900))


async def test_quotas_belong_to_the_volume_and_not_to_its_snapshots():
    async with quota_cluster() as cluster, open_registry(cluster.operator) as volumes:
        async with cluster.client() as client:
            await cluster.limit(client, "kept", 1)
            await cluster.limit(client, "gone", 7)
            await create_snapshot(volumes, "v", "old")
            await cluster.limit(client, "kept", 100)
            await client.remove("gone")
            await client.mkdir("gone")
        assert await cluster.listed() == [(b"/kept", 100), (None, 7)]
        await roll_back(volumes, "v", "old")
        await clone_volume(volumes, "v", "clone")
        for name in ("v", "clone"):
            assert await cluster.listed(name) == [(b"/gone", 7), (b"/kept", 100)]
            async with cluster.client(volume=name) as client:
                await client.write_bytes("kept/fits", bytes(100))
                with fails(errno.EDQUOT):
                    await client.write_bytes("kept/more", b"x")
                await client.remove("gone")
        async with cluster.session() as session:
            assert await prune_quotas(session) == 1
            with pytest.raises(InvalidArgument, match="dfs volume set"):
                await set_quota(session, ROOT_INO, 1)
        assert await cluster.listed() == [(b"/kept", 100)]
        assert not (await fsck(cluster.operator, "v")).problems


@pytest.mark.full
@pytest.mark.parametrize("role", [MIRROR, SITE])
async def test_a_mirror_follows_the_quotas_and_a_site_has_its_own(role):
    async def limit(site, path, size):
        async with site.mount("ro") as client:
            await set_quota(client.fs.session, (await client.stat(path)).ino, size)

    async def limits(site):
        async with site.mount("ro") as client:
            quotas = (await client.fs.session.read(read_quotas)).values()
            return {path: q.bytes for q, path in await locate_quotas(client.fs.session, quotas)}

    async with make_sites(Random(1), {"a": 1, "b": 1}) as (a, b):
        async with a.mount() as client:
            await client.mkdir("d")
        await limit(a, "d", 50)
        await a.add(b, role)
        await linked_sites.sent(a, role)
        await limit(a, "d", 100)
        if role == SITE:
            assert await limits(b) == {}
            await limit(b, "d", 10)
        async with a.mount() as client:
            await client.write_bytes("d/f", bytes(100))
        await linked_sites.sent(a, role)
        assert await b.files() == await a.files()
        assert await limits(a) == {b"/d": 100}
        assert await limits(b) == {b"/d": 10 if role == SITE else 100}


async def test_users_read_the_sums_of_their_volumes_and_set_no_quota():
    async with quota_cluster() as cluster:
        other, user = await make_volume(cluster.world, "other"), cluster.world.connect("user")
        user.rpc.grants = Grants(b"user", volumes={cluster.volume: ("v", True)}, user="user")
        with pytest.raises(Forbidden):
            await SumsReader(user, other).read([ROOT_INO], max_age=0, wait=5)
        async with open_filesystem(user, cluster.volume, cluster.world.make_chunk_client) as fs:
            ino = (await fs.mkdir(ROOT_INO, b"d", 0o755)).ino
            await fs.session.commit_pending()
            sums, _ = await SumsReader(user, cluster.volume).read_counted([ROOT_INO], wait=5)
            assert sums == {ROOT_INO: (0, 0, 1)}
            async with open_session(user, cluster.volume, mode="ro") as session:
                with pytest.raises(DfsError, match="only operators can set the directory quotas"):
                    await set_quota(session, ino, 1)


async def test_without_sums_a_client_counts_its_own_growth_and_both_sides_warn(monkeypatch, caplog):
    async def broken(*_):
        raise StoreFailed("the disk is broken")

    caplog.set_level(logging.WARNING, logger="dfs")
    monkeypatch.setattr(SumsInMemory, "advance", broken)
    monkeypatch.setattr("dfs.monitor.health.directory_checks.STALE", 10)
    async with quota_cluster() as cluster, cluster.client() as client:
        await cluster.limit(client, "d", 100)
        await client.write_bytes("d/fits", bytes(100))
        with fails(errno.EDQUOT):
            await client.write_bytes("d/more", b"x")
        assert "incomplete usage until their sums are up to date: the disk is" in caplog.text
        await trio.sleep(11)
        assert "the disk is broken" in (await cluster.health())["DIRECTORY_SUMS_STALE"]["v"]


async def test_a_table_is_deleted_when_it_is_unused_or_its_volume_is_gone(monkeypatch):
    removed, remove = [], SumsInMemory.remove

    async def noting(self, volume):
        removed.append(volume)
        await remove(self, volume)

    monkeypatch.setattr(SumsInMemory, "remove", noting)
    monkeypatch.setattr(service, "INTERVAL", 5)
    monkeypatch.setattr(service, "UNUSED", 30)
    async with quota_cluster() as cluster:
        other = await make_volume(cluster.world, "other")
        for volume in (cluster.volume, other):
            await SumsReader(cluster.operator, volume).read_counted([ROOT_INO], wait=5)
        async with open_registry(cluster.operator) as volumes:
            await volumes.delete("other")
        await GcCycle(cluster.operator, RefCounts(":memory:")).run()  # It removes the journal.
        await trio.sleep(15)
        assert removed == [other]
        await trio.sleep(25)
        assert removed == [other, cluster.volume]


async def test_older_nodes_are_named(monkeypatch):
    monkeypatch.setattr(service.SumsService, "handlers", lambda _: {})
    async with quota_cluster() as cluster:
        with pytest.raises(UnknownMethod, match="upgrade the nodes"):
            await SumsReader(cluster.operator, cluster.volume).read([], max_age=0, wait=1)
