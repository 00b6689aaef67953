"""The bounds on a chunkserver's memory, descriptors and messages, with tiny limits.

`FIRST` is the file of segment 1. `cluster.call(server, method, ...)` sends a request: `chunk.put`
takes (ID, durable, stamp), and `chunk.get` with (ID, 0, -1) reads a whole chunk. A server whose
process has exited is no longer in `cluster.nodes`.
"""

import os
import tracemalloc
from collections import Counter
from dataclasses import replace
from itertools import count, islice
from random import Random
from unittest.mock import Mock

import pytest
import trio

from dfs.base.hashing import partition_of
from dfs.base.ids import Scheme, fragment_id, redundancy_of, with_copies, with_scheme
from dfs.chunks import format as chunks
from dfs.chunks import fragments
from dfs.chunkserver.replication import handover, peers, repair, stripe_catchup
from dfs.chunkserver.store import open_segments, recovery, sorted_rows
from dfs.chunkserver.store.index import SUMMARY, ChunkEntry, ChunkIndex, expand_summary
from dfs.chunkserver.store.segments import SegmentStore
from dfs.cluster.chunk_replicas import replicas_of
from dfs.disk.real import RealDisk
from dfs.errors import (
    Busy,
    DfsError,
    DiskFull,
    NotFound,
    RemoteProtocolError,
    StoreFailed,
    UnknownMethod,
)
from dfs.testing.chunks.stripe_cluster import stripe_cluster
from dfs.testing.clusters.chunk_cluster import SALT
from tests.bench.chunk_index import fill
from tests.unit.chunkserver.store_kit import FIRST, SMALL, Kit, environment

SCHEME = Scheme(2, 1)


@pytest.fixture(autouse=True)
def two_open_segments(monkeypatch):
    monkeypatch.setattr(open_segments, "MAX_OPEN", 2)


async def many_segments(disk=None, seed=1):
    """A store with eight segments of one chunk each, and the IDs of these chunks."""
    kit = Kit(environment(disk, seed), replace(SMALL, records=1))
    await kit.open()
    return kit, [await kit.put(10_000) for _ in range(8)]


def test_the_index_equals_a_dict_while_its_blocks_split_and_merge(monkeypatch):
    monkeypatch.setattr(sorted_rows, "BLOCK_ROWS", 4)
    rng, index, model = Random(1), ChunkIndex(), {}
    ids = [bytes(2) + rng.randbytes(30) for _ in range(60)]
    ids += [fragment_id(with_scheme(i, SCHEME, 1), n) for i in ids[:20] for n in range(3)]
    ids += [bytes(2) + with_copies(i, 2)[2:] for i in ids[:20]]
    for share in (0.9, 0.1, 0.6, 0.0):
        for step, chunk_id in enumerate(rng.sample(ids * 3, 3 * len(ids))):
            old = model.pop(chunk_id, None)
            assert index.get(chunk_id) == old
            if rng.random() < share:
                model[chunk_id] = ChunkEntry(step, 2**32 - 1, step, 4, 2**64 - 1, 6)
                assert index.put(chunk_id, model[chunk_id]) == old
            else:
                assert index.pop(chunk_id) == old
        for after in (b"", b"\0", *ids[::9], ids[70][:-1]):
            assert index.after(after, 9) == [e for e in sorted(model.items()) if e[0] > after][:9]
        for redundancy in set(map(redundancy_of, ids)):
            heads = [int.from_bytes(i[:16]) for i in model if redundancy_of(i) == redundancy]
            expected = len(heads), sum(heads).to_bytes(16)
            assert SUMMARY.unpack_from(index.summary(redundancy)) == expected
    assert index._parts[0]._blocks == [b""]


@pytest.mark.realtime
@pytest.mark.parametrize("coded", [False, True])
async def test_a_start_needs_little_memory_and_summaries_are_small(tmp_path, coded):
    fill(tmp_path, 16_384, coded, disks=200)
    env = environment(RealDisk(tmp_path))
    tracemalloc.start()
    try:
        store = await SegmentStore.open(env)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 120 * len(store.index)
    assert 0 < max(len(store.index.sparse_summary(r)) for r in store.index.classes()) <= 2048
    await store.close()


@pytest.mark.parametrize("sparse", [b"short", b"\xff" * 22])
def test_a_malformed_summary_is_an_error_of_the_peer(sparse):
    with pytest.raises(RemoteProtocolError):
        expand_summary(sparse)


