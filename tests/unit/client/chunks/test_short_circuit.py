"""Reads from the disks of our own host: real files, real sockets, and everything that can go wrong.

A chunkserver passes descriptors of its segment files to a local client, which then reads chunks
directly. The client gets two descriptors per segment, one of them with O_DIRECT if that works. A
chunk's *place* is its cached location in a segment.
"""

import itertools
import os
import random
import threading
from contextlib import asynccontextmanager
from math import inf
from pathlib import Path

import pytest
import trio

from dfs.base.buffers import PAGE, allocate, allocate_aligned
from dfs.base.clock import SystemClock
from dfs.base.ids import Scheme, fragment_id
from dfs.chunks import format as chunks
from dfs.chunkserver.service import ChunkNode
from dfs.chunkserver.short_circuit import ShortCircuitServer
from dfs.chunkserver.store.segments import ChunkStoreOptions
from dfs.client.chunks import page_fetcher, short_circuit
from dfs.client.chunks.client import ChunkClient
from dfs.client.chunks.read_race import ReadRace
from dfs.client.scheduler import disk
from dfs.client.scheduler.scheduler import scheduler_of
from dfs.cluster.map import CHUNK, ClusterMap, ClusterNode, ReplicationParams
from dfs.disk.real import RealDisk
from dfs.env import Env
from dfs.errors import InvalidArgument, NotFound
from dfs.rpc import descriptors
from dfs.rpc.descriptors import DescriptorServer, boot_id
from dfs.rpc.endpoint import RpcEndpoint
from dfs.system import linux
from dfs.testing.clusters.fixed_map import FixedMapKeeper

pytestmark = pytest.mark.realtime
ID = b"shortcut tests.."
SIZE = 1_000_003


@pytest.fixture(autouse=True)
def _patient(monkeypatch):
    """Keep the speed of this machine from deciding where a read goes."""
    monkeypatch.setattr(disk, "PATIENCE", inf)
    monkeypatch.setattr(disk, "MAX_WAIT", inf)
    monkeypatch.setattr(short_circuit, "SLOW", inf)
    monkeypatch.setattr(page_fetcher, "SLOW", inf)
    monkeypatch.setattr(ReadRace, "claim_hedge", lambda *_: False)


class World:
    """`count` chunkservers of one process on real disks, and a client."""

    def __init__(self, path, nursery, count):
        self.path = path
        self.nursery = nursery
        self.count = count
        # The servers draw the names of their abstract sockets, which all test processes share.
        self.random = random.Random(str(path))
        self.clock = SystemClock()
        nodes = tuple(
            ClusterNode(
                number=i, node_id=bytes([i]) * 16, name=f"n{i}", zone=f"z{i}", rack="r", host="h",
                metadata_addr=f"unix://{path}/m{i}", chunk_addr=f"unix://{path}/c{i}",
                metadata_weight=1.0, chunk_weight=1.0,
            )
            for i in range(1, count + 1)
        )  # fmt: skip
        self.map = ClusterMap.create(
            ID, nodes, params=ReplicationParams(n=count, w=1, r=count, pw=1)
        )
        self.nodes = {}
        self.scopes = {}
        self.client = None

    def endpoint(self, name):
        return RpcEndpoint(cluster_id=ID, name=name, clock=self.clock, random=self.random)

    async def start(self, number):
        rpc = self.endpoint(f"n{number}")
        disk = RealDisk(self.path / f"n{number}")
        env = Env(self.clock, disk, rpc, None, self.random)
        options = ChunkStoreOptions(
            segment_size=4 << 20, reserve=0, remember=0, full=99.9, backfill=99.8
        )
        keeper = FixedMapKeeper(lambda: self.map)
        node = self.nodes[number] = ChunkNode(env, number, keeper, options=options, gossip=False)

        async def run(*, task_status):
            with trio.CancelScope() as scope:
                self.scopes[number] = scope
                async with trio.open_nursery() as nursery:
                    await nursery.start(rpc.run)
                    await nursery.start(node.run, self.map.address(CHUNK, number))
                    task_status.started()

        await self.nursery.start(run)

    async def stop(self, number):
        self.scopes.pop(number).cancel()
        await settle(lambda: not (self.path / f"c{number}").exists())

    async def connect(self, **options):
        rpc = self.endpoint("client")
        await self.nursery.start(rpc.run)
        client = ChunkClient(
            rpc, lambda: self.map, self.clock, salt=b"s" * 16, random=self.random, **options
        )
        await self.nursery.start(client.run)
        return client

    async def put(self, data):
        chunk_id = await self.client.put(data)
        await self.client.sync()
        await settle(lambda: not self.client.statistics()["in_flight"])
        return chunk_id

    async def opened(self, chunk_id):
        """Read the chunk until a read is direct, and return the number of direct reads."""
        with trio.fail_after(5):
            while not self.client.statistics()["local_reads"]:
                await self.client.read(chunk_id, 0, 70_000)
                await trio.sleep(0.01)
        return self.client.statistics()["local_reads"]

    async def connect_local_servers(self):
        self.client.connect_local_servers()
        await settle(lambda: self.client.statistics()["local_servers"] == self.count)

    def held(self):
        """Count the client's descriptors of segments, which are the read-only ones."""
        found = 0
        for fd in Path("/proc/self/fd").iterdir():
            try:
                link = str(fd.readlink())
                info = Path(f"/proc/self/fdinfo/{fd.name}").read_text()
            except FileNotFoundError:
                continue
            flags = int(info.split("flags:")[1].split()[0], 8)
            found += str(self.path) in link and ".seg" in link and flags & 3 == os.O_RDONLY
        return found

    def segment_of(self, number, chunk_id):
        """Path of the segment, and the chunk's index entry."""
        entry = self.nodes[number].store.index.get(chunk_id)
        return self.path / f"n{number}" / "segments" / f"{entry.segment:08}.seg", entry


