"""Quorums of immutable blobs, on a simulated network with faults.

A blob's name is its hash. Its homes are its three replicas by the cluster map, and a put needs
W = 2 of them. If too few homes answer, other nodes stand in: `blob.hold` stores the blob with a
hint to pass it on. Time is virtual and begins at 0.
"""

import random
from contextlib import asynccontextmanager

import pytest
import trio

from dfs.base.clock import SystemClock
from dfs.base.hashing import digest, partition_of
from dfs.cluster.map import METADATA, ClusterMap, ClusterNode
from dfs.errors import Busy, Corrupt, DiskFull, NoQuorum, NotFound, UnknownMethod, Unreachable
from dfs.rpc import blobs as module
from dfs.rpc.blobs import BlobClient
from dfs.rpc.budget import WriteBudget
from dfs.testing.simulator.network import SimNetwork

ABSENT = -1  # in place of a blob's length


def with_flipped_bit(blob):
    if not blob:
        return blob
    return bytes([blob[0] ^ 1]) + blob[1:]


def in_turn(errors):
    """A `Store.error` that takes the next of these for each request. None lets it succeed."""
    remaining = iter(errors)
    return lambda: next(remaining)


class Store:
    """A metadata node's blobs, in memory, with faults."""

    def __init__(self, network, number):
        self.network = network
        self.number = number
        self.name = f"n{number}"
        self.address = f"tcp://{self.name}:1"
        self.blobs = {}
        self.error = None  # an exception, or a function that returns one or None for each request
        self.delay = 0.0
        self.requests = 0
        self.corrupts_replies = False
        self.hints = set()
        self.is_release_0_3 = False

    async def run(self, *, task_status):
        self.endpoint = self.network.endpoint(self.name)
        handlers = {"blob.put": self.put, "blob.hold": self.hold, "blob.get": self.get}
        await self.endpoint.serve(
            self.address, handlers, started=lambda address: task_status.started()
        )

    async def inject_faults(self):
        self.requests += 1
        await trio.sleep(self.delay)
        if self.error is not None:
            error = self.error() if callable(self.error) else self.error
            if error is not None:
                raise error

    async def put(self, context, args, data):
        await self.inject_faults()
        (names_and_lengths,) = args
        at = 0
        for name, length in names_and_lengths:
            blob = bytes(data[at : at + length])
            assert digest(blob) == name
            self.blobs[name] = blob
            at += length
        assert at == len(data)
        return (len(names_and_lengths),), b""

    async def hold(self, context, args, data):
        if self.is_release_0_3:
            raise UnknownMethod("blob.hold")
        reply = await self.put(context, args, data)
        (names_and_lengths,) = args
        self.hints.update(name for name, _ in names_and_lengths)
        return reply

    async def get(self, context, args, data):
        await self.inject_faults()
        names, *_ = args
        found = [self.blobs.get(name) for name in names]
        if self.corrupts_replies:
            found = [with_flipped_bit(blob) for blob in found]
        lengths = tuple(ABSENT if blob is None else len(blob) for blob in found)
        return (lengths,), [blob for blob in found if blob is not None]


class World:
    def __init__(self, network, nodes, client, cluster):
        self.network = network
        self.nodes = nodes
        self.client = client
        self.map = cluster

    def homes(self, name):
        return self.map.replicas(METADATA, partition_of(name))

    def holders(self, name):
        return {number for number, node in self.nodes.items() if name in node.blobs}


@asynccontextmanager
async def world(node_count=5, **knobs):
    cluster = ClusterMap.create(
        b"c" * 16,
        [
            ClusterNode(
                number=i,
                node_id=bytes([i]) * 16,
                name=f"n{i}",
                zone=f"z{i}",
                rack="r",
                host="h",
                metadata_addr=f"tcp://n{i}:1",
                chunk_addr=f"tcp://n{i}:2",
            )
            for i in range(1, node_count + 1)
        ],
    )
    network = SimNetwork(random.Random(7), SystemClock(), **knobs)
    async with network, trio.open_nursery() as nursery:
        nodes = {i: Store(network, i) for i in range(1, node_count + 1)}
        for node in nodes.values():
            await nursery.start(node.run)
        client = BlobClient(network.endpoint("client"), lambda: cluster, SystemClock())
        yield World(network, nodes, client, cluster)
        nursery.cancel_scope.cancel()


