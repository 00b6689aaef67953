"""Written schedules for the mutants of the scenario `keyspaces` that random faults rarely expose.

The scenario's oracle judges the calls, so a story also shows that the oracle detects its mutant.
"""

import contextlib
import math
from random import Random

import trio

from dfs.client.kv import BLIND, partition_of_key
from dfs.cluster.keyspaces import (
    ACTIVE,
    ADD,
    COUNTER,
    DELETE,
    INCREMENT,
    LWW,
    PUT,
    REMOVE,
    SET,
    SIBLINGS,
    Keyspace,
    KeyspaceCatalog,
)
from dfs.cluster.map import METADATA
from dfs.errors import AlreadyExists, DfsError, InvalidArgument
from dfs.testing.clusters.chunk_cluster import SimClock
from dfs.testing.kv.calls.keyspace_cluster import KeyspaceCluster, OffsetClock
from dfs.testing.kv.calls.keyspace_oracle import SeenWrites, TypedKeyOracle
from dfs.testing.kv.calls.pausing_network import PausingNetwork
from dfs.testing.kv.calls.scenario_keyspaces import DAYS
from dfs.testing.kv.oracle import KvViolation

KEY = b"k/1"


class ReplyLosingNetwork(PausingNetwork):
    """Loses the first reply that acknowledges a write of the client `victim`."""

    victim = coordinator = None

    def lose_reply(self, victim):
        """Return an event that is set at the loss; `coordinator` is then the reply's sender."""
        self.victim, self._lost = victim, trio.Event()
        return self._lost

    def _arrive(self, source, target, label, fn, args):
        if (target.name, label) == (self.victim, "kv.put="):
            self.victim, self.coordinator = None, source.name
            self._lost.set()
        else:
            super()._arrive(source, target, label, fn, args)


class KeyStage:
    """Three nodes, and one key whose calls the oracle judges."""

    def __init__(self, cluster, network, kind):
        self.cluster, self.network = cluster, network
        self.oracle = TypedKeyOracle(KEY, kind)
        numbers = cluster.newest.read_replicas(METADATA, partition_of_key(KEY))
        self.replicas = [cluster.machines[number] for number in numbers]

    def now(self):
        return self.cluster.clock.time_ns() / 1e9

    def connect(self, name, *, through=None, clock_offset=0.0):
        """A new client, which reaches only the nodes `through` if they are given."""
        for host in self.replicas:
            if through and host not in through:
                self.cut(name, host.name)
        return self.cluster.connect(name, OffsetClock(clock_offset))

    def cut(self, one, other):
        self.network.block(one, other)
        self.network.block(other, one)

    async def write(self, operation, value, call, *, seen=None, ttl=math.inf, strong=True):
        """Await `call`, and record it with its outcome."""
        write = self.oracle.begin_write(operation, value, ttl, seen, self.now(), strong=strong)
        try:
            await call
        except DfsError as error:
            self.oracle.end_write(write, self.now(), error)
            raise
        self.oracle.end_write(write, self.now(), None)

    async def read(self, store, level="quorum", *, converged=False):
        """Check a read, and return its context and the writes that the context stands for."""
        start = self.oracle.begin_read(self.now(), converged=converged)
        entry = await store.get(KEY, level=level)
        return entry.context, self.oracle.end_read(start, entry, self.now(), strong=True)


@contextlib.asynccontextmanager
async def staged(kind, seed):
    """Yield a stage for a story. Afterwards, heal the network and check what all replicas have."""
    network = ReplyLosingNetwork(Random(seed), SimClock())
    async with network, trio.open_nursery() as nursery:
        cluster = KeyspaceCluster(seed, network, nursery, 3)
        await cluster.start()
        operator = cluster.connect("operator")
        catalog = KeyspaceCatalog([Keyspace(bytes(8), ACTIVE, b"k/", kind)]).encode()
        await trio.sleep(3)
        for host in cluster.hosts:
            await operator.cluster.rpc.call(host.address, "kv.define", (catalog, b""), timeout=2)
        await trio.sleep(5)
        stage = KeyStage(cluster, network, kind)
        yield stage
        network.heal()
        await trio.sleep(5)
        await stage.read(operator, "all", converged=True)
        nursery.cancel_scope.cancel()


