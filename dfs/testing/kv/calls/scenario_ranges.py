"""Programs use the groups of an ordered keyspace as queues, and scan ranges of them under faults.

Each key is written once, and may then be deleted or expire. The replicas of a group are cut off,
paused and killed in turns, so that they differ when a scan asks them. Meanwhile a node may replace
one of them. The oracle sees only calls and results.

    R1  A scan returns written keys of its range, in order, each once, and at most its limit.
    R2  A quorum scan skips no key that a quorum had before it began and that is still there. It
        ends before its limit only at the end of its range.
    R3  A quorum scan returns no key that was deleted or had expired before it began.
    R4  Without faults, scans succeed at every level.
"""

import contextlib
import math
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any

import trio

from dfs.client.keys.store import KeyStore
from dfs.client.kv import Entry, partition_of_key
from dfs.cluster.formats import ORDERED
from dfs.cluster.keyspaces import (
    ACTIVE,
    COUNTER,
    LEVELS,
    LWW,
    SET,
    SIBLINGS,
    Keyspace,
    KeyspaceCatalog,
)
from dfs.cluster.map import METADATA
from dfs.errors import DfsError, InvalidArgument
from dfs.metadata.kv.keyspaces import ranges
from dfs.metadata.kv.scan import Scanner
from dfs.testing.clusters.changing_cluster import member
from dfs.testing.clusters.chunk_cluster import SimClock
from dfs.testing.kv.calls.keyspace_cluster import KeyspaceCluster, KeyspaceHost
from dfs.testing.kv.calls.pausing_network import PausingNetwork
from dfs.testing.kv.oracle import KvViolation
from dfs.testing.simulator.seeded import run_judged
from dfs.testing.simulator.wrapping import Wrapper, wrapped
from dfs.wire.methods.reg_rpc import SpanReply

NAME = "ranges"
GROUPS = (b"q/a/", b"q/a\xff/")
PROGRAMS, CALLS = 3, 60
TTL = 6.0  # seconds
SKEW = 2.0  # seconds by which an expiry may be early or late
WAIT_TIMEOUT = 300.0  # seconds


def _without_stops(real: Any, replies: list[SpanReply], reverse: bool) -> Any:
    copies, _ = real([reply._replace(has_more=False) for reply in replies], reverse)
    return copies, real(replies, reverse)[1]


def _first_copy(real: Any, scanner: Scanner, copies: dict[bytes, list[bytes]], *rest: Any) -> Any:
    return real(scanner, {row: [*filter(None, found)][:1] for row, found in copies.items()}, *rest)


_BROKEN: dict[str, tuple[str, Wrapper]] = {
    "whole_replies": (
        "a round uses the rows beyond the point at which another replica has stopped",
        (ranges, "join", _without_stops),
    ),
    "first_copy": (
        "a scan trusts the first replica that has a row",
        (Scanner, "agree", _first_copy),
    ),
}
MUTANTS = {name: about for name, (about, _) in _BROKEN.items()}


@dataclass(slots=True)
class _KeyLife:
    """The value of a key, and the times that bound its life."""

    value: bytes
    stored: float = math.inf  # from when a quorum has it
    doomed: float = math.inf  # from when it may be gone
    gone: float = math.inf  # from when it must be gone


@dataclass(frozen=True, slots=True)
class _RangeQuery:
    """The arguments of one scan."""

    prefix: bytes
    start: bytes | None = None
    end: bytes | None = None
    reverse: bool = False
    limit: int | None = None

    def covers(self, key: bytes) -> bool:
        is_below_end = self.end is None or key < self.end
        return key.startswith(self.prefix) and key >= (self.start or b"") and is_below_end


