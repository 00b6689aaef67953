"""Users store unreferenced chunks on nearly full disks that they share with other users.

A chunkserver charges each new chunk to its user's account, until the collector finds a reference.
"""

import contextlib
from random import Random

import pytest
import trio

from dfs.auth.grants import PREFIX, Grants
from dfs.base.ids import CLUSTER_SPACE, ROOT_INO
from dfs.chunkserver import accounts
from dfs.client.kv import KV
from dfs.client.lifetime import open_filesystem
from dfs.client.registry import open_volume_by_name
from dfs.cluster.map import CHUNK
from dfs.errors import DiskFull, UnknownMethod, Unreachable
from dfs.metadata.gc.accounts import settle
from dfs.metadata.gc.refcounts import AT_REPLICAS, NODE, Garbage, RefCounts, Reference
from dfs.metadata.gc.refcounts import CHUNK as CHUNK_TABLE
from dfs.testing.clusters.chunk_cluster import inline
from tests.unit.metadata.gc.gc_cluster import gc_cluster

MIB = 1 << 20
DISK = 24 * MIB
CHUNK_SIZE = MIB // 4


@contextlib.asynccontextmanager
async def small_disks(monkeypatch):
    """A cluster with disks of 24 MiB, of which a user may always use 1 MiB."""
    monkeypatch.setattr(accounts, "MIN_LIMIT", MIB)
    async with gc_cluster() as gc:
        for machine in gc.world.machines:
            machine.disks[CHUNK].capacity = DISK
        grants = Grants(b"somebody", volumes={b"v" * 16: ("v", True)})
        await KV(gc.cluster, space=CLUSTER_SPACE).put(PREFIX + b"somebody", grants.encode())
        await gc.round()
        yield gc


def chunks_of(gc, name):
    """A custom client of a user who may write to some volume."""
    cluster = gc.world.connect(name)
    cluster.rpc.grants = Grants(name.encode(), volumes={b"v" * 16: ("v", True)}, user=name)
    return gc.world.chunk_client(
        *(cluster.rpc, gc.world.get_map, gc.world.clock),
        salt=name.encode().ljust(16),
        random=Random(name),
        offload=inline,
    )


async def fill(gc, chunks, most=1000):
    """Put unreferenced chunks until a put is refused, and return the chunks."""
    put = []
    with contextlib.suppress(DiskFull):
        while len(put) < most:
            put.append(await chunks.put(gc.world.random.randbytes(CHUNK_SIZE), durable=True))
    return put


def room(gc):
    return min(node.store.disk_watch.room() for node in gc.world.nodes("chunk"))


@pytest.mark.full
async def test_unreferenced_chunks_leave_space_for_other_users(monkeypatch):
    async with small_disks(monkeypatch) as gc:
        before = room(gc)
        eve, mallory = chunks_of(gc, "eve"), chunks_of(gc, "mallory")
        assert len(await fill(gc, eve)) * CHUNK_SIZE < before * 0.6
        await fill(gc, mallory)
        assert room(gc) > before / 5
        async with gc.world.filesystem(gc.world.connect("c"), "v") as fs:
            await gc.write(fs, b"name", 2 * MIB)
            assert await gc.read(fs, b"name") == gc.data[b"name"]
        await gc.round(4)  # The chunks are marked as urgent, so they get no grace period.
        assert max(gc.chunks()) <= 2
        assert await fill(gc, eve, most=5)


@pytest.mark.full
async def test_a_user_who_keeps_renewing_garbage_is_charged_for_it(monkeypatch):
    async with small_disks(monkeypatch) as gc:
        eve = chunks_of(gc, "eve")
        mine = await fill(gc, eve, most=12)
        for node in gc.world.nodes("chunk"):  # as if files had referenced them for a while
            node.accounts.release(mine)
        for _ in range(6):
            await eve.touch(mine)
            await gc.round(1, urgent=True)
        assert max(gc.chunks()) == 12
        assert len(await fill(gc, eve)) * CHUNK_SIZE < DISK * 0.5 - 12 * CHUNK_SIZE


@pytest.mark.full
async def test_a_user_who_references_all_chunks_never_reaches_the_limit(monkeypatch):
    async with small_disks(monkeypatch) as gc:
        alice = gc.world.connect("alice")
        volume = (await open_volume_by_name(alice, "v")).volume_id
        alice.rpc.grants = Grants(b"alice", volumes={volume: ("v", True)}, user="alice")
        opened = open_filesystem(alice, volume, gc.world.make_chunk_client, warm=True)
        async with opened as fs, trio.open_nursery() as nursery:

            async def collect():
                while True:
                    await gc.round()

            nursery.start_soon(collect)
            for n in range(40):  # several times the disk
                await gc.write(fs, b"%d" % n, 2 * MIB)
                if n >= 3:
                    await fs.unlink(ROOT_INO, b"%d" % (n - 3))
                await trio.sleep(1)
            for n in range(37, 40):
                assert await gc.read(fs, b"%d" % n) == gc.data[b"%d" % n]
            nursery.cancel_scope.cancel()


async def test_charged_chunks_are_listed_and_referenced_ones_are_reported():
    """Pages are requested until one is empty; the last request reports the last references."""
    charged = [b"%d" % n * 32 for n in range(3)]
    referenced, urgent, ordinary = charged
    working_server, old_server, dead_server = servers = (1, 2, 3)
    found_at = 7  # when the grace period began; 0 means that there is none
    reported = []
    counts = RefCounts(":memory:")
    counts.ref_chunks([Reference(referenced, size=1, ino=1)], b"family")
    counts.add_garbage(
        Garbage(kind, chunk, AT_REPLICAS, family=b"", since=found_at, size=1)
        for kind in (CHUNK_TABLE, NODE)
        for chunk in charged
    )

    async def ask(server, args):
        """Answer `chunk.accounts` with pages of two chunks."""
        await trio.lowlevel.checkpoint()
        if server == old_server:
            raise UnknownMethod
        if server == dead_server:
            raise Unreachable("it is down")
        start, _, references = args
        reported.extend(references)
        page = charged[start : start + 2]
        return start + len(page), tuple((chunk, chunk == urgent) for chunk in page)

    def garbage(kind):
        return counts.garbage(kind, (b"", AT_REPLICAS), 9)

    errors = await settle(counts, servers, ask, believe=False)
    assert [*errors] == [dead_server]
    assert reported == [referenced]
    since = {row.id: row.since for row in garbage(CHUNK_TABLE)}
    assert since == {referenced: found_at, urgent: 0, ordinary: found_at}
    assert all(row.since for row in garbage(NODE))

    reported.clear()
    await settle(counts, (working_server,), ask, believe=True)  # Every chunk counts as referenced.
    assert reported == charged