async def the_reply_to_an_increment_is_lost(seed):
    async with staged(COUNTER, seed) as stage:
        store, lost = stage.connect("client"), stage.network.lose_reply("client")
        with contextlib.suppress(DfsError):
            await stage.write(INCREMENT, b"1", store.increment(KEY))
        assert lost.is_set()


async def a_counter_is_deleted_beside_an_increment(seed):
    async with staged(COUNTER, seed) as stage:
        store = stage.connect("client")
        await stage.write(INCREMENT, b"1", store.increment(KEY))
        context, seen = await stage.read(store)
        await stage.write(INCREMENT, b"4", store.increment(KEY, 4))
        await stage.write(DELETE, b"", store.delete(KEY, context=context), seen=seen)


async def an_old_counter_gets_a_time_to_live(seed):
    async with staged(COUNTER, seed) as stage:
        store = stage.connect("client")
        await stage.write(INCREMENT, b"1", store.increment(KEY))
        await stage.write(INCREMENT, b"4", store.increment(KEY, 4, ttl=600), ttl=600)
        stage.oracle.writes[-1].names_ttl = True


async def each_increment_has_a_time_to_live(seed):
    async with staged(COUNTER, seed) as stage:
        store = stage.connect("client")
        for amount in (1, 4):
            call = store.increment(KEY, amount, ttl=600 * amount)
            await stage.write(INCREMENT, b"%d" % amount, call, ttl=600 * amount)
            stage.oracle.writes[-1].names_ttl = True


async def an_increment_is_repeated_on_the_other_side_of_a_partition(seed):
    async with staged(COUNTER, seed) as stage:
        alone, *others = stage.replicas
        for other in others:
            stage.cut(alone.name, other.name)
        first = stage.connect("first", through=[alone])
        call = first.increment(KEY, request_id="order", level="one")
        await stage.write(INCREMENT, b"1", call, strong=False)
        await stage.connect("second", through=others).increment(KEY, request_id="order")


async def a_request_id_is_used_for_another_amount(seed):
    async with staged(COUNTER, seed) as stage:
        store = stage.connect("client")
        await stage.write(INCREMENT, b"1", store.increment(KEY, request_id="order"))
        with contextlib.suppress(InvalidArgument):
            await stage.write(INCREMENT, b"4", store.increment(KEY, 4, request_id="order"))


async def two_writers_put_the_same_value(seed):
    async with staged(SIBLINGS, seed) as stage:
        store = stage.connect("client")
        for _ in range(2):
            await stage.write(PUT, b"1", store.put(KEY, b"1", context=BLIND), seen=SeenWrites())


async def a_put_is_resent_to_another_node(seed):
    async with staged(SIBLINGS, seed) as stage, trio.open_nursery() as nursery:
        store, lost = stage.connect("client"), stage.network.lose_reply("client")
        nursery.start_soon(stage.write, PUT, b"1", store.put(KEY, b"1"))
        await lost.wait()


async def a_member_is_added_again_before_its_removal(seed):
    async with staged(SET, seed) as stage:
        store = stage.connect("client")
        await stage.write(ADD, b"m", store.add(KEY, b"m"))
        context, seen = await stage.read(store)
        await stage.write(ADD, b"m", store.add(KEY, b"m"))
        await stage.write(REMOVE, b"m", store.remove(KEY, b"m", context=context), seen=seen)


async def an_addition_is_resent_to_another_node_after_its_removal(seed):
    async with staged(SET, seed) as stage, trio.open_nursery() as nursery:
        adder, remover = stage.connect("adder"), stage.connect("remover")
        lost = stage.network.lose_reply("adder")
        nursery.start_soon(stage.write, ADD, b"m", adder.add(KEY, b"m"))
        await lost.wait()
        stage.cut("adder", stage.network.coordinator)
        stage.network.pause("adder", 1)
        context, seen = await stage.read(remover)
        await stage.write(REMOVE, b"m", remover.remove(KEY, b"m", context=context), seen=seen)