@pytest.mark.realtime
async def test_only_recently_used_segments_are_open(tmp_path):
    def descriptors():
        paths = [os.path.realpath(f"/proc/self/fd/{fd}") for fd in os.listdir("/proc/self/fd")]
        return sum(path.startswith(str(tmp_path)) for path in paths)

    kit, ids = await many_segments(RealDisk(tmp_path))
    for _ in range(2):
        for chunk_id in ids:
            assert descriptors() <= 2
            await kit.check(chunk_id)
        assert all(space.taken > 10_000 for space in await kit.store.space())
        await kit.store.close()
        assert descriptors() == 0
        await kit.open()
    await kit.store.close()


@pytest.mark.parametrize("seed", range(5))
async def test_files_are_not_closed_under_reads_syncs_and_deletions(seed):
    kit, ids = await many_segments(seed=seed)

    async def read(chunk_id):
        try:
            for _ in range(20):
                await kit.check(chunk_id)
                await kit.store.sync()
        except NotFound:
            assert chunk_id in ids[:4]

    async with trio.open_nursery() as nursery:
        for chunk_id in ids:
            nursery.start_soon(read, chunk_id)
            nursery.start_soon(kit.put)
        await kit.store.delete(ids[:4], 99)
    assert not kit.store.failed
    assert len(kit.store.recovery.recent.segments) <= 2


async def test_a_read_that_waits_for_a_thread_survives_the_removal_of_its_segment():
    kit, _ = await many_segments()
    with kit.store._segments[1] as segment:
        await kit.store._files.unlink(1)
        assert segment.open_file().pread(4, 0) == b"DFSG"


async def test_a_segment_that_cannot_be_opened_is_reported_and_is_not_corrupt():
    kit, ids = await many_segments()
    kit.env.disk.rename(FIRST, "away")
    with pytest.raises(Busy):
        await kit.check(ids[0])
    assert FIRST in kit.store.failed
    kit.env.disk.rename("away", FIRST)
    await kit.check(ids[0])


async def sealed_chunks(cluster):
    """Four chunks on all servers, each in a segment of its own."""
    found = dict(chunks.encode(b"%d" % n, SALT) for n in range(4))
    for number, node in cluster.nodes.items():
        for segment, (chunk_id, encoded) in enumerate(found.items(), 1):
            await cluster.call(number, "chunk.put", chunk_id, True, 0, data=encoded)
            await node.store.seal(segment)
    return found


async def test_a_chunk_whose_segment_cannot_be_opened_is_never_acknowledged(monkeypatch):
    async with stripe_cluster(SCHEME, 3) as cluster:
        (first, encoded), (second, _), *_ = (await sealed_chunks(cluster)).items()
        real = cluster.disks[1].open

        def open_file(name, **options):
            if name == FIRST:
                raise StoreFailed("Input/output error")
            return real(name, **options)

        monkeypatch.setattr(cluster.disks[1], "open", open_file)
        with pytest.raises(DfsError, match="Input/output error"):
            await cluster.call(1, "chunk.get", first, 0, -1)
        with pytest.raises(StoreFailed):
            await cluster.call(1, "chunk.put", first, True, 0, data=encoded)
        with pytest.raises(StoreFailed):  # A hand-over would drop its copy after this.
            await cluster.call(1, "chunk.touch", (first,), 0, (1,))
        await trio.sleep(10)  # A start would fail, so the process stays and serves reads.
        await cluster.call(1, "chunk.get", second, 0, -1)
        monkeypatch.setattr(cluster.disks[1], "open", real)
        await trio.sleep(10)
        assert 1 not in cluster.nodes
        await (await cluster.start(1)).store.check(first)


async def test_the_scrubber_gets_a_deleted_segment_repaired():
    async with stripe_cluster(SCHEME, 3) as cluster:
        first, *_ = await sealed_chunks(cluster)
        cluster.disks[1].unlink(FIRST)
        await trio.sleep(100)
        assert 1 not in cluster.nodes
        await cluster.start(1)  # as its supervisor does
        await trio.sleep(5)
        assert await cluster.holders(first) == [1, 2, 3]


async def test_reads_continue_on_a_read_only_file_system(monkeypatch):
    kit, ids = await many_segments()
    real = kit.env.disk.open

    def open_file(name, *, read_only=False):
        if not read_only:
            raise StoreFailed("Read-only file system")
        return real(name)

    monkeypatch.setattr(kit.env.disk, "open", open_file)
    await kit.check(ids[0])


async def test_a_start_shows_progress_and_can_be_interrupted(monkeypatch):
    monkeypatch.setattr(recovery, "STEP", 3)
    (kit, ids), shown = await many_segments(), []
    await kit.store.close()
    with trio.CancelScope() as scope:
        await SegmentStore.open(kit.env, on_progress=lambda p: (shown.append(p), scope.cancel()))
    assert shown == ["3 of 8 segments"]
    assert list((await kit.open()).index) == sorted(ids)