BLOBS = [b"blob %d" % i for i in range(200)]


async def test_put_reaches_all_replicas_with_one_request_each():
    async with world() as w:
        names = await w.client.put_many(BLOBS)
        assert names == [digest(b) for b in BLOBS]
        await trio.sleep(1)
        for name in names:
            assert w.holders(name) == set(w.homes(name))
        assert [node.requests for node in w.nodes.values()] == [1] * 5
        assert await w.client.get_many(names) == dict(zip(names, BLOBS, strict=True))
        assert await w.client.get_many([]) == {}
        assert await w.client.put_many([]) == []
        assert await w.client.put_many([b"x", b"x"]) == [digest(b"x")] * 2


async def test_put_returns_at_w_and_finishes_the_rest():
    async with world() as w:
        w.nodes[2].delay = 5.0
        names = await w.client.put_many(BLOBS)
        assert trio.current_time() < 0.1
        slow = [n for n in names if 2 in w.homes(n)]
        assert slow
        assert all(len(w.holders(n)) == 2 for n in slow)
        await trio.sleep(6)
        assert all(w.holders(n) == set(w.homes(n)) for n in names)


async def test_large_puts_are_split(monkeypatch):
    monkeypatch.setattr(module, "PUT_BYTES", 100)
    async with world(node_count=3) as w:
        names = await w.client.put_many([*BLOBS[:50], b"x" * 1000])
        await trio.sleep(1)
        assert all(len(w.holders(n)) == 3 for n in names)
        assert w.nodes[1].requests > 4


async def test_put_with_one_replica_down_and_with_two():
    async with world(node_count=3) as w:
        w.nodes[1].endpoint.close()
        names = await w.client.put_many(BLOBS)
        assert all(w.holders(n) == {2, 3} for n in names)
        w.nodes[2].endpoint.close()
        start = trio.current_time()
        with pytest.raises(NoQuorum, match=r"n1: .*n2: ") as caught:
            await w.client.put_many(BLOBS, timeout=3)
        assert "n3" not in str(caught.value)
        assert trio.current_time() - start == pytest.approx(3, abs=0.1)


async def test_put_tries_again():
    async with world(node_count=3, drop=0.0) as w:
        for i, node in enumerate(w.nodes.values()):
            node.error = in_turn([Busy("later")] * (i + 2) + [None] * 99)
        names = await w.client.put_many(BLOBS)
        assert all(len(w.holders(n)) >= 2 for n in names)
        assert 0.1 < trio.current_time() < 3


async def test_put_fails_at_once_when_replicas_refuse_permanently():
    async with world(node_count=3) as w:
        w.nodes[1].error = DiskFull("disk full on n1")
        await w.client.put_many(BLOBS)
        w.nodes[3].error = DiskFull("disk full on n3")
        start = trio.current_time()
        with pytest.raises(DiskFull, match="n3: "):
            await w.client.put_many(BLOBS)
        assert trio.current_time() < start + 0.5


async def test_get_falls_back_to_other_replicas():
    async with world() as w:
        names = await w.client.put_many(BLOBS)
        await trio.sleep(1)
        w.nodes[1].endpoint.close()  # refuses
        w.nodes[2].delay = 60.0  # hangs
        start = trio.current_time()
        assert len(await w.client.get_many(names)) == len(names)
        assert trio.current_time() - start < 2
        # Those that failed are asked last for a while.
        start = trio.current_time()
        assert len(await w.client.get_many(names)) == len(names)
        assert trio.current_time() - start < 0.1


