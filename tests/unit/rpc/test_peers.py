"""The record of a peer: its two grades of silence, its shared ping, and its bound."""

from math import inf

import trio

from dfs.cluster.map import CHUNK, METADATA
from dfs.env import Priority
from dfs.errors import DeadlineExceeded, UnknownMethod
from dfs.rpc import latency
from dfs.rpc.peers import AVOIDED, MAX_PEERS, RECHECK_INTERVAL, PeerRecords
from dfs.testing.clusters.chunk_cluster import SimClock


class HeldPings:
    """An endpoint whose requests the test answers."""

    def __init__(self):
        self.callbacks = []

    def request(self, *_args, on_reply, **_options):
        self.callbacks.append(on_reply)

    def recheck(self, peers):
        peers.recheck(self, METADATA, 1, "node", timeout=10, priority=Priority.NORMAL)


async def test_a_failure_concerns_one_role_and_is_avoided_only_for_a_while():
    peers = PeerRecords(trio.current_time)
    peers.failed(CHUNK, 1)
    peers.answered(METADATA, 1)
    assert peers
    assert peers.avoids(CHUNK, 1)
    assert not peers.avoids(METADATA, 1)
    await trio.sleep(AVOIDED)
    assert not peers
    assert peers.failed_at(CHUNK, 1) > -inf


async def test_a_lost_race_neither_begins_nor_ends_an_outage():
    peers = PeerRecords(trio.current_time)
    peers.failed(CHUNK, 1)
    assert not peers.chunk[1].outage
    peers.failed(CHUNK, 1, outage="timed out")
    peers.failed(CHUNK, 1)
    assert peers.chunk[1].outage == "timed out"
    peers.answered(CHUNK, 1)
    assert not peers.chunk[1].outage
    assert not peers


async def test_callers_share_a_ping_whose_late_timeout_does_not_undo_an_answer():
    peers = PeerRecords(trio.current_time)
    rpc = HeldPings()
    peers.failed(METADATA, 1, outage="timed out")
    for _ in range(3):
        rpc.recheck(peers)
        rpc.recheck(peers)
        await trio.sleep(RECHECK_INTERVAL)
    first, second, third = rpc.callbacks
    assert not peers
    first(DeadlineExceeded("silent"))
    assert peers.avoids(METADATA, 1)
    third(UnknownMethod("an error is an answer too"))
    second(DeadlineExceeded("silent"))
    assert not peers
    assert not peers.metadata[1].outage


async def test_the_records_stay_bounded_while_peers_come_and_go():
    peers = PeerRecords(trio.current_time)
    for node in range(MAX_PEERS + 10):
        peers.failed(CHUNK, node)
    assert [*peers.chunk] == [*range(10, MAX_PEERS + 10)]


async def test_a_released_program_can_keep_latencies_by_address():
    rpc = HeldPings()
    latency.latencies_of(rpc, SimClock()).probe(rpc, "node", every=1)
    await trio.sleep(1)
    latencies = latency.latencies_of(rpc, SimClock())
    assert latencies.at_least("node") == latency.PASSES
    assert not latencies.slow
    latencies.of("other").note(1)
    assert latencies.slow