class _RangeOracle:
    """Judges scans by the writes that were called before and during them."""

    def __init__(self) -> None:
        self.lives: dict[bytes, _KeyLife] = {}

    def judge(self, query: _RangeQuery, found: list[Entry], began: float, strong: bool) -> None:
        keys = [entry.key for entry in found]
        if keys != sorted({*keys}, reverse=query.reverse)[: query.limit]:
            raise KvViolation(f"R1: {query} returns {keys}")
        for entry in found:
            life = self.lives.get(entry.key)
            if life is None or entry.values != (life.value,) or not query.covers(entry.key):
                raise KvViolation(f"R1: {query} returns {entry.key!r} with {entry.values}")
            if strong and life.gone < began:
                raise KvViolation(f"R3: {query} returns {entry.key!r}, which is gone")
        for key, life in self.lives.items() if strong else ():
            is_there = life.stored < began and trio.current_time() < life.doomed
            is_passed = len(keys) != query.limit or (key < keys[-1]) != query.reverse
            if is_there and is_passed and query.covers(key) and key not in keys:
                raise KvViolation(f"R2: {query} skips {key!r} in {keys}")


class _RangeRun:
    """The programs and the faults of one seed."""

    def __init__(self, random: Random, network: PausingNetwork, cluster: KeyspaceCluster) -> None:
        self.random = random
        self.network = network
        self.cluster = cluster
        self.kind = random.choice((SIBLINGS, LWW, COUNTER, SET))
        self.deletes = random.choice((0.1, 0.25))
        self.oracle = _RangeOracle()

    async def play(self) -> None:
        keyspace = Keyspace(b"ordered!", ACTIVE, b"q/", self.kind, separator=b"/")
        for host in self.cluster.hosts:  # `create_keyspace` would scan all partitions twice.
            await self.ask(host, "kv.define", KeyspaceCatalog([keyspace]).encode(), b"")
        await trio.sleep(3)
        self.network.drop = self.random.choice((0.0, 0.0, 0.01))
        stores = [self.cluster.connect(f"client{n}") for n in range(PROGRAMS)]
        finished = trio.Event()
        async with trio.open_nursery() as faults:
            faults.start_soon(self.disturb, finished)
            if self.random.random() < 0.3:
                faults.start_soon(self.replace_replica)
            async with trio.open_nursery() as programs:
                for store in stores:
                    programs.start_soon(self.work, store)
            finished.set()
            self.network.drop = 0.0
        await trio.sleep(30)
        for level in LEVELS:
            query = _RangeQuery(self.random.choice(GROUPS), reverse=self.random.random() < 0.5)
            try:
                await self.scan(stores[0], query, level)
            except DfsError as e:
                raise KvViolation(f"R4: a scan at the level {level} fails: {e!r}") from e

    async def ask(self, host: KeyspaceHost, method: str, *args: Any) -> None:
        rpc = self.network.endpoint(f"operator{self.random.random()}")
        with trio.move_on_after(WAIT_TIMEOUT):
            while True:
                with contextlib.suppress(DfsError):
                    await rpc.call(host.address, method, args, timeout=2)
                    return
                await trio.sleep(0.2)
        raise KvViolation(f"R4: {host.name} keeps refusing {method}")

    # ----------------------------------------------------------------------------------- programs

    def some_key(self, group: bytes) -> bytes:
        return group + self.random.randbytes(self.random.choice((1, 2, 2)))

    async def work(self, store: KeyStore) -> None:
        random = self.random
        for _ in range(CALLS):
            await trio.sleep(random.random() * random.choice((0.01, 0.3)))
            group, choice = random.choice((GROUPS[0], *GROUPS)), random.random()
            try:
                if choice < self.deletes:
                    await self.delete(store)
                elif choice < 0.6:
                    await self.write(store, self.some_key(group))
                else:
                    level = random.choice(("quorum",) * 6 + LEVELS)
                    await self.scan(store, self.some_query(group), level)
            except InvalidArgument as e:
                raise KvViolation(f"R4: a valid call is refused: {e!r}") from e
            except DfsError:
                continue  # The oracle expects nothing of a call that has failed.

    async def write(self, store: KeyStore, key: bytes) -> None:
        if key in self.oracle.lives:
            return
        ttl = self.random.choice((math.inf,) * 5 + (TTL,))
        value = b"%d" % (len(self.oracle.lives) + 1)
        life = self.oracle.lives[key] = _KeyLife(value, doomed=trio.current_time() + ttl - SKEW)
        if self.kind == COUNTER:
            await store.increment(key, int(value), ttl=ttl)
        elif self.kind == SET:
            await store.add(key, value, ttl=ttl)
        else:
            await store.put(key, value, ttl=ttl)
        life.stored = trio.current_time()
        # A paused coordinator may start the time to live of its attempt much later.
        life.gone = life.stored + ttl + SKEW + store.timeout

    async def delete(self, store: KeyStore) -> None:
        lives = self.oracle.lives
        if stored := [key for key, x in lives.items() if x.stored < math.inf == x.doomed]:
            key = self.random.choice((min(stored), max(stored), self.random.choice(stored)))
            lives[key].doomed = trio.current_time()
            await store.delete(key)
            lives[key].gone = trio.current_time()

    def some_query(self, group: bytes) -> _RangeQuery:
        random = self.random
        low, high = sorted((self.some_key(group), self.some_key(group)))
        start = random.choice((None, None, low))
        end = random.choice((None, None, high))
        return _RangeQuery(group, start, end, random.random() < 0.5, random.choice((1, 3, 6, None)))

    async def scan(self, store: KeyStore, query: _RangeQuery, level: str) -> None:
        began = trio.current_time()
        cursor = b""
        found = list[Entry]()
        size = self.random.choice((2, 4, 100))
        while len(found) != query.limit:
            entries, cursor = await store.page(
                query.prefix, cursor, min(size, (query.limit or 1000) - len(found)),
                start=query.start, end=query.end, reverse=query.reverse, level=level,
            )  # fmt: skip
            found += entries
            if not cursor:
                break
        self.oracle.judge(query, found, began, strong=level in ("quorum", "all"))

    # ------------------------------------------------------------------------------------- faults

    def replicas(self) -> tuple[int, ...]:
        return self.cluster.newest.read_replicas(METADATA, partition_of_key(GROUPS[0]))

    async def disturb(self, finished: trio.Event) -> None:
        """Faults follow each other at once, so that scans meet a replica that has missed writes."""
        random = self.random
        network = self.network
        while not finished.is_set():
            host = self.cluster.machines.get(random.choice(self.replicas()))
            kind = random.choice(("cut", "cut", "crash", "pause"))
            seconds = random.uniform(0.3, 3)
            if host is None:
                await trio.sleep(seconds)
                continue
            others = [other.name for other in self.cluster.hosts if other is not host]
            if kind == "crash":
                host.crash()
            elif kind == "pause":
                network.pause(host.name, seconds)
            else:
                network.partition([[host.name], others])
            await trio.sleep(seconds)
            network.heal()
            if not host.up:
                await host.start()

    async def replace_replica(self) -> None:
        cluster = self.cluster
        rpc = self.network.endpoint("membership")
        await trio.sleep(self.random.uniform(0, 8))
        old = cluster.newest
        number = len(cluster.machines) + 1
        leaving = self.random.choice(self.replicas())
        nodes = [*(node for node in old.nodes if node.number != leaving), member(number)]
        new = old.begin(nodes, leaving=(leaving,))
        with trio.move_on_after(WAIT_TIMEOUT):
            while cluster.newest.epoch < new.epoch:
                with contextlib.suppress(DfsError):
                    await cluster.propose(rpc, new)
                await trio.sleep(0.5)
            await cluster.add_machine(number)
            while True:
                await trio.sleep(1)
                if not cluster.newest.transition:
                    return
        raise KvViolation("R4: a replica of the group is never replaced")


async def _play(seed: int) -> None:
    random = Random(seed)
    network = PausingNetwork(Random(random.random()), SimClock(), reorder=0.05)
    async with network, trio.open_nursery() as nursery:
        cluster = KeyspaceCluster(seed, network, nursery, random.choice((3, 4, 5)))
        await cluster.start()
        await _RangeRun(random, network, cluster).play()
        nursery.cancel_scope.cancel()


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    with wrapped([_BROKEN[mutant][1]] if mutant else []):
        return run_judged(
            partial(_play, seed), seed=seed, name=NAME, wanted=(KvViolation,), oldest_format=ORDERED
        )
