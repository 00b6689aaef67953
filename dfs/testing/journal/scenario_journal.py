"""Journals under faults: replicas agree, no acknowledged entry is lost, and operations finish.

Each seed plays two schedules.  One runs bare replicas under a random scheduler (`simulation`).  The
other, in this module, runs whole `JournalHost`s on a simulated network, with disks that lose power
or fail a sync.  Clients send numbered operations and linearizable reads to any node, and retry
until they get a reply.

A *seq* is a position in a journal, and an operation's *place* is the seq of its first entry. An
entry is *chosen* once consensus has fixed it. `journal.chosen` is the last such seq, and the
entries up to `journal.base` have been trimmed.
"""

from collections.abc import Callable
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any, cast
from unittest import mock

import trio

from dfs.base.codec import unpack
from dfs.env import Env, Reply, RequestContext
from dfs.errors import DfsError, NotFound, StoreFailed, leaves
from dfs.metadata.journal import outbox
from dfs.metadata.journal.host import JournalHandle, JournalHost
from dfs.metadata.journal.messages import Message
from dfs.metadata.journal.records import config_of
from dfs.testing.clusters.chunk_cluster import SimClock
from dfs.testing.journal.mutants import MUTANTS as CORE_MUTANTS
from dfs.testing.journal.mutants import replica_class
from dfs.testing.journal.simulation import JournalViolation, genesis, operation, run_cores
from dfs.testing.simulator import unsynced_start_mutant
from dfs.testing.simulator.disk import SimDisk
from dfs.testing.simulator.host import ended_by_disk
from dfs.testing.simulator.network import SimEndpoint, SimNetwork
from dfs.testing.simulator.processes import SimProcesses
from dfs.testing.simulator.seeded import run_scenario
from dfs.testing.simulator.wrapping import Wrapper, wrapped
from dfs.volume import entries

if TYPE_CHECKING:
    from dfs.cluster.map import ClusterMap

NAME = "journal"
MUTANTS = {
    **CORE_MUTANTS,
    "nosync": "the log reports records as durable without a sync",
    "lost-receipt": "the outbox waits for ever for the receipt of a long message that was lost",
    unsynced_start_mutant.NAME: unsynced_start_mutant.ABOUT,
}
NODES = 5
CLIENTS = 4
SECONDS = 12.0  # virtual, with faults
SETTLE = 60.0  # virtual, without
VOLUMES = (b"first volume ...", b"second volume ..")
# Entries have a few bytes here. With these limits, all, some or none of their messages are long.
LONG_MESSAGES = (1, 8, outbox.LONG)


