"""Lease holders sync and die: every later state of the volume has what the witnesses stored.

Each of two volumes has a series of writers.  A writer acquires the lease, changes items in bursts
and syncs.  Then it dies, is partitioned, or is replaced or closed while it still runs.  An operator
creates restore points and changes the members.  Nodes lose power, singly or all at once, links fail
and messages are lost.  The intent rings are small, so they wrap often.  Each operation writes its
name into the volume, so the journal shows whose state it holds.  At the end, the writer of a third
volume loses power together with all nodes.

    I1  In the end the volume has all that each session synced, even if no client opens it.
    I2  After each entry, the volume equals a writer's state after one of its operations.
    I3  A restore point has all that was synced when it was requested.
    I4  A holder reads its own writes.
    I5  In the end no witness stores any intent.
"""

import contextlib
from collections import deque
from collections.abc import Iterator
from functools import partial
from random import Random
from typing import Any
from unittest import mock

import trio

from dfs.base.clock import SystemClock
from dfs.base.codec import pack, unpack
from dfs.client.connect import Cluster
from dfs.client.session.commit import intents as holder_side
from dfs.client.session.recovery import SessionRecovery
from dfs.client.session.router import VolumeRouter
from dfs.client.session.session import Session
from dfs.errors import DfsError, FsError
from dfs.metadata.intents import ring
from dfs.metadata.intents.witness import Witness
from dfs.metadata.leader.commit import replay
from dfs.metadata.leader.commit.generations import IntentGenerations
from dfs.metadata.leader.commit.requests import Close, Configure, Mark, Request, Succeed
from dfs.metadata.leader.core import LeaderCore
from dfs.rpc.blobs import BlobClient
from dfs.rpc.mapkeeper import MapKeeper
from dfs.testing.clusters.changing_cluster import MapCluster
from dfs.testing.leader.journal_model import Violation
from dfs.testing.maps import scenario_maps
from dfs.testing.maps.scenario_maps import VOLUMES
from dfs.testing.simulator.disk import SimFile
from dfs.testing.simulator.network import SimNetwork
from dfs.testing.simulator.seeded import run_judged
from dfs.volume import effects, entries, items
from dfs.volume.overlay import Overlay
from dfs.volume.records.entry_types import effects_in, unpack_entry
from dfs.volume.view import Txn
from dfs.wire.method import by_name

NAME = "intents"
SECONDS = 12.0  # virtual, with faults, besides the change of members
DISCARD_TIME = 20.0  # virtual seconds in which the witnesses discard their intents
LAST_INTENTS = 10  # that the writer sends before the final power cut
MUTANTS = {
    "lone": "one witness is enough for the holder",
    "few": "one witness is enough for a replay",
    "unsealed": "witnesses go on taking intents after they have handed them over",
    "unsynced": "witnesses answer before their disk has an intent",
    "closing": "a holder's session is closed without a replay",
    "succeeding": "a holder is succeeded without a replay",
    "marking": "a state is kept without a replay",
    "moving": "the members change without a replay",
    "heedless": "a new leader does not know that there may be intents",
    "patient": "witnesses wait for another node to ask for a replay",
}

_GROUP = items.group(7, items.XATTR)
_LAST = items.xattr_key(7, b"last")
_KEYS = [items.xattr_key(7, b"%d" % n) for n in range(9)]

Name = tuple[int, int]  # of an operation: its session, and a number that grows
State = dict[bytes, bytes]


class _Lineage(SessionRecovery):
    """Remembers the session's nonce for a successor."""

    nonce = b""

    def before_open(self, nonce: bytes) -> None:
        self.nonce = nonce


