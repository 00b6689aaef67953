"""Programs use keyspaces of every leaderless type, and are judged by their calls and results.

Real clients write siblings, last-writer-wins values, counters and sets, with expiry and sometimes
with a small quota. All clocks are a little wrong. Those of the clients, and that of one node, can
be wrong by days and can jump. Increments with a request ID are repeated by any program, at any time
and on either side. A run has four to nine nodes, and three parts:

1. A node may restart without one of its peers. Then the network splits, and the programs on both
   sides write at the level `one`, also on a side without a replica.
2. Nodes pause, crash and lose links or replies, often during a write. Meanwhile a node may join or
   replace another, and an operator creates, drops and creates a keyspace, racing with plain writes.
3. The faults end, and the replicas converge. A keyspace fills its quota, expires and is dropped.

    T1  A read returns only what was written. A call shows at most once, and so do all increments
        with one request ID, which is refused with another amount. A call that fails without
        `outcome_unknown` has no effect.
    T2  An acknowledged write disappears only if a call that may have seen it removed it. An
        addition thus wins over a concurrent removal. In a last-writer-wins keyspace, a write can
        lose against any other, except one that it has seen. Equal values do not replace each other.
    T3  What was removed or has expired stays gone. Only the expiry of a repeated increment does
        not apply to its first attempt.
    T4  No value expires early, and a counter expires no later than an increment has said.
    T5  No read returns an expired value.
    T6  Both sides of a partition accept writes. Without faults, calls succeed and replicas agree.
    T7  No node, not even one that is joining, treats a key of a keyspace as a plain key.
    T8  A new keyspace hides no plain key, and has no key of a dropped one.
    T9  A quota limits a keyspace. Expiry and dropping give the space back.

A *keyspace* gives a type to all keys with its prefix. A *plain* key is in no keyspace, and has the
type "". `keyspace_oracle` defines contexts, and strong and weak calls.
"""

import contextlib
import math
from collections.abc import Awaitable, Callable
from functools import partial
from itertools import count
from random import Random
from typing import Any

import trio

from dfs.base.ids import USER_SPACE
from dfs.client.kv import BLIND, Entry, partition_of_key
from dfs.cluster.formats import ORDERED
from dfs.cluster.keyspaces import (
    ACTIVE,
    ADD,
    COUNTER,
    DELETE,
    INCREMENT,
    LWW,
    OPERATIONS,
    PUT,
    REMOVE,
    SET,
    SIBLINGS,
    Keyspace,
    KeyspaceCatalog,
)
from dfs.cluster.map import METADATA
from dfs.errors import DfsError, InvalidArgument, NoQuorum, NotFound, QuotaExceeded, WrongKeyspace
from dfs.metadata.kv.keyspaces import ledger
from dfs.metadata.kv.replica import PREFIX
from dfs.testing.clusters.changing_cluster import member
from dfs.testing.clusters.chunk_cluster import SimClock
from dfs.testing.kv.calls.keyspace_cluster import KeyspaceCluster, KeyspaceHost, OffsetClock
from dfs.testing.kv.calls.keyspace_mutants import BROKEN
from dfs.testing.kv.calls.keyspace_oracle import (
    MAX_INCREMENTS,
    SeenWrites,
    TypedKeyOracle,
    TypedWrite,
)
from dfs.testing.kv.calls.pausing_network import PausingNetwork
from dfs.testing.kv.oracle import KvViolation
from dfs.testing.simulator.seeded import run_judged
from dfs.testing.simulator.wrapping import wrapped

NAME = "keyspaces"
MUTANTS = {name: about for name, (about, _) in BROKEN.items()}
KINDS = (SIBLINGS, LWW, COUNTER, SET)
NODES = (4, 4, 4, 5, 5, 6, 7, 8, 9)
PROGRAMS = 4
SPLIT_CALLS, CALLS = 3, 30  # of each program, in the first and in the second part
DAYS = 3 * 86400.0
WAIT_TIMEOUT = 300.0  # seconds for anything that is awaited
LIMITED = Keyspace(b"limited!", ACTIVE, b"limited/", SIBLINGS, ttl=15.0, quota=40_000)
FILLER = bytes(4000)


