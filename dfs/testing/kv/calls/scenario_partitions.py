"""Four to nine whole nodes split for up to days, and real clients write on both sides.

The larger side marks the other nodes out if it may, deletes keys, lets counters expire, and purges
the tombstones. The smaller side writes at weak levels, also to keys of which it has no replica.
Both sides write the same plain keys, sets, counters and last-writer-wins keys. Nodes restart, and
an operator drops hints. Clients keep writing while the sides meet. Only calls and results are
judged. Each increment is another power of four, so a sum shows its increments like members.

    P1  At the level `one`, both sides accept every write.
    P2  Every acknowledged write is readable afterwards, without an operator. An increment counts
        once, and the last put or delete of a last-writer-wins key wins.
    P3  What the larger side has deleted, or has seen expire, stays gone.
    P4  Only deleted values are kept for the operator, and all copies are handed over in the end.
    P5  A node warns of the values that it keeps, and an operator can restore them.
"""

from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count
from random import Random
from typing import Any

import trio

from dfs.base.ids import CLUSTER_SPACE
from dfs.client.keys.store import KeyStore
from dfs.client.kv import BLIND, Entry, Options
from dfs.cluster.changes.mark_out import RULES
from dfs.cluster.formats import ORDERED
from dfs.cluster.keyspaces import COUNTER, LWW, SET
from dfs.cluster.map import METADATA
from dfs.cluster.settings import KEY, ClusterSettings
from dfs.daemon.workers import Worker
from dfs.errors import DfsError
from dfs.testing.clusters.chunk_cluster import SimClock
from dfs.testing.kv.calls.keyspace_cluster import KeyspaceCluster, KeyspaceHost
from dfs.testing.kv.calls.partition_mutants import BROKEN
from dfs.testing.kv.oracle import KvViolation
from dfs.testing.simulator.network import SimNetwork
from dfs.testing.simulator.seeded import run_judged
from dfs.testing.simulator.wrapping import wrapped

NAME = "partitions"
MUTANTS = {name: about for name, (about, _) in BROKEN.items()}
HOUR = 3600.0
DURATIONS = ((25.0, 5.0), (4.0,), (50.0, 5.0, 25.0), (0.0,), (25.0, 5.0))  # hours between writes
OUT_AFTER = 10.0  # seconds
PATIENCE = 300.0  # seconds for anything that is awaited
KEYS = 6  # of each kind
MAX_INCREMENTS = 31  # of one counter
SMALL, LARGE = "small", "large"  # the clients of the two sides
KINDS = {b"carts/": SET, b"votes/": COUNTER, b"notes/": LWW}
WEAK: tuple[Options, ...] = ({"level": "local-quorum"}, {"w": 2, "pw": 0, "pr": 0})


async def _until(rule: str, obstacle: Callable[[], Awaitable[Any]]) -> None:
    """Wait until `obstacle` neither fails nor returns a text."""
    deadline = trio.current_time() + PATIENCE
    pause = 0.5
    while True:
        try:
            text = await obstacle()
        except DfsError as e:
            text = repr(e)
        if not isinstance(text, str) or not text:
            return
        if trio.current_time() > deadline:
            raise KvViolation(f"{rule}: {text}")
        await trio.sleep(pause := min(1.5 * pause, 20.0))


def _increments(key: bytes, total: int) -> set[bytes]:
    """A name for each increment in the sum of a counter."""
    counts = [total >> 2 * number & 3 for number in range(MAX_INCREMENTS + 1)]
    if max(counts) > 1:
        raise KvViolation(f"P2: {key!r} counts an increment twice: {counts}")
    return {b"%b +%d" % (key, 4**number) for number, times in enumerate(counts) if times}


def _values(entry: Entry) -> set[bytes]:
    if entry.type == COUNTER:
        return _increments(entry.key, int(entry.value or 0))
    return set(entry.values)