class VolumeWriters:
    """The writers of one volume and their observations."""

    def __init__(self, run: IntentsRun, volume: bytes) -> None:
        self.volume = volume
        self.states: dict[Name, State] = {}
        self.synced: dict[int, int] = {}  # session -> its last synced operation
        self.kept: list[tuple[int, dict[int, int]]] = []  # restore points: (seq, `synced` before)
        self.witnessed = 0  # syncs that used intents
        self._run = run
        self._random = Random(run.random.random())
        self._writers = 0

    def _connect(self, name: str) -> Cluster:
        run = self._run
        random = Random(self._random.random())
        endpoint = run.network.endpoint(name)
        clock = run.cluster.clock
        keeper = MapKeeper(run.cluster.newest, rpc=endpoint, clock=clock, random=random)
        blobs = BlobClient(endpoint, keeper, clock)
        return Cluster(endpoint, keeper, blobs, clock, random, is_here=lambda _node: False)

    async def write(self) -> None:
        """Run one writer after another until cancelled."""
        random = self._random
        before = deque[bytes](maxlen=8)
        async with trio.open_nursery() as nursery:
            while True:
                self._writers += 1
                name = f"writer{self.volume[0]}-{self._writers}"
                lineage = _Lineage()
                lineage.predecessors = tuple(before)
                cluster = self._connect(name)
                session = Session(cluster, self.volume, delegate=True, succession=lineage)
                life, synced = trio.CancelScope(), trio.lowlevel.ParkingLot()
                nursery.start_soon(self._live, session, name, life, synced)
                await trio.sleep(random.uniform(0.5, 4))
                with trio.move_on_after(10):
                    await synced.park()  # right after a sync, the journal is behind
                before.appendleft(lineage.nonce)
                how = random.random()
                if how < 0.4:
                    life.cancel()
                    await trio.sleep(random.choice([0, 0, 3]))
                    continue
                life.deadline = trio.current_time() + 2
                if how < 0.6:
                    self._run.network.block(name, f"node{random.choice(self._run.members)}")
                if how < 0.8:
                    await self._ask(cluster, "vol.close", session.sid)

    async def write_until_witnessed(self) -> None:
        """Run one writer, which dies right after a sync that only the witnesses have."""
        session = Session(self._connect("last-writer"), self.volume, delegate=True)
        life = trio.CancelScope()
        synced = trio.lowlevel.ParkingLot()
        with trio.move_on_after(SECONDS):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._live, session, "last-writer", life, synced)
                while not session.generation or session.statistics()["intents"] < LAST_INTENTS:
                    await synced.park()
                life.cancel()

    async def _ask(self, cluster: Cluster, method: str, *args: Any) -> Any:
        """Make one attempt, and return None if it fails."""
        with contextlib.suppress(DfsError):
            router = VolumeRouter(cluster, self.volume)
            return await router.ask_any(by_name(method), (self.volume, *args), timeout=2)

    async def _live(
        self, session: Session, name: str, life: trio.CancelScope, synced: trio.lowlevel.ParkingLot
    ) -> None:
        with life:
            async with trio.open_nursery() as nursery:
                with contextlib.suppress(FsError):  # the open failed
                    await nursery.start(session.run)
                    await self._work(session, synced)
                nursery.cancel_scope.cancel()
        self.witnessed += session.statistics()["intents"] if session.generation else 0
        self._run.network.endpoint(name).close()

    async def _work(self, session: Session, synced: trio.lowlevel.ParkingLot) -> None:
        """Work until the session is lost; a second session would delay the successors."""
        random = self._random
        last = None
        while session.generation == 1 and not session.over:
            try:
                last = await session.transact(partial(self._change, session, last))
                if random.random() < 0.6:
                    await session.sync()
                    if session.generation == 1 and not session.over:
                        self.synced[last[0]] = last[1]
                        synced.unpark_all()
            except DfsError:
                last = None
            if random.random() < 0.08:
                await trio.sleep(random.uniform(0, 0.4))

    def _change(self, session: Session, last: Name | None, txn: Txn) -> Name:
        random = self._random
        state = dict(txn.scan(_GROUP))
        if last is not None and session.rights().writable and last[0] == session.sid:
            if state != self.states[last] and _name(state) == last:
                raise Violation(f"I4: session {session.sid:x} does not read what it wrote")
            if _name(state) < last and _name(state)[0] == last[0]:
                raise Violation(f"I4: session {session.sid:x} reads an older state of its own")
        if random.random() < 0.2:
            txn.delete_range(*sorted(random.sample(_KEYS, 2)))
        for key in random.sample(_KEYS, random.randint(0, 2)):
            if random.random() < 0.2:
                txn.delete(key)
            else:
                txn.put(key, items.encode_xattr(random.randbytes(random.choice([4, 4, 5000]))))
        name = session.sid, len(self.states)
        txn.put(_LAST, items.encode_xattr(pack(name)))
        self.states[name] = dict(txn.scan(_GROUP))
        return name

    async def keep(self) -> None:
        """Create restore points until cancelled."""
        while True:
            await trio.sleep(self._random.uniform(0, 6))
            cluster = self._connect(f"keeper{self.volume[0]}")
            synced = dict(self.synced)
            if answer := await self._ask(cluster, "vol.mark", entries.BARRIER):
                self.kept.append((answer[1], synced))

    def judge(self, chosen: dict[int, bytes]) -> None:
        """Check I1 to I3 against the chosen entries."""
        volume = Overlay(lambda _key: None)
        has = dict[int, int]()
        for seq in sorted(chosen):
            if done := effects_in(unpack_entry(chosen[seq])):
                effects.apply(volume, done)
                state = {key: value for key, (_, value) in volume.items.items() if value}
                sid, number = name = _name(state)
                if state != self.states[name] or number < has.get(sid, 0):
                    raise Violation(f"I2: after entry {seq} the volume is not as {name} left it")
                has[sid] = number
            for _, synced in filter(lambda kept: kept[0] == seq, self.kept):
                _compare(f"I3: the state of entry {seq}", has, synced)
        _compare("I1: the journal", has, self.synced)


def _name(state: State) -> Name:
    return unpack(items.decode_xattr(state[_LAST])) if state else (0, 0)


def _compare(what: str, has: dict[int, int], synced: dict[int, int]) -> None:
    for sid, number in synced.items():
        if has.get(sid, -1) < number:
            raise Violation(f"{what} lacks operation {number} of session {sid:x}, which was synced")


