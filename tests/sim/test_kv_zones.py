"""Clients in several zones use `local-quorum` while zones and single links are cut.

The oracle sees only the clients' results. Some nodes refuse the option `zone`, as 0.4 does.
"""

import contextlib
from dataclasses import replace
from random import Random

import pytest
import trio

from dfs.client.keys.store import open_store
from dfs.client.kv import partition_of_key
from dfs.cluster.map import METADATA, ClusterMap, ReplicationParams
from dfs.errors import ConfigError, DfsError, InvalidArgument, Unreachable
from dfs.testing.clusters.chunk_cluster import SimClock
from dfs.testing.clusters.whole_cluster import WholeCluster, whole_map
from dfs.testing.simulator.network import SimNetwork

PARDON = 8  # seconds after which a client no longer tries a failed node last
LAYOUTS = (("aabb", 3), ("abcde", 3), ("aaabbb", 5), ("aabbcc", 3))  # zones of the nodes, and N


@contextlib.asynccontextmanager
async def zoned_cluster(random, zones, copies):
    base, half = whole_map(len(zones)), copies // 2 + 1
    nodes = [replace(node, zone=zones[node.number - 1]) for node in base.nodes]
    params = ReplicationParams(n=copies, w=half, r=half, pw=half)
    zoned = ClusterMap.create(base.cluster_id, nodes, params=params)
    async with SimNetwork(random, SimClock()) as network, trio.open_nursery() as nursery:
        world = WholeCluster(random, network, nursery, len(zones), zoned)
        await world.start()
        yield world
        nursery.cancel_scope.cancel()


class ZonedClient:
    """It reaches no node in `unreachable`. With `sends_zone` false, it is the mutant."""

    def __init__(self, world, store, old_nodes, *, sends_zone):
        self.world, self.store, self.unreachable = world, store, set()
        self.nodes = {node.number for node in world.map.nodes if node.zone == store.zone}
        self.written = {}  # key -> the last acknowledged value; values only grow
        numbers = {node.metadata_addr: node.number for node in world.map.nodes}
        send = store.cluster.rpc.call

        async def call(address, method, args=(), data=b"", **more):
            if numbers[address] in self.unreachable:
                raise Unreachable("the link is cut")
            if args and isinstance(args[-1], dict) and "zone" in args[-1]:
                if not sends_zone:
                    args = (*args[:-1], {k: v for k, v in args[-1].items() if k != "zone"})
                elif numbers[address] in old_nodes:
                    raise InvalidArgument("unknown option 'zone'")
            return await send(address, method, args, data, **more)

        store.cluster.rpc.call = call

    async def use(self, key, value, *, is_alone):
        """Read and write a key, and return the names of the broken rules."""
        replicas = {*self.world.map.read_replicas(METADATA, partition_of_key(key))}
        local = replicas & self.nodes
        options = {} if key.startswith(b"local/") else {"level": "local-quorum"}
        try:
            read = await self.store.get(key, **options)
            write = await self.store.put(key, value, context=read.context, **options)
        except DfsError:
            may_fail = self.unreachable or (is_alone and not local)
            return set() if may_fail else {"available"}
        broken, members = set(), local or replicas
        if 2 * len(members & {*write.info["acked"]}) <= len(members):
            broken.add("quorum")
        if max(read.values, default=b"") < self.written.get(key, b""):
            broken.add("fresh")
        if local and not self.unreachable and write.info["coordinator"] not in local:
            broken.add("nearest")
        self.written[key] = value
        return broken


async def broken_rules(seed, rounds, *, sends_zone=True):
    random, broken = Random(seed), set()
    zones, copies = LAYOUTS[seed % len(LAYOUTS)]
    numbers = range(1, len(zones) + 1)
    old_nodes = set(random.sample(numbers, random.choice((0, 2))))
    async with zoned_cluster(random, zones, copies) as world, contextlib.AsyncExitStack() as stack:
        clients = {}
        for zone in "ab":
            opening = open_store(world.connect(zone), timeout=3, zone=zone)
            store = await stack.enter_async_context(opening)
            clients[zone] = ZonedClient(world, store, old_nodes, sends_zone=sends_zone)
        await store.create_keyspace(b"local/", level="local-quorum")
        for number in range(rounds):
            zone = random.choice("ab")
            client, is_alone = clients[zone], random.random() < 0.4
            if is_alone:
                near = [f"m{node}" for node in client.nodes]
                far = [f"m{node}" for node in numbers if node not in client.nodes]
                world.network.partition([[zone, *near], far])
            elif random.random() < 0.7:  # Another zone coordinates, and one local node lags.
                client.unreachable = client.nodes
                world.network.isolate(f"m{random.choice(sorted(client.nodes))}")
            for prefix in ("local/", "plain/"):
                for name in range(3):
                    key = f"{prefix}{zone}{name}".encode()
                    broken |= await client.use(key, b"%04d" % number, is_alone=is_alone)
            client.unreachable = set()
            world.network.heal()
            await trio.sleep(PARDON)
    return broken


async def test_local_quorum_is_a_quorum_of_the_clients_zone():
    assert await broken_rules(0, 4) == set()


@pytest.mark.slow
@pytest.mark.sweep(range(1, 13))
async def test_local_quorum_holds_in_every_layout(seed):
    assert await broken_rules(seed, 10) == set()


@pytest.mark.full
async def test_the_oracle_detects_a_quorum_in_the_coordinators_zone():
    for seed in range(8):
        if "quorum" in await broken_rules(seed, 4, sends_zone=False):
            return
    pytest.fail("no seed detects the mutant")


@pytest.mark.full
async def test_the_zone_is_chosen_or_that_of_the_machine_and_must_exist():
    async with zoned_cluster(Random(1), "aabb", 3) as world:
        cluster = world.connect("client")
        for here, chosen, zone in (({3, 4}, "", "b"), ({3}, "a", "a"), ({1, 3}, "", "")):
            cluster.is_here = lambda node, here=here: node.number in here
            async with open_store(cluster, zone=chosen) as store:
                assert store.zone == zone
                written = await store.put(b"k", b"v", level="local-quorum")
                assert zone or len(written.info["acked"]) >= 2
                assert [e.key async for e in store.scan(level="local-quorum")] == [b"k"]
        with pytest.raises(ConfigError, match=r"no zone 'c'.* one of a, b"):
            async with open_store(cluster, zone="c"):
                pass