async def settle(condition):
    with trio.fail_after(10):
        while not condition():  # noqa: ASYNC110 - waits for the kernel or another process
            await trio.sleep(0.005)


@asynccontextmanager
async def world(path, count=1, **options):
    async with trio.open_nursery() as nursery:
        made = World(path, nursery, count)
        for number in range(1, count + 1):
            await made.start(number)
        made.client = await made.connect(**options)
        yield made
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("kind", ["random", "text", "mixed"])
async def test_every_range_returns_the_written_bytes(tmp_path, kind):
    async with world(tmp_path) as w:
        rng = random.Random(2)
        text = b"the same again and again " * (SIZE // 25 + 1)
        noise = rng.randbytes(SIZE)
        data = {"random": noise, "text": text[:SIZE], "mixed": (text[:200_000] + noise)[:SIZE]}[
            kind
        ]
        chunk_id = await w.put(data)
        before = await w.opened(chunk_id)
        gets = w.client.statistics()["reads"]
        ranges = [
            (0, SIZE),
            (1, SIZE - 1),
            (65_536, 65_536),
            (SIZE - 1, 1),
            (0, 65_537),
            (400_000, 0),
        ]
        for _ in range(40):
            offset = rng.randrange(SIZE)
            ranges.append((offset, rng.randrange(1, SIZE - offset + 1)))
        wanted = 0
        for offset, length in ranges:
            assert bytes(await w.client.read(chunk_id, offset, length)) == data[offset:][:length]
            wanted += offset + length > 65_536 and length > 0
        await settle(lambda: w.client.statistics()["local_reads"] >= before + wanted)
        assert w.client.statistics()["reads"] - gets <= len(ranges) - wanted
        for offset, length in ((SIZE, 1), (SIZE - 5, 6), (-1, 5)):
            with pytest.raises(InvalidArgument):
                await w.client.read(chunk_id, offset, length)


async def test_without_o_direct(tmp_path, monkeypatch):
    real = os.open

    def refuse(path, flags, *args, **options):
        if flags & os.O_DIRECT:
            raise OSError(22, "no O_DIRECT here")
        return real(path, flags, *args, **options)

    monkeypatch.setattr(os, "open", refuse)
    async with world(tmp_path) as w:
        data = random.Random(2).randbytes(SIZE)
        chunk_id = await w.put(data)
        await w.opened(chunk_id)
        assert bytes(await w.client.read(chunk_id, 0, SIZE)) == data
        assert w.held() == 1


async def test_another_machine_reads_over_the_network(tmp_path):
    for options in ({"machine": b"another"}, {"machine": b""}):
        async with world(tmp_path, **options) as w:
            data = random.Random(2).randbytes(SIZE)
            chunk_id = await w.put(data)
            for _ in range(3):
                assert bytes(await w.client.read(chunk_id, 0, SIZE)) == data
                await trio.sleep(0.02)
            assert w.client.statistics()["local_reads"] == 0
            assert w.held() == 0


@pytest.mark.full
async def test_descriptors_are_closed_when_their_server_stops(tmp_path):
    async with world(tmp_path, 2) as w:
        data = random.Random(2).randbytes(SIZE)
        chunk_id = await w.put(data)
        await w.opened(chunk_id)
        assert w.held() == 2
        (place,) = w.client._reader.short_circuit._locations.values()
        other = 3 - place.node
        await w.stop(place.node)
        await settle(lambda: w.held() == 0)
        assert bytes(await w.client.read(chunk_id, 0, SIZE)) == data  # from the other one
        await w.stop(other)
        await settle(lambda: w.held() == 0)
        await w.start(place.node)
        with trio.fail_after(10):
            # the server is back, and its descriptor socket is found automatically
            while not w.held():
                assert bytes(await w.client.read(chunk_id, 0, SIZE)) == data
                await trio.sleep(0.1)


async def test_a_hung_server_does_not_block_readers(tmp_path):
    async with world(tmp_path) as w:
        data = random.Random(2).randbytes(SIZE)
        chunk_id = await w.put(data)
        await w.opened(chunk_id)

        async def silent(*_args, **_options):
            await trio.sleep_forever()

        w.client._reader.short_circuit._rpc.call = silent
        w.client._reader._rpc.request = None  # would raise
        with trio.fail_after(3):
            assert bytes(await w.client.read(chunk_id, 5, SIZE - 5)) == data[5:]


async def test_a_deleted_chunk_is_not_found_and_its_segment_given_back(tmp_path):
    async with world(tmp_path) as w:
        rng = random.Random(2)
        datas = [rng.randbytes(SIZE) for _ in range(9)]  # more than two segments
        ids = [await w.put(d) for d in datas]
        await w.opened(ids[0])
        for chunk_id, data in zip(ids, datas, strict=True):
            assert bytes(await w.client.read(chunk_id, 0, SIZE)) == data
        assert w.held() == 6
        store = w.nodes[1].store
        await store.delete([ids[0]], w.clock.time_ns())
        # punched: the descriptor reads zeros, which are never returned
        with pytest.raises(NotFound):
            await w.client.read(ids[0], 100_000, 200_000)
        # a deleted chunk does not count as corrupt
        assert w.client.statistics()["local_corrupt"] == 0
        await store.delete(ids[1:4], w.clock.time_ns())
        await trio.sleep(0.01)
        await store.delete([ids[4]], w.clock.time_ns())  # reaps what is empty and old
        await settle(lambda: w.held() < 6)
        for chunk_id, data in zip(ids[5:], datas[5:], strict=True):
            assert bytes(await w.client.read(chunk_id, 0, SIZE)) == data
        # The same chunk at a new location: the cached old location does no harm.
        assert await w.put(datas[0]) == ids[0]
        assert bytes(await w.client.read(ids[0], 0, SIZE)) == datas[0]


async def test_a_bad_copy_is_reported_and_repaired_and_never_returned(tmp_path):
    async with world(tmp_path, 2) as w:
        data = random.Random(2).randbytes(SIZE)
        chunk_id = await w.put(data)
        await w.opened(chunk_id)
        (place,) = w.client._reader.short_circuit._locations.values()
        path, entry = w.segment_of(place.node, chunk_id)
        fd = os.open(path, os.O_WRONLY)
        os.pwrite(fd, b"rotten", entry.offset + 500_000)
        os.fsync(fd)
        os.close(fd)
        assert bytes(await w.client.read(chunk_id, 0, SIZE)) == data
        assert w.client.statistics()["local_corrupt"] == 1
        await settle(
            lambda: w.nodes[place.node].repair.queue or w.nodes[place.node].store.has(chunk_id)
        )
        w.nodes[place.node].repair.wake()
        await settle(
            lambda: (
                w.nodes[place.node].store.has(chunk_id)
                and not w.nodes[place.node].store.quarantine.ids
            )
        )
        for _ in range(5):
            assert bytes(await w.client.read(chunk_id, 400_000, 300_000)) == data[400_000:700_000]


async def test_a_bad_header_is_reported_too(tmp_path, monkeypatch):
    async with world(tmp_path, 2) as w:
        data = random.Random(2).randbytes(SIZE)
        chunk_id = await w.put(data)
        await w.opened(chunk_id)
        reader = w.client._reader.short_circuit
        number = reader._locations.pop(chunk_id).node  # the next read verifies the header again
        verify, verdicts = w.nodes[number].repair.verify, []

        async def record(reported):
            verdict = await verify(reported)
            verdicts.append((reported, verdict))
            return verdict

        monkeypatch.setattr(w.nodes[number].repair, "verify", record)
        path, entry = w.segment_of(number, chunk_id)
        fd = os.open(path, os.O_WRONLY)
        os.pwrite(fd, b"x", entry.offset + 300)
        os.close(fd)
        assert await reader.read(chunk_id, 0, SIZE, lambda: [number]) is None
        assert w.client.statistics()["local_corrupt"] == 1
        await settle(lambda: verdicts)
        assert verdicts == [(chunk_id, "quarantined")]
        for _ in range(20):
            assert bytes(await w.client.read(chunk_id, 0, SIZE)) == data
            await trio.sleep(0.02)
        statistics = w.client.statistics()
        assert statistics["local_corrupt"] + statistics["corrupt"] <= 4


async def test_locations_are_evicted_in_lru_order(tmp_path, monkeypatch):
    monkeypatch.setattr(short_circuit, "MAX_LOCATIONS", 2)
    async with world(tmp_path) as w:
        rng = random.Random(3)
        datas = [rng.randbytes(70_000) for _ in range(4)]
        ids = [await w.put(d) for d in datas]
        await w.opened(ids[0])
        for chunk_id, data in zip(ids * 2, datas * 2, strict=True):
            assert bytes(await w.client.read(chunk_id, 0, 70_000)) == data
        assert w.client.statistics()["local_places"] == 2


async def test_readers_of_one_chunk_look_for_it_once(tmp_path):
    async with world(tmp_path) as w:
        data = random.Random(2).randbytes(SIZE)
        await w.opened(await w.put(b"other" + data[5:]))
        chunk_id = await w.put(data)
        before = w.client.statistics()["local_locates"]

        async def read(offset):
            assert bytes(await w.client.read(chunk_id, offset, 100_000)) == data[offset:][:100_000]

        async with trio.open_nursery() as nursery:
            for k in range(9):
                nursery.start_soon(read, k * 100_000)
        assert w.client.statistics()["local_locates"] == before + 1


def test_buffers_have_their_size_and_place():
    for size in (0, 1, 100_000):
        assert len(allocate(size)) == size
        view = allocate_aligned(size)
        assert len(view) == size
        view[:] = bytes(size)
    assert os.sysconf("SC_PAGE_SIZE") == PAGE


def test_this_machine_is_known():
    assert boot_id()


async def test_a_hang_in_the_open_of_a_segment_delays_only_one_read(tmp_path, monkeypatch):
    returned = threading.Event()

    def hang(*args, open_segment=ShortCircuitServer._open):
        returned.wait()
        return open_segment(*args)

    monkeypatch.setattr(ShortCircuitServer, "_open", hang)
    async with world(tmp_path) as w:
        data = random.Random(2).randbytes(SIZE)
        chunk_id = await w.put(data)
        await w.connect_local_servers()
        try:
            for wait in (0, inf):
                monkeypatch.setattr(descriptors, "REPLY_TIMEOUT", wait)
                with trio.fail_after(10):
                    assert await w.client.read(chunk_id, 0, SIZE) == data
        finally:
            returned.set()
        assert await w.opened(chunk_id) == 1


async def test_a_client_that_has_connected_early_reads_its_first_bytes_directly(tmp_path):
    async with world(tmp_path) as w:
        data = random.Random(2).randbytes(SIZE)
        chunk_id = await w.put(data)
        await w.connect_local_servers()
        assert await w.client.read(chunk_id, 0, SIZE) == data
        assert w.client.statistics()["local_bytes"] == SIZE


async def test_a_hung_disk_is_routed_around_and_used_again_when_it_returns(tmp_path, monkeypatch):
    returned = threading.Event()
    hanging = []

    def hang(*args, read=short_circuit._read_range):
        hanging.append(args)
        returned.wait()
        return read(*args)

    async def read(offset):
        assert await w.client.read(chunk_id, offset, 70_000) == data[offset:][:70_000]

    async with world(tmp_path, 2) as w:
        data = random.Random(2).randbytes(SIZE)
        chunk_id = await w.put(data)
        before = await w.opened(chunk_id)
        ((node, queue),) = scheduler_of(w.client.rpc, w.clock).disks.items()
        monkeypatch.setattr(short_circuit, "_read_range", hang)
        try:
            async with trio.open_nursery() as nursery:
                for offset in range(10):
                    nursery.start_soon(read, offset)
                await settle(lambda: len(hanging) == disk.THREADS)
                monkeypatch.setattr(disk, "PATIENCE", 0)
            monkeypatch.setattr(disk, "PATIENCE", inf)
            await read(0)  # It would never end if it waited for the disk.
            assert w.client._reader.order(chunk_id)[-1] == node
            assert len(hanging) == disk.THREADS
        finally:
            returned.set()
        await settle(lambda: not queue.overdue)
        await read(0)
        assert w.client.statistics()["local_reads"] == before + 1


async def test_a_slow_disk_gives_way_to_a_faster_replica(tmp_path, monkeypatch):
    async with world(tmp_path, 2, host="h") as w:
        data = random.Random(2).randbytes(SIZE)
        chunk_id = await w.put(data)
        before = await w.opened(chunk_id)
        monkeypatch.setattr(short_circuit, "SLOW", 1)
        monkeypatch.setattr(short_circuit, "perf_counter", itertools.count(step=10_000).__next__)
        for _ in range(3):
            assert await w.client.read(chunk_id, 0, 70_000) == data[:70_000]
        assert w.client.statistics()["local_reads"] == before + 1


async def test_a_slow_reply_of_its_server_does_not_count_against_a_disk(tmp_path, monkeypatch):
    monkeypatch.setattr(short_circuit, "SLOW", 1000)
    async with world(tmp_path, 2, host="h") as w:
        data = random.Random(2).randbytes(SIZE)
        chunk_id = await w.put(data)
        before = await w.opened(chunk_id)
        scheduler = scheduler_of(w.client.rpc, w.clock)
        (node,) = scheduler.disks
        scheduler.speeds.note(node, 0, seconds=100_000)
        assert await w.client.read(chunk_id, 0, SIZE) == data
        assert w.client.statistics()["local_reads"] == before + 1


async def test_on_a_kernel_without_rwf_dontcache(tmp_path, monkeypatch):
    monkeypatch.setattr(linux, "RWF_DONTCACHE", 1 << 30)  # No kernel knows this flag.
    async with world(tmp_path) as w:
        data = random.Random(2).randbytes(SIZE)
        chunk_id = await w.put(data)
        before = await w.opened(chunk_id)
        assert await w.client.read(chunk_id, 0, SIZE) == data
        assert w.client.statistics()["local_reads"] == before + 1


def _unverified(place, offset, length):
    """A mutant that returns data without verifying it."""
    return os.pread(place.file.fd, length, place.base + offset)


@pytest.mark.full
@pytest.mark.parametrize("mutant", ["", "unverified", "never revoked", "never reported"])
async def test_removing_a_safeguard_for_readers_or_space_is_detected(tmp_path, monkeypatch, mutant):
    if mutant == "unverified":
        monkeypatch.setattr(short_circuit, "_read_range", _unverified)
    if mutant == "never revoked":
        monkeypatch.setattr(DescriptorServer, "revoke", lambda _self, _number: None)
    if mutant == "never reported":

        async def good(*_args):
            return False

        monkeypatch.setattr(short_circuit.ShortCircuitReader, "_confirm_corrupt", good)
    wrong = []
    async with world(tmp_path, 2) as w:
        rng = random.Random(2)
        datas = [rng.randbytes(SIZE) for _ in range(6)]
        ids = [await w.put(d) for d in datas]
        await w.opened(ids[0])
        for chunk_id in ids:
            await w.client.read(chunk_id, 0, SIZE)
        node = w.client._reader.short_circuit._locations[ids[0]].node
        path, entry = w.segment_of(node, ids[0])
        fd = os.open(path, os.O_WRONLY)
        os.pwrite(fd, b"rotten", entry.offset + 500_000)
        os.close(fd)
        if bytes(await w.client.read(ids[0], 400_000, 300_000)) != datas[0][400_000:700_000]:
            wrong.append("unverified")
        elif not w.client.statistics()["local_corrupt"]:
            wrong.append("never reported")
        held = w.held()
        for server in w.nodes.values():
            await server.store.delete(ids, w.clock.time_ns())
            await trio.sleep(0.01)
            await server.store.delete([bytes(32)], w.clock.time_ns())  # reaps
        with trio.move_on_after(1):
            while w.held() >= held:  # noqa: ASYNC110 - waits for the kernel
                await trio.sleep(0.01)
        if w.held() >= held:
            wrong.append("never revoked")
    assert wrong == ([mutant] if mutant else [])


async def test_fragments_are_read_directly_and_a_damaged_one_is_decoded(tmp_path, monkeypatch):
    async with world(tmp_path) as w:
        scheme, data, at = Scheme(2, 1), w.random.randbytes(2 << 20), 3 << 19
        w.map = w.map.with_scheme(scheme, force=True)
        encoded = b"".join(chunks.encode(data, b"s" * 16)[1])
        stripe = await w.client.prepare_encoded(encoded, scheme.redundancy())
        await w.client.put_prepared(stripe)
        before = await w.opened(stripe.chunk_id)
        assert await w.client.read(stripe.chunk_id, 5, len(data) - 5) == data[5:]
        assert await w.client.read(stripe.chunk_id, at, 99) == data[at : at + 99]
        assert w.client.statistics()["local_reads"] == before + 3
        path, entry = w.segment_of(1, fragment_id(stripe.chunk_id, 1))
        with path.open("r+b") as file:
            file.seek(entry.offset + entry.stored - 4)
            file.write(b"oops")
        assert await w.client.read(stripe.chunk_id, at, len(data) - at) == data[at:]
        assert w.client.statistics()["local_corrupt"] == 1


async def fetch_page(client, chunk_id, offset):
    """Return the result of a lane, or False if none took the read."""
    results = []
    if not client.pages.fetch(chunk_id, offset, chunks.PAGE, results.append):
        await trio.sleep(0.01)
        return False
    await settle(lambda: results)
    return results[0]


async def fetch_until(client, counter, chunk_id, data):
    """Check pages until a counter of the client has grown."""
    before = client.statistics()[counter]
    with trio.fail_after(30):
        for offset in itertools.cycle(range(0, SIZE - chunks.PAGE, 3 * chunks.PAGE)):
            page = await fetch_page(client, chunk_id, offset)
            assert not page or page == data[offset : offset + chunks.PAGE]
            if client.statistics()[counter] > before:
                return


async def put_for_lanes(w, *, paged=True):
    data = random.Random(2).randbytes(SIZE)
    prepared = await w.client.prepare(data, paged=paged)
    await w.client.put_prepared(prepared, durable=True)
    return prepared.chunk_id, data


@pytest.mark.parametrize("paged", [False, True])
async def test_a_lane_reads_the_local_disk_and_keeps_no_descriptor(tmp_path, paged):
    async with world(tmp_path) as w:
        await fetch_until(w.client, "lane_local_reads", *await put_for_lanes(w, paged=paged))
        await settle(lambda: w.nodes[1].foreground.local_bytes)
        await w.stop(1)
        await settle(lambda: w.held() == 0)


async def test_a_hung_local_disk_gets_one_thread_and_is_used_again_later(tmp_path, monkeypatch):
    returned = threading.Event()
    threads = []
    read_excerpt = short_circuit.read_excerpt

    def hang(*args):
        threads.append(threading.current_thread())
        returned.wait()
        return read_excerpt(*args)

    monkeypatch.setattr(page_fetcher, "PAUSE", 0)
    async with world(tmp_path) as w:
        chunk_id, data = await put_for_lanes(w)
        await fetch_until(w.client, "lane_local_reads", chunk_id, data)
        monkeypatch.setattr(short_circuit, "read_excerpt", hang)
        try:
            while not threads:
                assert not await fetch_page(w.client, chunk_id, 0)
            assert [await fetch_page(w.client, chunk_id, 0) for _ in range(5)] == [False] * 5
            assert len(threads) == 1
        finally:
            returned.set()
        await fetch_until(w.client, "lane_local_reads", chunk_id, data)
        await w.stop(1)
        await settle(lambda: w.held() == 0)