class IntentsRun(scenario_maps.MapsRun):
    """One schedule; members change as in `scenario_maps`."""

    async def main(self) -> None:
        """Run the cluster with its load and faults; raise `Violation`."""
        random = self.random
        self.network = SimNetwork(Random(random.random()), SystemClock())
        async with self.network as network, trio.open_nursery() as nursery:
            self.cluster = cluster = MapCluster(random.randrange(1 << 30), network, nursery)
            for machine in cluster.machines.values():
                machine.disk.quick = random.random() < 0.5
            await cluster.start()
            self.operator = network.endpoint("operator")
            for volume in VOLUMES[:2]:
                await cluster.create(volume, self.operator)
            network.drop = random.choice([0.0, 0.005, 0.02])
            network.duplicate = 0.01
            network.reorder = 0.02
            self.volumes = [VolumeWriters(self, volume) for volume in VOLUMES[:2]]
            async with trio.open_nursery() as load:
                for each in self.volumes:
                    load.start_soon(each.write)
                    load.start_soon(each.keep)
                troubled = await load.start(self._trouble)
                await trio.sleep(SECONDS / 2)
                await self.change(random.choice(["replace", "two"]), 4)
                await self.stable()
                await trio.sleep(SECONDS / 2)
                self.faults = False
                await troubled.wait()
                load.cancel_scope.cancel()
            if random.random() < 0.5:
                await self._blackout()
            await self.heal()
            await trio.sleep(DISCARD_TIME)
            await self.check()
            # A new volume needs all its replicas, and one may have missed the change of members.
            if all(each.keeper and each.keeper() == cluster.newest for each in cluster.live()):
                await self._check_power_cut()
            nursery.cancel_scope.cancel()

    @property
    def members(self) -> list[int]:
        return sorted(self.cluster.machines)

    async def _trouble(self, *, task_status: trio.TaskStatus[trio.Event]) -> None:
        random = self.random
        over = trio.Event()
        task_status.started(over)
        while self.faults:
            await trio.sleep(random.uniform(0.5, 3))
            kind = random.random()
            machine = self.cluster.machines[random.choice(self.members)]
            if kind < 0.15:
                await self._blackout()
            elif kind < 0.6:
                machine.crash()
                await trio.sleep(random.uniform(0, 3))
                if machine.number in self.members and not machine.up:
                    await machine.start()
            else:
                others = [f"node{n}" for n in self.members if n != machine.number]
                self.network.partition([[machine.name], others])
                await trio.sleep(random.uniform(0.5, 4))
                self.network.heal()
        over.set()

    async def _blackout(self) -> None:
        for machine in self.cluster.live():
            machine.crash()
        for machine in list(self.cluster.machines.values()):
            if not machine.up:
                await machine.start()

    async def _check_power_cut(self) -> None:
        """A writer and all nodes lose power together, which random faults rarely bring about."""
        await self.cluster.create(VOLUMES[2], self.operator)
        writers = VolumeWriters(self, VOLUMES[2])
        await writers.write_until_witnessed()
        await self._blackout()
        await trio.sleep(DISCARD_TIME)
        writers.judge(self.cluster.entries[writers.volume])

    async def check(self) -> None:
        for each in self.volumes:
            each.judge(self.cluster.entries[each.volume])
        for node in self.nodes_of(tuple(self.members)):
            if held := node.witness.statistics()["bytes"]:
                raise Violation(f"I5: a witness holds {held} bytes for good")


@contextlib.contextmanager
def _changed(mutant: str | None) -> Iterator[None]:
    holds_back = IntentGenerations.needs_replay
    seal = Witness._seal
    sync = SimFile.fdatasync

    def but(kind: type[Request]) -> tuple[Any, str, Any]:
        def broken(self: IntentGenerations, core: LeaderCore, request: Request) -> bool:
            return not isinstance(request, kind) and holds_back(self, core, request)

        return IntentGenerations, "needs_replay", broken

    def unsealed(self: Witness, *args: Any) -> Any:
        with mock.patch.object(self, "_permits", {}):
            return seal(self, *args)

    def unsynced(self: SimFile) -> None:
        if self._name != ring.RING or not self._disk.exists(ring.MADE):
            sync(self)

    async def never(*_args: Any) -> None:
        await trio.sleep_forever()

    patches: dict[str | None, tuple[Any, str, Any]] = {
        "lone": (holder_side, "majority", lambda _members: 1),
        "few": (replay, "enough", lambda sealed, _members: bool(sealed)),
        "unsealed": (Witness, "_seal", unsealed),
        "unsynced": (SimFile, "fdatasync", unsynced),
        "closing": but(Close),
        "succeeding": but(Succeed),
        "marking": but(Mark),
        "moving": but(Configure),
        "heedless": (IntentGenerations, "inherit", lambda _self, _core: None),
        "patient": (Witness, "_replay_and_discard", never),
    }
    with mock.patch.object(*patches[mutant]) if mutant else contextlib.nullcontext():
        yield


def play(seed: int, *, mutant: str | None = None) -> tuple[IntentsRun, list[str]]:
    """Run one schedule, and return the run and its violations."""
    made = IntentsRun(seed, None)
    with _changed(mutant):
        return made, run_judged(made.main, seed=seed, name=NAME, wanted=(Violation, DfsError))


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    return play(seed, mutant=mutant)[1]