async def test_get_finds_a_misplaced_blob():
    async with world() as w:
        name = digest(b"stray")
        stray = next(i for i in w.nodes if i not in w.homes(name))
        w.nodes[stray].blobs[name] = b"stray"
        assert await w.client.get_many([name]) == {name: b"stray"}


async def test_missing_blobs_are_named():
    async with world() as w:
        (name,) = await w.client.put_many([b"here"])
        lost = digest(b"lost")
        with pytest.raises(NotFound, match=lost.hex()[:16]) as caught:
            await w.client.get_many([name, lost])
        assert caught.value.details == (lost,)
        assert trio.current_time() < 1


async def test_a_blob_is_not_reported_missing_while_a_replica_is_unresponsive():
    async with world(node_count=3) as w:
        w.nodes[2].endpoint.close()
        with pytest.raises(NoQuorum, match="n2: "):
            await w.client.get_many([digest(b"lost")], timeout=2)
        assert trio.current_time() == pytest.approx(2, abs=0.1)


async def test_a_replica_that_comes_back_is_asked_again():
    async with world(node_count=3) as w:
        (name,) = await w.client.put_many([b"blob"])
        await trio.sleep(1)
        for number in w.nodes:
            w.network.block("client", f"n{number}")
        async with trio.open_nursery() as nursery:

            async def heal():
                await trio.sleep(1.2)
                w.network.heal()

            nursery.start_soon(heal)
            for node in w.nodes.values():
                node.error = in_turn([Unreachable("x")] * 2 + [None] * 99)
            w.network.heal()
            assert await w.client.get_many([name], timeout=5) == {name: b"blob"}


async def test_corrupt_answers_are_never_returned():
    async with world(node_count=3) as w:
        names = await w.client.put_many(BLOBS)
        await trio.sleep(1)
        w.nodes[1].corrupts_replies = True
        assert await w.client.get_many(names) == dict(zip(names, BLOBS, strict=True))
        for node in w.nodes.values():
            node.corrupts_replies = True
        with pytest.raises(Corrupt, match="n1: "):
            await w.client.get_many(names)


async def test_a_reply_with_a_wrong_count_is_no_acknowledgement():
    async with world(node_count=3) as w:

        async def lie(context, args, data):
            return (0,), b""

        for number in (1, 2):
            node = w.nodes[number]
            handlers, *_ = node.endpoint._services[node.address]
            handlers["blob.put"] = lie
        with pytest.raises(NoQuorum, match="stored"):
            await w.client.put_many([b"x"])


@pytest.mark.parametrize("seed", range(5))
async def test_lossy_network(seed):
    async with world(node_count=5, drop=0.05, duplicate=0.05, reorder=0.1) as w:
        w.network.random.seed(seed)
        done = 0
        for start in range(0, 200, 20):
            try:
                names = await w.client.put_many(BLOBS[start : start + 20], timeout=5)
            except NoQuorum:
                continue
            done += 1
            for name in names:
                hinted = sum(name in node.hints for node in w.nodes.values())
                assert len(w.holders(name) & set(w.homes(name))) >= 2 or hinted >= 2
            got = await w.client.get_many(names, timeout=30)
            assert {digest(b) for b in got.values()} == set(names)
        assert done >= 8


async def test_puts_are_charged_until_the_last_copy_ended():
    async with world(node_count=3) as w:
        w.client.inflight = inflight = WriteBudget()
        slow = w.nodes[3]
        slow.delay = 1.5
        await w.client.put_many([b"x" * 1000, b"y" * 500])
        assert inflight.used == 1500  # The slow replica has yet to answer.
        assert inflight.statistics(trio.current_time())["peers"] == {slow.number: 1500}
        await trio.sleep(2)
        assert inflight.statistics(trio.current_time())["peers"] == {}
        assert inflight.used == 0


async def test_a_failed_put_gives_its_bytes_back():
    async with world(node_count=3) as w:
        w.client.inflight = inflight = WriteBudget()
        for store in w.nodes.values():
            store.error = DiskFull("full")
        with pytest.raises(DiskFull):
            await w.client.put_many([b"x" * 1000])
        await trio.sleep(2)
        assert inflight.used == 0