async def _until[T](
    rule: str, what: str, attempt: Callable[[], Awaitable[T]], within: float = WAIT_TIMEOUT
) -> T:
    """Repeat an attempt until it returns something true."""
    reason = ""
    pause = 0.2
    deadline = trio.current_time() + within
    while trio.current_time() < deadline:
        try:
            if result := await attempt():
                return result
        except DfsError as e:
            reason = f": {e!r}"
        await trio.sleep(min(pause := pause * 1.5, 10))
    raise KvViolation(f"{rule}: waited in vain until {what}{reason}")


class _Program:
    """A client, and the context of its last call for each key."""

    def __init__(self, run: _Run, name: str) -> None:
        self.run = run
        self.name = name
        self.random = run.random
        self.clock = OffsetClock(0.0)
        self.store = run.cluster.connect(name, self.clock)
        self.contexts: dict[bytes, tuple[bytes, SeenWrites]] = {}
        self.set_clock()

    def set_clock(self) -> None:
        self.clock.offset = self.random.choice((0.0, 0.3, -5.0, 5.0, 1800.0, -DAYS))

    async def read(self, oracle: TypedKeyOracle, level: str, *, converged: bool = False) -> None:
        start = oracle.begin_read(self.run.now(), converged=converged)
        entry = await self.store.get(oracle.key, level=level)
        if entry.type != oracle.kind:
            raise KvViolation(f"T7: {oracle.key!r} was read as a plain key")
        seen = oracle.end_read(start, entry, self.run.now(), strong=level != "one")
        self.contexts[oracle.key] = entry.context, seen

    async def write(self, oracle: TypedKeyOracle, level: str, *, in_split: bool = False) -> None:
        random = self.random
        run = self.run
        key = oracle.key
        kind = oracle.kind
        # The first operation of a type is its normal write: a put, an increment or an addition.
        operation = DELETE if random.random() < run.deletes else OPERATIONS[kind][0]
        value = b"%d" % next(run.numbers)
        ttl = random.choice(run.ttls)
        if kind == SET and operation != DELETE:
            operation = random.choice((ADD, ADD, REMOVE))
            value = b"%d" % random.randrange(3)
        elif kind == SIBLINGS and random.random() < run.equal_values:
            value = b"equal"
        elif operation == INCREMENT:
            if run.repeatable.get(key) and random.random() < 0.4:
                await self.repeat(oracle, level, *random.choice(run.repeatable[key][-3:]))
                return
            done = sum(write.operation == INCREMENT for write in oracle.writes)
            if done == MAX_INCREMENTS:
                return
            if done == MAX_INCREMENTS - 1:  # This counter is used up, so add another key.
                run.oracles.append(TypedKeyOracle(key + b"+", kind))
            value = b"%d" % 4**done  # The total then shows which increments it contains.
            ttl = ttl if random.random() < run.named_ttls else None
        context: bytes | None = None
        seen: SeenWrites | None = None
        # A removal with a context needs a replica that has everything which the context covers.
        takes_context = operation in (PUT, DELETE) or (operation == REMOVE and not in_split)
        if takes_context and random.random() < 0.7:
            context, seen = self.contexts.get(key, (BLIND, SeenWrites()))
        lifetime = run.keyspaces[kind].lifetime(ttl)
        call = oracle.begin_write(
            operation, value, lifetime, seen, run.now(), strong=level != "one"
        )
        call.names_ttl = operation == INCREMENT and ttl is not None
        request_id = None
        if operation == INCREMENT and random.random() < run.request_ids:
            call.has_request_id, request_id = True, value.decode()
            run.repeatable.setdefault(key, []).append((call, ttl))
        try:
            entry = await self.send(operation, key, value, context, ttl, level, request_id)
        except DfsError as e:
            oracle.end_write(call, run.now(), e)
            # The replicas that answer can lack what a weak read has seen, or a weak call needs.
            is_weak = seen is not None and (level == "one" or not seen.strongly)
            if operation == REMOVE and is_weak and isinstance(e, InvalidArgument):
                return
            raise
        after = oracle.end_write(call, run.now(), None)
        if entry is not None and entry.type != kind:
            raise KvViolation(f"T7: {key!r} was written as a plain key")
        if entry is not None and kind in (SIBLINGS, LWW):
            self.contexts[key] = entry.context, after

    async def repeat(
        self, oracle: TypedKeyOracle, level: str, call: TypedWrite, ttl: float | None
    ) -> None:
        """Send an increment with its request ID again, whatever has become of it."""
        send = partial(self.store.increment, oracle.key, request_id=call.value.decode(), ttl=ttl)
        if level != "one" and oracle.is_stored(call) and self.random.random() < 0.2:
            with contextlib.suppress(InvalidArgument):
                await send(-1, level=level)
                raise KvViolation(f"T1: {oracle.key!r} accepts a request ID with another amount")
        oracle.repeat(call)
        try:
            await send(int(call.value), level=level)
        except DfsError as e:
            oracle.end_write(call, self.run.now(), e)
            raise
        oracle.end_write(call, self.run.now(), None, strong=level != "one")

    async def send(
        self,
        operation: str,
        key: bytes,
        value: bytes,
        context: bytes | None,
        ttl: float | None,
        level: str,
        request_id: str | None,
    ) -> Entry | None:
        store = self.store
        if operation == PUT:
            return await store.put(key, value, context=context, ttl=ttl, level=level)
        if operation == DELETE:
            return await store.delete(key, context=context, level=level)
        if operation == INCREMENT:
            await store.increment(key, int(value), ttl=ttl, request_id=request_id, level=level)
        elif operation == ADD:
            await store.add(key, value, ttl=ttl, level=level)
        else:
            await store.remove(key, value, context=context, level=level)
        return None

    async def work_in_split(self, side: set[int]) -> None:
        for _ in range(SPLIT_CALLS):
            oracle = self.random.choice(self.run.oracles)
            if is_alone := side.isdisjoint(self.run.replicas(oracle.key)):
                noticed = partial(self.run.has_noticed, side, oracle.key)
                await _until("T6", "a side notices that it has no replica", noticed)
            try:
                await self.write(oracle, "one", in_split=True)
                # Without a replica, a node cannot tell that a key which it lacks is absent.
                with contextlib.suppress(*([NoQuorum] if is_alone else [])):
                    await self.read(oracle, "one")
            except QuotaExceeded:
                continue
            except DfsError as e:
                raise KvViolation(f"T6: a call fails on one side of a partition: {e!r}") from e

    async def work(self, faults: trio.Nursery) -> None:
        random = self.random
        run = self.run
        for _ in range(CALLS):
            await trio.sleep(random.random() * random.choice((0.01, 0.3, 2.0)))
            oracle = random.choice(run.oracles)
            level = random.choice(run.levels)
            if random.random() < 0.03:
                self.set_clock()
            try:
                if random.random() < 0.45:
                    await self.read(oracle, level)
                    continue
                if random.random() < run.fault_rate:
                    faults.start_soon(run.fault, self.name, oracle.key)
                await self.write(oracle, level)
            except (InvalidArgument, WrongKeyspace) as e:
                raise KvViolation(f"T7: a valid call for {oracle.key!r} is refused: {e!r}") from e
            except DfsError:
                continue  # The oracle knows whether the call may take effect.