class _Here:
    """A node as the cluster map shows it to the journals."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.metadata_addr = f"tcp://n{number}:1"


class _Map:
    """The part of a cluster map that journals use.  The operator moves its replicas."""

    epoch = 1
    removed = ()

    def __init__(self) -> None:
        self.nodes = tuple(_Here(i) for i in range(NODES))
        self.replica_nodes: dict[bytes, tuple[int, ...]] = {
            VOLUMES[0]: (0, 1, 2),
            VOLUMES[1]: (2, 3, 4),
        }

    def volume_replicas(self, volume: bytes) -> tuple[int, ...]:
        return self.replica_nodes[volume]

    def name_of(self, number: int) -> str:
        return f"n{number}"


class _Hasty(JournalHandle):
    """A mutant that sends votes before they are durable."""

    def _reply_when_durable(self, to: int, message: Message) -> None:
        self._answer(to, message)


class _OwnAck(JournalHandle):
    """A mutant that counts its own votes before they are durable."""

    def _reply_when_durable(self, to: int, message: Message) -> None:
        if to == self._host.number:
            self._answer(to, message)
        else:
            super()._reply_when_durable(to, message)


def _host_class(mutant: str | None) -> type[JournalHost]:
    class Host(JournalHost):
        pass

    Host.replica_class = replica_class(mutant)
    Host.journal_class = {"hasty": _Hasty, "ownack": _OwnAck}.get(mutant or "", JournalHandle)
    return Host


class JournalMachine:
    """A node: its disk, which outlives crashes, and its running process."""

    def __init__(self, world: JournalWorld, number: int) -> None:
        self.world = world
        self.number = number
        random = Random(world.random.random())
        self.disk = SimDisk(random, sync_delay=world.random.choice((0.002, 0.03, 0.1)))
        self.scope: trio.CancelScope | None = None  # None while the node is down
        self.endpoint: SimEndpoint | None = None
        self.host: JournalHost | None = None
        self.serves = False
        self.places: dict[bytes, dict[int, int]] = {}  # volume -> operation -> place
        self.seen: dict[bytes, int] = {}  # volume -> the last seq that `collect` has checked

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Recover and serve until the crash, or until the disk fails."""
        try:
            await self._run(task_status)
        except Exception as e:
            if not self.serves or not ended_by_disk(e):
                raise
            self.world.failures += 1
            self.kill()

    async def _run(self, task_status: trio.TaskStatus[None]) -> None:
        world = self.world
        self.endpoint = endpoint = world.network.endpoint(f"n{self.number}")
        random = Random(world.random.random())
        env = Env(world.clock, self.disk, endpoint, SimProcesses(random), random)
        host = _host_class(world.mutant)(
            env, self.number, lambda: cast("ClusterMap", world.map), segment_bytes=3000
        )
        self.places, self.seen = {v: {} for v in VOLUMES}, dict.fromkeys(VOLUMES, 0)
        with trio.CancelScope() as self.scope:
            async with trio.open_nursery() as nursery:
                await nursery.start(host.run)
                if world.mutant == "nosync":
                    host.log._sync = cast("Any", _NoSync())
                self.host = host
                handlers = host.handlers() | {"op": self._op, "read": self._read}

                def started(_: str) -> None:
                    self.serves = True
                    task_status.started()

                await endpoint.serve(f"tcp://n{self.number}:1", handlers, started=started)

    def crash(self) -> None:
        self._end(self.disk.crash)

    def kill(self) -> None:
        """Kill the process; the machine keeps its page cache."""
        self._end(self.disk.kill)

    def _end(self, forget: Callable[[], None]) -> None:
        if self.scope is None or self.endpoint is None:
            return
        self.serves = False
        for journal in self.journals():
            self.world.collect(self, journal)
        self.endpoint.close()
        forget()
        self.scope.cancel()
        self.scope = self.host = None

    def journals(self) -> list[JournalHandle]:
        found = [self.host.get(v) for v in VOLUMES] if self.host is not None else []
        return [j for j in found if j is not None]

    def journal(self, volume: bytes) -> JournalHandle:
        journal = self.host.get(volume) if self.host is not None else None
        if journal is None:
            raise NotFound("no journal here")
        return journal

    async def _op(self, _ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        volume, number = args
        journal = self.journal(volume)
        if not journal.is_leader:
            await journal.acquire(1.0)
        self.world.collect(self, journal)
        if number not in self.places[volume]:
            await journal.propose(operation(number), 1.0)
            self.world.collect(self, journal)
        return (self.places[volume][number],), b""

    async def _read(self, _ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        journal = self.journal(args[0])
        if not journal.is_leader:
            raise NotFound("not the owner")
        await journal.confirm(1.0)
        return (journal.chosen,), b""


class _NoSync:
    async def sync(self, *, turn: bool = True) -> None:
        await trio.lowlevel.checkpoint()


class JournalWorld:
    """The network, the machines, the clients and the replies that they received."""

    def __init__(self, seed: int, mutant: str | None) -> None:
        self.random = random = Random(seed)
        self.seed = seed
        self.mutant = mutant
        self.clock = SimClock()
        self.map = _Map()
        self.network: SimNetwork
        self.nursery: trio.Nursery
        self.machines = [JournalMachine(self, i) for i in range(NODES)]
        self.history: dict[bytes, dict[int, bytes]] = {v: {} for v in VOLUMES}
        self.results: list[tuple[bytes, int, float, float, int]] = []  # volume op began ended place
        self.acked: dict[bytes, int] = dict.fromkeys(VOLUMES, 0)  # the highest acknowledged place
        self.calm = False  # whether the faults have ended
        self.operations = 0
        self.reads = self.crashes = self.failures = self.changes = 0
        self.left = CLIENTS  # clients that have not finished
        self.done = trio.Event()  # every client has its answers
        self.violations: list[str] = []
        self.knobs: dict[str, Any] = {
            "drop": random.choice((0.0, 0.02, 0.1)),
            "duplicate": random.choice((0.0, 0.05)),
            "reorder": random.choice((0.0, 0.1)),
        }

    def fail(self, text: str) -> None:
        if text not in self.violations:
            self.violations.append(text)

    def collect(self, machine: JournalMachine, journal: JournalHandle) -> None:
        """Compare a machine's chosen entries with those of the other machines."""
        volume = journal.volume
        history = self.history[volume]
        seen = machine.seen[volume]
        places = machine.places[volume]
        if seen < journal.base:
            for seq in range(seen + 1, journal.base + 1):
                self._note(places, seq, history.get(seq, b""))
            seen = journal.base
        while seen < journal.chosen:
            for seq, payload in journal.entries(seen, 4096):
                if history.setdefault(seq, payload) != payload:
                    self.fail(f"agreement: two entries are chosen at seq {seq}")
                self._note(places, seq, payload)
                seen = seq
        machine.seen[volume] = seen

    @staticmethod
    def _note(places: dict[int, int], seq: int, payload: bytes) -> None:
        """Record the place of an operation. Empty entries and changes of members have none."""
        if payload and config_of(payload) is None:
            places.setdefault(unpack(payload)[0], seq)

    # ---------------------------------------------------------------------------------- actors

    async def client(self, number: int) -> None:
        """Run reads and operations in sequence; retry each operation until it is answered."""
        rpc = self.network.endpoint(f"client{number}")
        random = Random(self.random.random())
        while not self.calm:
            volume = random.choice(VOLUMES)
            if random.random() < 0.3:
                await self._read(rpc, random, volume)
            else:
                self.operations += 1
                await self._operation(rpc, random, volume, self.operations)
            await trio.sleep(random.random() * 0.1)
        self.left -= 1
        if not self.left:
            self.done.set()

    async def _ask(self, rpc: SimEndpoint, random: Random, method: str, *args: Any) -> Any:
        replicas = self.map.replica_nodes[args[0]]
        leaders = {j.leader for m in self.machines for j in m.journals() if j.volume == args[0]}
        known = sorted(o for o in leaders if o is not None)
        to = random.choice(known) if known and random.random() < 0.8 else random.choice(replicas)
        answer, _ = await rpc.call(f"tcp://n{to}:1", method, args, timeout=2.5)
        return answer[0]

    async def _operation(self, rpc: SimEndpoint, random: Random, volume: bytes, op: int) -> None:
        began = trio.current_time()
        while True:
            try:
                place = await self._ask(rpc, random, "op", volume, op)
            except DfsError:
                await trio.sleep(random.random() * 0.3)
                continue
            self.results.append((volume, op, began, trio.current_time(), place))
            self.acked[volume] = max(self.acked[volume], place)
            return

    async def _read(self, rpc: SimEndpoint, random: Random, volume: bytes) -> None:
        known = self.acked[volume]
        try:
            chosen = await self._ask(rpc, random, "read", volume)
        except DfsError:
            return
        self.reads += 1
        if chosen < known:
            self.fail(f"a confirmed read saw {chosen} when {known} was acknowledged")

    async def faults(self) -> None:
        """Inject crashes, partitions, trims and membership changes, then end the faults."""
        random = self.random
        end = trio.current_time() + SECONDS
        down: dict[int, float] = {}  # node -> when to start it again
        while trio.current_time() < end:
            await trio.sleep(random.random() * 0.3)
            for number in [n for n, t in down.items() if t <= trio.current_time()]:
                del down[number]
                await self.start(number)
            for machine in self.machines:
                if machine.scope is None:  # its disk failed
                    down.setdefault(machine.number, trio.current_time() + random.random())
            if random.random() < 0.1:
                random.choice(self.machines).disk.fail_next("sync")
            draw = random.random()
            if draw < 0.15:
                victims = [random.randrange(NODES)] if random.random() < 0.8 else range(NODES)
                for number in victims:
                    if number not in down:
                        self.crashes += 1
                        self.machines[number].crash()
                        down[number] = trio.current_time() + random.random()
            elif draw < 0.3:
                self._part()
            elif draw < 0.5:
                self.network.heal()
            elif draw < 0.6:
                await self._trim(random.choice(self.machines))
            elif draw < 0.7:
                await self._change(random.choice(VOLUMES))
        for machine in self.machines:
            machine.disk.heal()
            if machine.scope is None:
                await self.start(machine.number)
        self.network.heal()
        self.network.drop = self.network.duplicate = self.network.reorder = 0.0
        self.calm = True
        while True:  # a node whose sync failed earlier may exit only now
            for machine in self.machines:
                if machine.scope is None:
                    await self.start(machine.number)
            await trio.sleep(1.0)

    def _part(self) -> None:
        """Split the network in two, or block three random links in one direction."""
        random = self.random
        names = [f"n{i}" for i in range(NODES)]
        if random.random() < 0.5:
            one = {n for n in names if random.random() < 0.5}
            self.network.partition([one, set(names) - one])
        else:
            for _ in range(3):
                self.network.block(random.choice(names), random.choice(names))

    async def _trim(self, machine: JournalMachine) -> None:
        for journal in machine.journals():
            self.collect(machine, journal)
            if journal.chosen > journal.base + 5:
                await journal.trim(self.random.randint(journal.base + 2, journal.chosen))

    async def _change(self, volume: bytes) -> None:
        """Have the leader, if there is one, swap a member; the map follows the journal."""
        for machine in self.machines:
            for journal in machine.journals():
                if journal.volume == volume and journal.is_leader:
                    members = list(journal.members)
                    others = [i for i in range(NODES) if i not in members]
                    members[self.random.randrange(3)] = self.random.choice(others)
                    entry = entries.encode(
                        entries.CONFIG, 0, journal.config_version + 1, tuple(members)
                    )
                    # While the outcome is unknown, the map lists the old and the new members.
                    either = tuple({*journal.members, *members})
                    self.map.replica_nodes[volume] = tuple(
                        {*self.map.replica_nodes[volume], *either}
                    )
                    try:
                        await journal.propose(entry, 0.5)
                        self.map.replica_nodes[volume] = either
                        self.changes += 1
                    except DfsError:
                        return
                    return

    async def start(self, number: int) -> None:
        """Start from the disk's contents, and retry once if a sync fails during the start."""
        machine = self.machines[number]
        try:
            await self.nursery.start(machine.run)
        except Exception as e:
            if not ended_by_disk(e):
                raise
            machine.kill()
            machine.disk.heal()
            await self.nursery.start(machine.run)

    # ------------------------------------------------------------------------------------- play

    async def main(self) -> None:
        """Run with faults, then without, and compare the replicas."""
        async with (
            SimNetwork(self.random, self.clock, **self.knobs) as self.network,
            trio.open_nursery() as self.nursery,
        ):
            for number in range(NODES):
                await self.start(number)
            for volume in VOLUMES:
                host = self.machines[self.map.replica_nodes[volume][0]].host
                assert host is not None  # just started
                await self._persist(
                    partial(
                        host.create, volume, genesis(self.map.replica_nodes[volume]), timeout=1.0
                    )
                )
            for number in range(CLIENTS):
                self.nursery.start_soon(self.client, number)
            self.nursery.start_soon(self.faults)
            with trio.move_on_after(SECONDS + SETTLE):
                await self.done.wait()
            if self.left:
                self.fail(f"liveness: {self.left} clients are not answered without faults")
            await trio.sleep(20.0)
            self._verify()
            self.nursery.cancel_scope.cancel()

    async def _persist(self, fn: Callable[[], Any]) -> None:
        """Repeat a call until it succeeds."""
        while True:
            try:
                await fn()
            except DfsError:
                continue
            return

    def _verify(self) -> None:
        for volume in VOLUMES:
            places: dict[int, int] = {}
            last = 0
            for machine in self.machines:
                for journal in machine.journals():
                    if journal.volume == volume:
                        self.collect(machine, journal)
                        last = max(last, journal.chosen)
                if machine.host is not None:
                    for text in machine.host.errors:
                        if "cut from" not in text:  # A crash may leave a torn end of the log.
                            self.fail(text)
            if not self.left:
                self._check_informed(volume, last)
            for seq, payload in sorted(self.history[volume].items()):
                self._note(places, seq, payload)
            mine = [r for r in self.results if r[0] == volume]
            for _, op, _, _, place in mine:
                if places.get(op) != place:
                    self.fail(f"acknowledged operation {op} is lost or moved")
            if any(
                ended < began and place > later
                for _, _, _, ended, place in mine
                for _, _, began, _, later in mine
            ):
                self.fail("real-time order")

    def _check_informed(self, volume: bytes, last: int) -> None:
        """Check that idle members know the last entry and have the same hash chain."""
        found = [j for m in self.machines for j in m.journals() if j.volume == volume]
        leaders = [j for j in found if j.is_leader and j.chosen == last]
        for journal in found:
            at_end = leaders and journal.volume == volume
            if at_end and journal._host.number in leaders[0].members and journal.chosen < last:
                self.fail(f"a member stayed at {journal.chosen} while {last} is chosen")
        if len({j.replica.state.head for j in found if j.chosen == last}) > 1:
            self.fail("replicas at one seq have different chains")


def _only_receipts(real: Callable[..., None], box: object, to: object, receipt: object) -> None:
    if not isinstance(receipt, DfsError):
        real(box, to, receipt)


_LOST_RECEIPT: list[Wrapper] = [
    (outbox.JournalOutbox, "_answered", _only_receipts),
    (outbox._LongMessage, "is_moving", lambda *_: True),
]


def play(seed: int, *, mutant: str | None = None) -> JournalWorld:
    """Run the schedule with whole hosts."""
    world = JournalWorld(seed, mutant)
    with (
        unsynced_start_mutant.trusting_cache(mutant),
        wrapped(_LOST_RECEIPT if mutant == "lost-receipt" else ()),
        mock.patch.object(outbox, "LONG", LONG_MESSAGES[seed % len(LONG_MESSAGES)]),
    ):
        try:
            run_scenario(world.main, seed=seed)
        except* (
            StoreFailed
        ) as failures:  # `JournalWorld.start` has already retried on a healed disk
            for failure in leaves(failures):
                world.fail(f"durability: a node cannot start on a working disk: {failure}")
    return world


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    found = []
    try:
        run_cores(seed, mutant)
    except JournalViolation as e:
        found.append(f"replicas: {e}")
    if not found:
        found += [f"hosts: {text}" for text in play(seed, mutant=mutant).violations]
    return found
