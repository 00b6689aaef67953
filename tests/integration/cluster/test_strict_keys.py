"""A strict keyspace is linearizable while its metadata daemons are killed and restarted."""

from collections import Counter
from dataclasses import replace
from itertools import count
from random import Random

import pytest
import trio

import dfs
from dfs.client.opening import list_volumes
from dfs.errors import ConditionFailed, DeadlineExceeded, DfsError, Unreachable
from dfs.testing.client.linearizability import OK, UNKNOWN, RecordedCall, check

pytestmark = pytest.mark.realtime

KEYS = (b"strict/a", b"strict/b")
CLIENTS = 4
LARGE = 6000  # bytes; such a value is stored in a chunk, and not in the journal
CALLS_BETWEEN_FAULTS = 12  # of each client
PROGRESS_TIMEOUT = 120.0  # seconds
KINDS = ("lookup", "lookup", "assign", "swap", "swap", "create")


def value_of(token):
    return (b"%d " % token).ljust(LARGE if token % 3 == 0 else 0, b"%d" % (token % 10))


class Client:
    """Makes random calls over its own connection, and records them in `history`."""

    def __init__(self, name, random, tokens, history):
        self.name, self.random, self.tokens, self.history = name, random, tokens, history
        self.versions = {}  # key -> the last version that this client saw, and its token
        self.answers = 0
        self.stopping = False

    async def run(self, cluster_file):
        async with dfs.connect(cluster_file) as store:
            while not self.stopping:
                await self.call(store)
                await trio.sleep(self.random.uniform(0, 0.04))

    async def call(self, store):
        key, kind = self.random.choice(KEYS), self.random.choice(KINDS)
        token = None if kind != "create" and self.random.random() < 0.3 else next(self.tokens)
        what, condition = (kind, key, token), {"if_absent": True} if kind == "create" else {}
        if kind == "lookup" or (kind == "swap" and key not in self.versions):
            what = ("lookup", key)
        elif kind == "swap":
            version, expected = self.versions[key]
            what, condition = (*what, expected), {"if_version": version}
        called = trio.current_time()
        try:
            result = await self.send(store, what, condition)
        except ConditionFailed:
            result = "EEXIST" if kind == "create" else "ESTALE"
        except DfsError as e:
            if not e.outcome_unknown:
                return  # If the call took effect nevertheless, no order explains the history.
            result = UNKNOWN
        self.answers += result is not UNKNOWN
        self.history.append(RecordedCall(self.name, what, result, called, trio.current_time()))

    async def send(self, store, what, condition):
        kind, key, *tokens = what
        if kind == "lookup":
            entry = await store.get(key)
            if entry.value is None:
                return "ENOENT"
            result = token = int(entry.value.split()[0])
            assert entry.value == value_of(token)
        elif (token := tokens[0]) is None:
            await store.delete(key, **condition)
            return OK
        else:
            entry, result = await store.put(key, value_of(token), **condition), OK
        self.versions[key] = entry.version, token
        return result


async def progress(clients):
    """Wait until every client has got some more answers."""
    wanted = {client: client.answers + CALLS_BETWEEN_FAULTS for client in clients}
    with trio.fail_after(PROGRESS_TIMEOUT):
        while any(client.answers < answers for client, answers in wanted.items()):  # noqa: ASYNC110
            await trio.sleep(0.01)


async def leader_of(store, volume_id):
    """The name of the node that leads a volume."""
    with trio.fail_after(PROGRESS_TIMEOUT):
        while True:
            for node in store.cluster.get_map().nodes:
                try:
                    (status,), _ = await store.cluster.rpc.call(
                        node.metadata_addr, "node.status", timeout=10
                    )
                except Unreachable, DeadlineExceeded:  # It is slow, or has just been restarted.
                    continue
                if (volume_id, node.number) in {row[::2] for row in status["volumes"]}:
                    return node.name
            await trio.sleep(0.1)


async def record_history(cluster, seed, victims):
    """Run the clients while each of `victims` ("leader", "follower" or "all") is killed in turn."""
    random, tokens, history = Random(seed), count(1), []
    cluster_file = cluster.dir / "cluster.json"
    clients = [Client(f"client{n}", random, tokens, history) for n in range(CLIENTS)]
    await trio.to_thread.run_sync(cluster.dfs, "kv", "upgrade")
    async with dfs.connect(cluster_file) as store, trio.open_nursery() as nursery:
        keyspace = await store.create_keyspace(b"strict/", "strict")
        volumes = {info.name: info.volume_id for info in await list_volumes(store.cluster)}
        for client in clients:
            nursery.start_soon(client.run, cluster_file)
        await progress(clients)
        for victim in victims:
            leader = await leader_of(store, volumes[keyspace.volume])
            follower = random.choice([node for node in cluster.nodes if node != leader])
            for node in {"leader": [leader], "follower": [follower], "all": cluster.nodes}[victim]:
                await trio.to_thread.run_sync(cluster.kill, node, ("metadata",))
            if victim != "all":
                await progress(clients)
            await trio.to_thread.run_sync(cluster.up)
            await progress(clients)
        for client in clients:
            client.stopping = True
    return history


def with_stale_read(history):
    """The history, but the last read returns the first value that was written to its key."""
    read = max((call for call in history if call.what[0] == "lookup"), key=lambda c: c.called)
    writes = (call for call in history if call.result == OK and call.names == read.names)
    oldest = next(call.what[2] for call in writes if call.what[2] is not None)
    return [replace(call, result=oldest) if call is read else call for call in history]


def judge(history, seed):
    verdict = check(history)
    assert (verdict.violations, verdict.undecided) == ((), 0), f"seed {seed}"
    results = Counter((call.what[0], call.result) for call in history)
    for kind, failure in (("swap", "ESTALE"), ("create", "EEXIST")):
        assert results[kind, OK]
        assert results[kind, failure]
    assert check(with_stale_read(history)).violations


@pytest.mark.full
async def test_history_is_linearizable_under_kills(cluster):
    judge(await record_history(cluster, 0, ("leader", "follower", "all")), 0)


@pytest.mark.slow
@pytest.mark.sweep([1])
async def test_long_history_is_linearizable_under_kills(cluster, seed):
    victims = Random(seed).choices(("leader", "leader", "follower", "all"), k=25)
    judge(await record_history(cluster, seed, victims), seed)