def one_partition(encode):
    """Five results of `encode` whose IDs have the same partition."""
    found = {}
    for n in count():
        item = encode(chunks.encode(b"%d" % n, SALT, compress=False))
        found.setdefault(partition_of(item[0]), []).append(item)
        if len(same := found[partition_of(item[0])]) == 5:
            return same
    raise AssertionError


@pytest.mark.parametrize("unknown", ["chunk.summary", "chunk.sums"], ids=["current", "0.3"])
async def test_workers_go_through_a_partition_in_pages(monkeypatch, unknown):
    monkeypatch.setattr(peers, "PAGE", 2)
    monkeypatch.setattr(handover, "BATCH", 2)
    monkeypatch.setattr(stripe_catchup, "SURVEY_STRIPES", 1)
    call, survey, calls, surveyed = peers.ChunkPeers.call, stripe_catchup.StripePass._survey, [], []

    async def calling(self, number, method, *args, **options):
        if method.name == unknown:
            raise UnknownMethod(method.name)
        calls.append(method.name)
        return await call(self, number, method, *args, **options)

    async def surveying(*args):
        found = await survey(*args)
        surveyed.append(len(found[0]))
        return found

    monkeypatch.setattr(peers.ChunkPeers, "call", calling)
    monkeypatch.setattr(stripe_catchup.StripePass, "_survey", surveying)
    async with stripe_cluster(SCHEME, 4) as cluster:
        for chunk_id, encoded in one_partition(lambda chunk: chunk):
            replicas = replicas_of(cluster.map, chunk_id)
            (stand_in,) = cluster.nodes.keys() - replicas
            await cluster.call(stand_in, "chunk.put", chunk_id, True, 0, data=encoded)
        assert await cluster.nodes[replicas[0]].catch_up.run_once() == 5
        order = "".join(m[6] for m in calls if m in ("chunk.list", "chunk.get"))
        # Each listed page (l) of two chunks is fetched (g) before the next one is listed.
        assert order == "lgglgglg"
        assert await cluster.nodes[stand_in].hand_over.run_once() == 5
        assert Counter(calls)["chunk.touch"] == 3 * len(replicas)

        for stripe_id, parts in one_partition(lambda chunk: fragments.split(chunk[1], SCHEME)):
            for index, part in islice(enumerate(parts), 2):
                chunk_id = fragment_id(stripe_id, index)
                await cluster.call(
                    cluster.home(chunk_id), "chunk.put", chunk_id, True, 0, data=part
                )
        assert await cluster.nodes[cluster.home(fragment_id(stripe_id, 2))].catch_up.run_once() == 5
        assert max(surveyed) < sum(surveyed) == 5


async def test_reports_of_absent_chunks_do_not_fill_the_memory(monkeypatch):
    monkeypatch.setattr(repair, "MAX_REPORTED", 3)
    async with stripe_cluster(SCHEME, 3) as cluster:
        worker = next(iter(cluster.nodes.values())).repair
        for n in range(9):
            assert await worker.verify(bytes([n]) * 32) == "absent"
        assert len(worker.queue) == 3


@pytest.mark.parametrize("method", ["chunk.put", "chunk.touch"])
async def test_a_deleted_segment_is_noticed_before_its_chunk_is_acknowledged(method):
    async with stripe_cluster(SCHEME, 3) as cluster:
        (first, encoded), *_ = (await sealed_chunks(cluster)).items()
        cluster.disks[1].unlink(FIRST)
        args = (first, True, 0) if method == "chunk.put" else ((first,), 0, (1,))
        with pytest.raises(StoreFailed, match=FIRST):
            await cluster.call(1, method, *args, data=encoded)


async def test_a_deletion_without_space_and_descriptors_leaves_no_punched_chunk(monkeypatch):
    kit, ids = await many_segments()
    await kit.put()
    await kit.check(ids[0])
    write = kit.store._write

    async def full_once(_writes):
        monkeypatch.setattr(kit.store, "_write", write)
        raise DiskFull("No space left on device")

    monkeypatch.setattr(kit.store, "_write", full_once)
    monkeypatch.setattr(kit.store.recovery.recent, "reopen", Mock(side_effect=Busy("EMFILE")))
    with pytest.raises(Busy):
        await kit.store.delete(ids[:2], 99)
    assert await kit.store.touch(ids[:1], 100) == [False]