async def a_slow_clock_overwrites_a_value_that_its_coordinator_lacks(seed):
    async with staged(LWW, seed) as stage:
        behind, *others = stage.replicas
        for other in others:
            stage.cut(behind.name, other.name)
        first = stage.connect("first", through=others)
        await stage.write(PUT, b"1", first.put(KEY, b"1"))
        context, seen = await stage.read(first)
        second = stage.connect("second", through=[behind], clock_offset=-1800)
        call = second.put(KEY, b"2", context=context, level="one")
        await stage.write(PUT, b"2", call, seen=seen, strong=False)


async def a_plain_key_is_written_just_before_its_prefix_is_reserved(seed):
    async with staged(SIBLINGS, seed) as stage:
        creator, writer = stage.connect("creator"), stage.connect("writer")
        call, keys = creator.cluster.rpc.call, [b"race/1"]
        written = trio.Event()

        async def after_the_write(address, method, args=(), data=b"", **options):
            if method == "kv.define" and KeyspaceCatalog.decode(args[0]).find(b"race/"):
                if keys:
                    await writer.put(keys.pop(), b"v")
                    written.set()
                await written.wait()
            return await call(address, method, args, data, **options)

        creator.cluster.rpc.call = after_the_write
        with contextlib.suppress(AlreadyExists):
            await creator.create_keyspace(b"race/")
        assert written.is_set()
        if not (await writer.get(b"race/1")).values:
            raise KvViolation("T8: the plain key b'race/1' is lost")


async def a_coordinator_with_a_slow_clock_sets_an_expiry(seed):
    async with staged(SIBLINGS, seed) as stage:
        host = stage.replicas[0]
        store = stage.connect("client", through=[host])
        host.clock.offset = -DAYS
        await stage.write(PUT, b"1", store.put(KEY, b"1", ttl=600), ttl=600)
        host.clock.offset = 0.0


async def a_restarted_node_reaches_only_a_slow_clock(seed):
    async with staged(SIBLINGS, seed) as stage:
        host, slow, distant = stage.replicas
        slow.clock.offset = -DAYS
        host.crash()
        stage.cut(host.name, distant.name)
        await host.start()
        await trio.sleep(5)
        store = stage.connect("client", through=[host])
        with contextlib.suppress(DfsError):  # The node cannot know the time.
            call = store.put(KEY, b"1", context=BLIND, ttl=600)
            await stage.write(PUT, b"1", call, seen=SeenWrites(), ttl=600)
        slow.clock.offset = 0.0


# Mutant, and then its story and a piece of the violation that it must cause.
STORIES = {
    "resent_increment": (the_reply_to_an_increment_is_lost, "counts an increment twice"),
    "certain_failure": (the_reply_to_an_increment_is_lost, "has a value that was refused"),
    "old_total": (a_counter_is_deleted_beside_an_increment, "T3: the counter key"),
    "ignored_ttl": (an_old_counter_gets_a_time_to_live, "ignores the time to live"),
    "postponed_expiry": (each_increment_has_a_time_to_live, "ignores the time to live"),
    "counted_twins": (an_increment_is_repeated_on_the_other_side_of_a_partition, "increment twice"),
    "any_amount": (a_request_id_is_used_for_another_amount, "T2: the counter key"),
    "hidden_conflict": (two_writers_put_the_same_value, "hides a conflict"),
    "shown_attempts": (a_put_is_resent_to_another_node, "shows one call twice"),
    "removal_wins": (a_member_is_added_again_before_its_removal, "T2: the set key"),
    "second_addition": (an_addition_is_resent_to_another_node_after_its_removal, "T3: the set key"),
    "clock_only": (a_slow_clock_overwrites_a_value_that_its_coordinator_lacks, "T2: the lww key"),
    "single_scan": (a_plain_key_is_written_just_before_its_prefix_is_reserved, "T8:"),
    "own_clock": (a_coordinator_with_a_slow_clock_sets_an_expiry, "T4:"),
    "two_clocks": (a_restarted_node_reaches_only_a_slow_clock, "T4:"),
}