class _Run:
    """The operator and the faults of one seed."""

    def __init__(self, random: Random, network: PausingNetwork, cluster: KeyspaceCluster) -> None:
        self.random = random
        self.network = network
        self.cluster = cluster
        self.operator = cluster.connect("operator")
        self.numbers = count()
        self.keyspaces = {
            kind: Keyspace(
                random.randbytes(8), ACTIVE, b"%b/" % kind.encode(), kind,
                ttl=random.choice((0.0, 0.0, 25.0)), quota=random.choice((0, 0, 0, 0, 500)),
            )
            for kind in KINDS
        }  # fmt: skip
        self.oracles = [
            TypedKeyOracle(self.keyspaces[kind].prefix + b"%d" % random.randrange(100), kind)
            for kind in random.sample(KINDS, random.choice((1, 2, 4)))
        ]
        # A time to live of None selects the keyspace's default.
        self.ttls = random.choice(([None], [None, None, 4.0, 40.0, math.inf]))
        # The next four are probabilities for each write to which they apply.
        self.deletes = random.choice((0.0, 0.1, 0.3))
        self.equal_values = random.choice((0.0, 0.0, 0.6))
        self.request_ids = random.choice((0.0, 0.5, 1.0))
        self.named_ttls = random.choice((0.0, 0.1, 0.5))
        # By key: the increments that have a request ID, each with its time to live.
        self.repeatable: dict[bytes, list[tuple[TypedWrite, float | None]]] = {}
        self.levels = random.choice((["quorum"], ["quorum"] * 6 + ["one", "one", "all"]))
        self.fault_rate = random.choice((0.1, 0.4))
        self.wrong_clock = random.choice(cluster.hosts).clock  # the only one that is far off
        self.offsets = random.choice(([0.0], [0.0, DAYS], [0.0, -DAYS], [DAYS, -DAYS, 100.0]))
        # Which of the optional parts of `play` this run has.
        self.restarts, self.changes, self.races, self.fills = (
            random.random() < share for share in (0.3, 0.35, 0.25, 0.25)
        )
        self.faulty: set[int] = set()  # the nodes for which a `fault` is in progress

    def now(self) -> float:
        return self.cluster.clock.time_ns() / 1e9

    def replicas(self, key: bytes) -> tuple[int, ...]:
        return self.cluster.newest.read_replicas(METADATA, partition_of_key(key))

    async def has_noticed(self, side: set[int], key: bytes) -> bool:
        """Whether gossip has told the nodes of a side that all replicas of a key are down."""
        await trio.lowlevel.checkpoint()
        nodes = [host.node for host in self.cluster.hosts if host.number in side and host.node]
        return not any(node.is_up(replica) for node in nodes for replica in self.replicas(key))

    async def ask(self, host: KeyspaceHost, method: str, *args: Any) -> Any:
        """Send a client's request to one particular node."""
        rpc = self.operator.cluster.rpc
        epoch = self.cluster.newest.epoch
        return (await rpc.call(host.address, method, args, timeout=2, epoch=epoch))[0]

    async def play(self) -> None:
        random = self.random
        hosts = self.cluster.hosts
        # `create_keyspace` would scan all partitions twice for each of these.
        catalog = KeyspaceCatalog([*self.keyspaces.values(), LIMITED]).encode()
        for host in hosts:
            await _until("T6", "a node starts", partial(self.ask, host, "kv.define", catalog, b""))
        await trio.sleep(3)
        if self.restarts:
            await self.restart_with_two_clocks()
        programs = [_Program(self, f"client{n}") for n in range(PROGRAMS)]
        await self.split(programs)
        self.network.drop = random.choice((0.0, 0.0, 0.02))
        self.wrong_clock.offset = random.choice(self.offsets)
        async with trio.open_nursery() as faults:
            async with trio.open_nursery() as nursery:
                for program in programs:
                    nursery.start_soon(program.work, faults)
                if self.changes:
                    faults.start_soon(self.change_members)
                if self.races:
                    faults.start_soon(self.create_and_drop)
            # Replicas refuse to move or repair data for a node whose clock is hours off.
            self.network.drop = 0.0
            self.offsets = [0.0]
            self.wrong_clock.offset = 0.0
        await self.converge(programs[0])
        if self.fills:
            await self.fill_and_free()

    # ------------------------------------------------------------------------------------- faults

    async def restart_with_two_clocks(self) -> None:
        """Restart a node that reaches too few peers to outvote the wrong clock."""
        host, distant = self.random.sample(self.cluster.hosts, 2)
        self.wrong_clock.offset = self.random.choice(self.offsets)
        host.crash()
        self.network.block(host.name, distant.name)
        await host.start()
        program = _Program(self, "early")
        for other in self.cluster.hosts:
            if other is not host:
                self.network.block(program.name, other.name)
        with contextlib.suppress(DfsError):
            await program.write(self.random.choice(self.oracles), "quorum")
        self.network.heal()
        await trio.sleep(5)

    async def split(self, programs: list[_Program]) -> None:
        hosts = self.random.sample(self.cluster.hosts, len(self.cluster.hosts))
        cut = self.random.randrange(1, len(hosts))
        sides = (hosts[:cut], programs[::2]), (hosts[cut:], programs[1::2])
        self.network.partition([[h.name for h in on] + [p.name for p in by] for on, by in sides])
        self.wrong_clock.offset = self.random.choice(self.offsets)
        async with trio.open_nursery() as nursery:
            for nodes, users in sides:
                for program in users:
                    nursery.start_soon(program.work_in_split, {host.number for host in nodes})
        self.network.heal()

    async def fault(self, client: str, key: bytes) -> None:
        """Disturb a likely coordinator, or the client, at some step of a write that begins now."""
        random = self.random
        network = self.network
        await trio.sleep(random.choice((0.0, random.uniform(0.001, 0.005), random.random() / 100)))
        host = self.cluster.machines.get(self.replicas(key)[random.choice((0, 0, 0, 1, 2))])
        if not host or host.number in self.faulty or len(self.faulty) >= random.choice((1, 1, 2)):
            return
        kind = random.choice(("pause", "crash", "replies", "replies", "peers", "client", "clock"))
        seconds = random.choice((0.05, random.uniform(1.0, 12.0)))
        self.faulty.add(host.number)
        if kind == "crash":
            host.crash()
        elif kind in ("pause", "client"):
            network.pause(host.name if kind == "pause" else client, min(seconds, 6.0))
        elif kind == "clock":
            self.wrong_clock.offset = random.choice(self.offsets)
        peers = [other.name for other in self.cluster.hosts if other is not host]
        cut = [(host.name, client)] if kind == "replies" else []
        if kind == "peers":
            cut = [link for peer in peers for link in ((host.name, peer), (peer, host.name))]
        for link in cut:
            network.block(*link)
        await trio.sleep(seconds)
        for link in cut:
            network.unblock(*link)
        if not host.up and host.number in self.cluster.machines:
            await host.start()
        self.faulty.remove(host.number)

    async def change_members(self) -> None:
        """Add a node, which sometimes replaces another, and ask it for keys while it starts."""
        cluster = self.cluster
        random = self.random
        await trio.sleep(random.uniform(0, 15))
        old = cluster.newest
        number = len(cluster.machines) + 1
        leaving = tuple(random.sample(sorted(cluster.machines), random.randrange(2)))
        nodes = [*(node for node in old.nodes if node.number not in leaving), member(number)]
        new = old.begin(nodes, leaving=leaving)
        rpc = self.network.endpoint("membership")
        await _until("T6", "the map changes", partial(cluster.propose, rpc, new))
        await _until("T6", "a node has the map", partial(self.has_epoch, new.epoch))
        await cluster.add_machine(number)
        host = cluster.hosts[-1]
        key = self.oracles[0].key
        for _ in range(100):
            with contextlib.suppress(DfsError):
                if not (await self.ask(host, "kv.keyspaces", key))[0]:
                    raise KvViolation(f"T7: {host.name} regards {key!r} as a plain key")
                break
            await trio.sleep(0.002)
        await _until("T6", "the change ends", partial(self.has_epoch, new.epoch, stable=True))
        for gone in leaving:
            if (machine := cluster.machines.pop(gone)).up:
                machine.crash()

    async def has_epoch(self, epoch: int, *, stable: bool = False) -> bool:
        newest = self.cluster.newest
        return newest.epoch >= epoch and not (stable and newest.transition)

    # ---------------------------------------------------------------------------- create and drop

    async def create_and_drop(self) -> None:
        """Create a keyspace twice. Each creation and each drop races with a write."""
        writer = self.cluster.connect("racer")
        prefix = b"race/"
        written: dict[bytes, str] = {}  # acknowledged keys, with the type that they got

        async def put(delay: float) -> None:
            key = prefix + b"%d" % next(self.numbers)
            level = self.random.choice(("one", "quorum"))
            await trio.sleep(delay)
            with contextlib.suppress(DfsError):
                written[key] = (await writer.put(key, key, context=BLIND, level=level)).type

        async def drop() -> bool:
            with contextlib.suppress(NotFound):
                await self.operator.drop_keyspace(prefix)
            return True

        async def check(present: Callable[[str], bool]) -> None:
            """Check that exactly those written keys exist whose type satisfies `present`."""
            for key, kind in written.items():
                read = partial(writer.get, key, level="all")
                if bool((await _until("T6", "a read succeeds", read)).values) != present(kind):
                    state = "is lost" if present(kind) else "has outlived its keyspace"
                    raise KvViolation(f"T8: the {kind or 'plain'} key {key!r} {state}")

        await trio.sleep(self.random.uniform(0, 20))
        for kind in self.random.sample((SIBLINGS, LWW), 2):
            created = False
            async with trio.open_nursery() as nursery:
                nursery.start_soon(put, self.random.uniform(0.005, 0.03))
                with contextlib.suppress(DfsError):
                    created = bool(await self.operator.create_keyspace(prefix, kind))
            if created:
                await check(("", kind).__contains__)
            async with trio.open_nursery() as nursery:
                if created:
                    nursery.start_soon(put, self.random.choice((0.0, 0.005)))
                await _until("T6", "a keyspace is dropped", drop)
        await check(lambda kind: not kind)

    # ------------------------------------------------------------------------------ without faults

    async def converge(self, program: _Program) -> None:
        """Wait for the background repair, since reads at the level `one` repair nothing."""

        async def agree(oracle: TypedKeyOracle) -> bool:
            options = {"level": "one", "keyspace": self.keyspaces[oracle.kind].id}
            hosts = [h for h in self.cluster.hosts if h.number in self.replicas(oracle.key)]
            answers = [await self.ask(h, "kv.get", USER_SPACE, oracle.key, options) for h in hosts]
            return len({answer[:2] for answer in answers}) == 1

        await trio.sleep(10)
        for host in self.cluster.hosts:  # Its next regular round may be ten minutes away.
            if host.node is not None and host.node.entropy is not None:
                host.node.entropy.wake()
        for oracle in self.oracles:
            await _until("T6", f"the replicas of {oracle.key!r} agree", partial(agree, oracle))
            try:
                await program.read(oracle, "all", converged=True)
            except DfsError as e:
                raise KvViolation(f"T6: a call fails without faults: {e!r}") from e

    async def fill_and_free(self) -> None:
        store = self.cluster.connect("filler")
        accepted = 0

        async def put() -> Entry:
            return await store.put(LIMITED.prefix + b"%d" % next(self.numbers), FILLER)

        async def has_shrunk() -> bool:
            (status,) = await store.keyspaces(LIMITED.prefix)
            on_disk = max(map(_stored_bytes, self.cluster.hosts))
            return status.used == status.entries == 0 and on_disk < LIMITED.quota // 10

        async def is_gone() -> bool:
            await trio.lowlevel.checkpoint()
            return not any(map(_stored_bytes, self.cluster.hosts))

        try:
            with contextlib.suppress(QuotaExceeded):
                while accepted <= 2 * LIMITED.quota:
                    await put()
                    accepted += len(FILLER)
                    await trio.sleep(0.5)
            if not LIMITED.quota // 2 <= accepted <= 2 * LIMITED.quota:
                raise KvViolation(f"T9: a quota of {LIMITED.quota} admits {accepted} bytes")
            await _until("T9", "expired values are freed", has_shrunk)
            await put()
            await store.drop_keyspace(LIMITED.prefix)
        except DfsError as e:
            raise KvViolation(f"T6: a call fails without faults: {e!r}") from e
        await _until("T9", "a dropped keyspace is freed", is_gone, within=10)


def _stored_bytes(host: KeyspaceHost) -> int:
    """The size of a node's rows of the keyspace `LIMITED`."""
    rows = host.node.store.scan(PREFIX, b"", 10_000) if host.node else []
    return sum(len(row) + len(data) for row, data in rows if row[ledger.ID] == LIMITED.id)


async def _play(seed: int) -> None:
    random = Random(seed)
    network = PausingNetwork(Random(random.random()), SimClock(), reorder=0.05)
    async with network, trio.open_nursery() as nursery:
        cluster = KeyspaceCluster(seed, network, nursery, random.choice(NODES))
        await cluster.start()
        await _Run(random, network, cluster).play()
        nursery.cancel_scope.cancel()


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    with wrapped([BROKEN[mutant][1]] if mutant else []):
        return run_judged(
            partial(_play, seed), seed=seed, name=NAME, wanted=(KvViolation,), oldest_format=ORDERED
        )
