"""Metrics and background loops of a real cluster."""

import json
import random
import urllib.error
import urllib.request
from functools import partial

import pytest
import trio
from prometheus_client.parser import text_string_to_metric_families

from dfs.chunks import format as chunk_format
from dfs.monitor.load import LoadMeter
from dfs.rpc import calls
from dfs.wire.methods import chunk_rpc
from tests.support.waiting import wait_until


def scrape(address, path="/metrics"):
    with urllib.request.urlopen(f"http://{address}{path}", timeout=10) as answer:
        return answer.read().decode()


def is_ready(address):
    try:
        return scrape(address, "/healthz") == "ok\n"
    except urllib.error.HTTPError as e:
        e.close()
        return False


def test_every_daemon_is_scraped(shared_cluster):
    c = shared_cluster
    c.dfs("volume", "create", "payroll")
    c.dfs("put", "-", "payroll:/wages", input="1")
    c.dfs("kv", "put", "colour", "blue")
    report = json.loads(c.dfs("cluster", "status", "--json").stdout)
    seen = set()
    for node in report["nodes"]:
        for program, role in node["roles"].items():
            assert role["metrics"].startswith("127.0.0.1:")
            wait_until(partial(is_ready, role["metrics"]), 60, "the daemon has caught up")
            text = scrape(role["metrics"])
            # Every user of the machine can read them.
            assert not any(name in text for name in ("payroll", "wages", "colour"))
            found = {f.name: f for f in text_string_to_metric_families(text)}
            seen.add(role["metrics"])
            common = {
                "dfs_map_epoch",
                "dfs_map_phase",
                "dfs_partitions",
                "dfs_disk_free_bytes",
                "dfs_disk_total_bytes",
                "dfs_disk_level",
                "dfs_fsync_seconds",
                "dfs_rpc_requests",
                "dfs_request_seconds",
                "dfs_members",
                "dfs_build_info",
                "dfs_worker_rounds",
                "process_cpu_seconds",
            }
            assert common <= set(found)
            own = "dfs_lsm_bytes" if program == "metadata" else "dfs_chunks"
            assert own in found
            assert found["dfs_map_epoch"].samples[0].value == role["map_epoch"]
            methods = {s.labels["method"]: s.value for s in found["dfs_rpc_requests"].samples}
            assert methods["node.status"] >= 1
            for family in found.values():
                assert family.documentation or family.name.startswith("python_")
    assert len(seen) == 6
    plain = c.dfs("cluster", "status").stdout
    assert all(address in plain for address in seen)


@pytest.mark.full
def test_background_loops_are_listed_and_controlled(shared_cluster):
    c = shared_cluster
    listed = json.loads(c.dfs("node", "workers", "--json").stdout)
    assert len(listed) == 6
    names = {(e["role"], w["name"]) for e in listed for w in e["workers"]}
    for wanted in ("catch-up", "hand-over", "scrub", "repair"):
        assert ("chunkserver", wanted) in names
    for wanted in ("store-flush", "store-merge", "journal-log", "checkpoint"):
        assert ("metadata", wanted) in names
    node = listed[0]["node"]
    text = c.dfs("node", "workers", node).stdout
    assert "scrub" in text
    assert "paused" in c.dfs("node", "workers", node, "--pause", "scrub").stdout
    assert "paused" in c.dfs("node", "workers", node).stdout
    assert "waiting" in c.dfs("node", "workers", node, "--resume", "scrub").stdout
    c.dfs("node", "workers", node, "--run", "catch-up")
    for args, message in (
        ((node, "--run", "nonsense"), "has no such worker"),
        ((node, "--pause", "store-merge"), "cannot be started, paused or resumed"),
        (("nobody",), "there is no node nobody"),
        (("--run", "scrub"), "give a NODE"),
    ):
        failed = c.dfs("node", "workers", *args, check=False)
        assert failed.returncode != 0
        assert message in failed.stderr


def test_real_daemons_report_their_load(shared_cluster, monkeypatch):
    monkeypatch.setattr("dfs.monitor.load.TIMEOUT", 60)
    c = shared_cluster
    data = random.Random(1).randbytes(1 << 20)

    def work():
        c.dfs("volume", "create", "busy")
        c.dfs("put", "-", "busy:/file", input=data, text=False)
        c.dfs("kv", "put", "size", "large")

    async def measure(cluster):
        meter, call = LoadMeter(cluster), partial(cluster.rpc.call, timeout=60)
        await meter.read()
        await trio.to_thread.run_sync(work)
        sent = 0
        for node in cluster.get_map().nodes:  # a client on this host would bypass the chunkservers
            (chunks,), _ = await call(node.chunk_addr, "chunk.list", (b"", 10))
            for chunk_id, *_ in chunks:
                sent += len((await call(node.chunk_addr, "chunk.get", (chunk_id, 0, -1)))[1])
        (*_, everything), _ = await call(node.metadata_addr, "node.metrics")
        assert {"build_info", "members", "lsm_bytes"} <= everything.keys()
        return await meter.read(), sent

    loads, sent = c.ask(measure)
    assert [load.error for load in loads] == [""] * 6
    assert all(load.requests > 0 and load.cpu > 0 for load in loads)
    assert sum(load.commits for load in loads) > 0
    assert sum(load.written_bytes * load.interval for load in loads) >= 2 * len(data)
    assert round(sum(load.read_bytes * load.interval for load in loads)) >= sent >= len(data)
    timed = {name for load in loads for name, x in load.latencies.items() if x.mean > 0 < x.p99}
    assert timed >= {"vol.commit", "kv.put", "chunk.put", "chunk.get", "fsync"}


@pytest.mark.full
def test_a_relayed_write_counts_as_a_put_on_each_replica(shared_cluster):
    chunk_id, buffers = chunk_format.encode(b"relayed", bytes(16))

    async def relay(cluster):
        call = partial(calls.call, cluster.rpc, timeout=60)
        meter = LoadMeter(cluster)
        await meter.read()
        nodes = cluster.get_map().nodes
        source = nodes[0]
        offer = chunk_rpc.ChunkOfferRequest(chunk_id, ticket=7, takers=len(nodes), stack=b"")
        await call(source.chunk_addr, chunk_rpc.OFFER, offer, buffers)
        pull = chunk_rpc.ChunkPullRequest(
            chunk_id,
            offer.ticket,
            source.number,
            size=sum(map(len, buffers)),
            durable=False,
            reserve=0,
            priority=2,
            link_timeout=0,
        )
        for node in nodes:
            reply = chunk_rpc.ChunkPullReply(received=0)
            while reply.run is None:
                reply, _ = await call(node.chunk_addr, chunk_rpc.PULL, pull)
        return await meter.read()

    puts = [load.latencies.get("chunk.put") for load in shared_cluster.ask(relay)]
    assert sum(latency is not None and latency.mean > 0 for latency in puts) == 3