class _Run:
    """One partition, and what its clients were told."""

    def __init__(self, random: Random, network: SimNetwork, cluster: KeyspaceCluster) -> None:
        self.random = random
        self.network = network
        self.cluster = cluster
        hosts = cluster.hosts
        self.island = random.sample(hosts, random.choice((1, 1, (len(hosts) - 1) // 2)))
        self.mainland = [host for host in hosts if host not in self.island]
        self.clients = {name: cluster.connect(name) for name in (SMALL, LARGE)}
        self.operator = network.endpoint("operator")
        self.numbers = count()
        self.values: dict[bytes, set[bytes]] = defaultdict(set)  # acknowledged
        self.deleted: set[bytes] = set()
        self.increments = Counter[bytes]()  # that have begun
        self.winners: dict[bytes, tuple[bytes, ...]] = {}  # of the contested keys
        self.beaten: set[bytes] = set()

    async def ask(self, host: KeyspaceHost, method: str, *args: Any) -> Any:
        return (await self.operator.call(host.address, method, args, timeout=30))[0]

    async def play(self, durations: tuple[float, ...]) -> None:
        random = self.random
        await self.prepare()
        sides = (SMALL, self.island), (LARGE, self.mainland)
        self.network.partition([[name, *(host.name for host in hosts)] for name, hosts in sides])
        await self.write_on_both_sides(must_succeed=False)
        await trio.sleep(2 * OUT_AFTER)
        await self.write_on_both_sides(must_succeed=True)
        if len(self.island) <= RULES.most(len(self.cluster.hosts)):
            await _until("P1", self.not_marked_out)
        await self.delete_old_values()
        await self.contest()
        for hours in durations:
            await self.pass_hours(hours)
            await self.write_on_both_sides(must_succeed=True)
            await self.contest()
        if random.random() < 0.3:
            await self.drop_hints()
        if random.random() < 0.3:
            (host := random.choice(self.island)).crash()
            await host.start()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(self.write_on_both_sides, must_succeed=False))
            await trio.sleep(random.random())
            self.network.heal()
        await _until("P2", self.missing)
        await _until("P4", self.unsettled)
        await _until("P2", self.missing)
        await self.restore_doubtful()
        await _until("P5", self.missing)

    async def prepare(self) -> None:
        first = self.cluster.hosts[0]
        client = self.clients[LARGE]
        settings = ClusterSettings(OUT_AFTER).encode()
        await self.ask(first, "kv.put", CLUSTER_SPACE, KEY, settings, None, {})
        for prefix, kind in KINDS.items():
            await client.create_keyspace(prefix, kind, level="one")
        await trio.sleep(3)
        for number in range(KEYS):
            await client.add(b"carts/%d" % number, b"old cart %d" % number, level="all")
            await client.put(b"plain/%d" % number, b"old value %d" % number, level="all")
            await self.increment(client, b"votes/%d" % number, {"level": "all"})
            await client.put(key := b"notes/key %d" % number, key, level="all")
            self.winners[key] = (key,)

    async def write_on_both_sides(self, *, must_succeed: bool) -> None:
        async with trio.open_nursery() as nursery:
            for side in (SMALL, SMALL, SMALL, LARGE):
                nursery.start_soon(self.program, self.clients[side], must_succeed)

    async def program(self, client: KeyStore, must_succeed: bool) -> None:
        random = self.random
        for _ in range(4):
            await trio.sleep(random.random() * 0.5)
            options: Options = random.choice(WEAK) if random.random() < 0.15 else {"level": "one"}
            try:
                await self.write(client, options)
            except DfsError as e:
                if must_succeed and options not in WEAK:
                    raise KvViolation(f"P1: a write at the level one fails: {e!r}") from e

    async def write(self, client: KeyStore, options: Options) -> None:
        prefix, value = self.random.choice((b"plain/", *KINDS)), b"%d" % next(self.numbers)
        key = prefix + b"%d" % self.random.randrange(KEYS)
        if prefix == b"votes/":
            await self.increment(client, key, options)
            return
        if prefix == b"carts/":
            await client.add(key, value, **options)
        elif prefix == b"notes/":
            await client.put(key := prefix + value, value, **options)
        else:
            await client.put(key, value, context=BLIND, **options)
        self.values[key].add(value)

    async def increment(self, client: KeyStore, key: bytes, options: Options) -> None:
        if self.increments[key] < MAX_INCREMENTS:
            amount = 4 ** self.increments[key]
            self.increments[key] += 1
            await client.increment(key, amount, **options)
            self.values[key] |= _increments(key, amount)

    async def contest(self) -> None:
        """Either side puts or deletes some last-writer-wins keys, one call after the other."""
        random = self.random
        for key in random.sample(sorted(self.winners), 2):
            client = self.clients[random.choice((SMALL, LARGE))]
            value = b"%d" % next(self.numbers)
            self.beaten.update(self.winners[key])
            self.winners[key] = random.choice(((value,), ()))
            call = (
                partial(client.put, key, value)
                if self.winners[key]
                else partial(client.delete, key)
            )
            try:
                await call(level="one")
            except DfsError as e:
                raise KvViolation(f"P1: a write at the level one fails: {e!r}") from e

    async def delete_old_values(self) -> None:
        """Delete keys as the larger side sees them. A key without a quorum there stays."""
        client = self.clients[LARGE]
        prefixes = (b"plain/", b"carts/", b"votes/")
        for key in [prefix + b"%d" % number for prefix in prefixes for number in range(KEYS)]:
            try:
                entry = await client.get(key, level="quorum")
            except DfsError:
                continue
            if entry.type == COUNTER and self.random.random() < 0.5:
                gone = _increments(key, await client.increment(key, 0, ttl=0.1, level="quorum"))
                await trio.sleep(1)
                if (await client.get(key, level="quorum")).values:
                    raise KvViolation(f"P3: {key!r} has outlived its time to live")
            else:
                delete = partial(client.delete, key, context=entry.context, level="quorum")
                await _until("P1", delete)
                gone = _values(entry)
            self.values[key] -= gone
            self.deleted |= gone

    async def pass_hours(self, hours: float) -> None:
        """The nodes' clocks jump, and the workers that wait for that time run."""
        for host in self.cluster.hosts:
            host.clock.offset += hours * HOUR
        await trio.sleep(5)
        for host in self.cluster.hosts:
            assert host.node is not None  # Nodes crash only afterwards.
            for worker in host.node.workers:
                if isinstance(worker, Worker) and worker.name in ("tombstones", "anti-entropy"):
                    worker.wake()
        await trio.sleep(5)

    async def drop_hints(self) -> None:
        for host in self.island:
            for target in (await self.ask(host, "hints.list"))[0]:
                await _until("P4", partial(self.ask, host, "hints.drop", target["node"]))

    async def restore_doubtful(self) -> None:
        for host in self.cluster.hosts:
            (values,) = await self.ask(host, "hints.doubtful", b"")
            (status,) = await self.ask(host, "node.status")
            if bool(values) != ("KEYS_DOUBTFUL" in dict(status["problems"])):
                raise KvViolation(f"P5: {host.name} keeps {values}, and says {status['problems']}")
            await self.ask(host, "hints.resolve", tuple(kept["id"] for kept in values), True)
            for kept in values:
                if kept["value"] in self.beaten:  # It competes with the other values of its key.
                    self.winners.pop(kept["key"], None)
                    continue
                self.deleted.discard(kept["value"])
                self.values[kept["key"]].add(kept["value"])

    async def not_marked_out(self) -> str:
        newest = self.cluster.newest
        is_done = len(newest.out(METADATA)) == len(self.island) and not newest.phase(METADATA)
        return "" if is_done else "the smaller side is not marked out"

    async def missing(self) -> str:
        """Describe an acknowledged write that a read lacks. A deleted value fails at once."""
        client = self.clients[LARGE]
        text = ""
        for key, wanted in sorted(self.values.items()):
            found = _values(await client.get(key, level="all"))
            if back := found & self.deleted:
                raise KvViolation(f"P3: {key!r} has the deleted values {sorted(back)} again")
            if lost := wanted - found:
                text = f"{key!r} lacks the acknowledged values {sorted(lost)}"
        for key, winner in self.winners.items():
            if (values := (await client.get(key, level="all")).values) != winner:
                text = f"{key!r} has {values}, and not the last write {winner}"
        return text

    async def unsettled(self) -> str:
        newest = self.cluster.newest
        if newest.out(METADATA) or newest.phase(METADATA):
            return "the smaller side is not back in"
        for host in self.cluster.hosts:
            for kept in (await self.ask(host, "hints.doubtful", b""))[0]:
                if kept["value"] not in self.deleted | self.beaten:
                    raise KvViolation(
                        f"P4: {host.name} doubts a value that was not deleted: {kept}"
                    )
            (status,) = await self.ask(host, "node.status")
            if status["sync"]["hints"] or status["sync"]["waiting_partitions"]:
                return f"{host.name} has work left: {status['sync']}"
        return ""


async def _play(seed: int) -> None:
    random = Random(seed)
    network = SimNetwork(Random(random.random()), SimClock())
    async with network, trio.open_nursery() as nursery:
        cluster = KeyspaceCluster(seed, network, nursery, 4 + seed % 6)
        await cluster.start()
        await _Run(random, network, cluster).play(DURATIONS[seed % len(DURATIONS)])
        nursery.cancel_scope.cancel()


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    with wrapped([BROKEN[mutant][1]] if mutant else []):
        return run_judged(
            partial(_play, seed), seed=seed, name=NAME, wanted=(KvViolation,), oldest_format=ORDERED
        )