async def test_puts_wait_while_too_much_is_in_flight_and_fail_with_a_reason():
    async with world(node_count=3) as w:
        w.client.inflight = inflight = WriteBudget(limit=1000)
        other = inflight.charge(900)
        with pytest.raises(Busy, match="900 bytes of writes have been in flight for 3 s"):
            await w.client.put_many([b"x" * 200], timeout=3)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(w.client.put_many, [b"x" * 200])
            await trio.sleep(2)
            assert [len(s.blobs) for s in w.nodes.values()] == [0, 0, 0]
            other.close()
        await trio.sleep(1)
        assert [len(s.blobs) for s in w.nodes.values()] == [1, 1, 1]


async def test_a_slow_replica_is_left_out_of_puts():
    async with world(node_count=3) as w:
        w.client.inflight = inflight = WriteBudget(per_peer=1000)
        busy = w.nodes[1]
        stuck = inflight.charge(1000)
        stuck.send(busy.number)
        start = trio.current_time()
        for i in range(8):
            await w.client.put_many([b"%d" % i * 100])
            await trio.sleep(1)
        assert trio.current_time() - start < 9
        assert busy.blobs == {}
        assert inflight.slow(busy.number, trio.current_time())
        stuck.ended(busy.number)
        await w.client.put_many([b"last"])
        await trio.sleep(1)
        assert digest(b"last") in busy.blobs


async def test_stand_ins_hold_only_the_blobs_whose_replicas_have_no_quorum():
    async with world() as w:
        w.nodes[1].endpoint.close()
        w.nodes[2].error = DiskFull("full")
        names = await w.client.put_many(BLOBS)
        await trio.sleep(1)
        for name in names:
            hinted = {number for number, node in w.nodes.items() if name in node.hints}
            lacks_quorum = {1, 2} <= set(w.homes(name))
            assert hinted == ({3, 4, 5} if lacks_quorum else set())
        with pytest.raises(DiskFull):
            await w.client.put_many(BLOBS, sloppy=False, timeout=1)


async def test_nodes_of_release_0_3_count_as_replicas_but_not_as_holders():
    async with world() as w:
        w.nodes[1].endpoint.close()
        w.nodes[2].endpoint.close()
        w.nodes[3].is_release_0_3 = True
        await w.client.put_many(BLOBS)
        w.nodes[4].is_release_0_3 = True
        with pytest.raises(NoQuorum, match=r"n1: .*n2: .*; n3, n4 cannot stand in"):
            await w.client.put_many(BLOBS, timeout=1)


async def test_get_finds_a_blob_that_is_handed_over_during_the_search():
    async with world() as w:
        name = digest(b"moving")

        def hand_over():
            w.nodes[w.homes(name)[0]].blobs[name] = b"moving"

        # The blob reaches a home that was already asked, just as the last node is asked.
        asked_last = w.map.preference(METADATA, partition_of(name))[-1]
        w.nodes[asked_last].error = hand_over
        assert await w.client.get_many([name]) == {name: b"moving"}


async def test_a_blob_is_lost_only_if_the_silent_nodes_are_too_few_to_hold_it():
    async with world() as w:
        name = digest(b"lost")
        first, second = sorted(w.nodes.keys() - set(w.homes(name)))
        w.nodes[first].delay = 60.0
        with pytest.raises(NotFound):
            await w.client.get_many([name])
        w.nodes[second].endpoint.close()
        with pytest.raises(NoQuorum, match=f"s: n{first}: .*; n{second}: "):
            await w.client.get_many([name], timeout=3)


async def test_a_hanging_node_does_not_delay_the_retry_of_another():
    async with world(node_count=3) as w:
        name = digest(b"blob")
        hanging, _, busy = (w.nodes[number] for number in w.homes(name))
        hanging.delay = 60.0
        busy.blobs[name] = b"blob"
        busy.error = in_turn([Busy("later"), None])
        assert await w.client.get_many([name], timeout=1.5) == {name: b"blob"}
