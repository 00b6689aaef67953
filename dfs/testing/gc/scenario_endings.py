"""Volumes are created and deleted while machines die and the collector removes their journals.

*Ghosts* resend old messages about deleted volumes: their genesis, messages between replicas, and
opens. Machines lose power or are partitioned, so that some miss a deletion or the removal of a
journal.

    E1   No client opens a volume whose deletion was acknowledged.
    E2   Volumes that were not deleted keep their contents.
    E3   In the end, no node has the journal of a deleted volume, and a majority of its replicas
         has recorded the deletion, in spite of power losses and late messages.
"""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any

import trio

from dfs.base.ids import ROOT_INO
from dfs.client.connect import Cluster
from dfs.client.registry import Registry, VolumeInfo, create_volume, delete_volume, open_registry
from dfs.client.session.session import open_session
from dfs.cluster.map import METADATA
from dfs.errors import DfsError
from dfs.metadata.gc import deleted_volumes
from dfs.metadata.journal.host import JournalHost
from dfs.metadata.journal.log import JournalLog
from dfs.metadata.journal.messages import PREPARE
from dfs.metadata.leader.checkpoints import checkpointer
from dfs.metadata.leader.replica import VolumeReplica
from dfs.metadata.node import MetadataNode
from dfs.testing.clusters.whole_cluster import WholeCluster, make_whole_cluster
from dfs.testing.simulator.seeded import run_scenario
from dfs.volume import entries
from dfs.volume.items import DIR, Inode, inode_key
from dfs.volume.view import Txn
from dfs.wire.methods import journal_rpc, volume_rpc

NAME = "endings"
SECONDS = 60.0  # virtual, with faults
DEADLINE = 4.0  # seconds for a request of a user
SEGMENT_BYTES = 4000  # small, so that the journals' log rotates
CHECKPOINT_BYTES = 2000  # of the journal of volumes, so that it is trimmed
MACHINES = 4
MUTANTS = {
    "names_only": "a volume without a name is forgotten even if it was not deleted",
    "volatile": "that a volume has ended is not written down",
    "uncarried": "the deletion of a volume is lost with the segment that records it",
    "stranger": "a node that has forgotten a journal rejoins it as a blank replica",
    "own_eyes": "nodes forget only volumes whose deletion is in their own journal",
}


@dataclass
class DeletionTrace:
    """The results of one run."""

    violations: list[str] = field(default_factory=list)
    alive: dict[bytes, int] = field(default_factory=dict)  # volume -> item that was written
    deleted: dict[bytes, VolumeInfo] = field(default_factory=dict)
    forgotten: int = 0
    refused: int = 0  # requests of ghosts

    def fail(self, text: str) -> None:
        if text not in self.violations:
            self.violations.append(text)


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    return trace(seed, mutant=mutant).violations


def trace(seed: int, *, mutant: str | None = None) -> DeletionTrace:
    """Run one seed and return its trace."""
    history = DeletionTrace()
    with _broken(mutant):
        run_scenario(_main, seed, history, seed=seed)
    return history


async def _main(seed: int, history: DeletionTrace) -> None:
    async with make_whole_cluster(Random(seed), machines=MACHINES) as world:
        with trio.move_on_after(SECONDS):
            async with trio.open_nursery() as nursery:
                for number in range(2):
                    nursery.start_soon(_user, world, f"user{number}", history)
                nursery.start_soon(_ghost, world, history)
                nursery.start_soon(_weather, world)
                nursery.start_soon(_collect, world, history)
        world.network.heal()
        for machine in world.machines:
            if not machine.up:
                await machine.start()
        await trio.sleep(30)
        await _judge(world, history)


# ----------------------------------------------------------------------------------------- actors


async def _user(world: WholeCluster, name: str, history: DeletionTrace) -> None:
    """Create a volume, write to it, and usually delete it."""
    random = Random(world.random.random())
    number = 0
    while True:
        number += 1
        cluster = world.connect(name)
        with suppress(DfsError):
            info = await create_volume(cluster, f"{name}-{number}")
            ino = random.randrange(ROOT_INO + 1, 1 << 30)
            async with open_session(cluster, info.volume_id, deadline=DEADLINE) as session:
                await session.transact(partial(_write, ino=ino))
                await session.commit_pending()
            history.alive[info.volume_id] = ino
            await trio.sleep(random.uniform(0, 3))
            if random.random() < 0.8:
                del history.alive[info.volume_id]  # it may be gone from here on
                await delete_volume(cluster, info.name)
                history.deleted[info.volume_id] = info
        await trio.sleep(random.uniform(0, 1))


def _write(txn: Txn, ino: int) -> None:
    txn.put(inode_key(ino), Inode(DIR, 0o755).encode())


async def _ghost(world: WholeCluster, history: DeletionTrace) -> None:
    """Resend old messages about deleted volumes."""
    random = Random(world.random.random())
    while True:
        await trio.sleep(random.uniform(0, 0.3))
        if history.deleted:
            info = random.choice(list(history.deleted.values()))
            await random.choice((_genesis, _prepare, _open))(world, info, random, history)


async def _genesis(
    world: WholeCluster, info: VolumeInfo, random: Random, history: DeletionTrace
) -> None:
    replicas = world.map.volume_replicas(info.volume_id)
    entry = entries.encode(entries.GENESIS, info.params["created"], info.params, 1, replicas)
    await _send(world, random.choice(replicas), "jrnl.genesis", (info.volume_id, entry), history)


async def _prepare(
    world: WholeCluster, info: VolumeInfo, random: Random, history: DeletionTrace
) -> None:
    replicas = list(world.map.volume_replicas(info.volume_id))
    random.shuffle(replicas)
    message = PREPARE, (random.randrange(1, 9), replicas[1]), 0
    await _send(world, replicas[0], "jrnl", (info.volume_id, replicas[1], message), history)


async def _open(
    world: WholeCluster, info: VolumeInfo, random: Random, history: DeletionTrace
) -> None:
    args = (info.volume_id, "rw", random.randbytes(16), "a ghost")
    replica = random.choice(world.map.volume_replicas(info.volume_id))
    if await _send(world, replica, "vol.open", args, history):
        history.fail(f"E1: {info.name} was deleted, and can be opened")


async def _send(
    world: WholeCluster, node: int, method: str, args: tuple[Any, ...], history: DeletionTrace
) -> bool:
    try:
        rpc = world.connect("ghost").rpc
        await rpc.call(world.map.address(METADATA, node), method, args, timeout=DEADLINE)
    except DfsError:
        history.refused += 1
        return False
    return True


async def _weather(world: WholeCluster) -> None:
    """Crash one machine or all, or partition one."""
    random = world.random
    network = world.network
    while True:
        await trio.sleep(random.uniform(1, 10))
        victims = world.machines if random.random() < 0.2 else [random.choice(world.machines)]
        if random.random() < 0.6:
            for machine in victims:
                machine.crash()
            await trio.sleep(random.uniform(0.1, 8))
            for machine in victims:
                await machine.start()
        else:
            for name in victims[0].names():
                network.isolate(name)
            await trio.sleep(random.uniform(1, 8))
            network.heal()


async def _collect(world: WholeCluster, history: DeletionTrace) -> None:
    """Repeat the step of a GC cycle that removes the journals of deleted volumes."""
    while True:
        await trio.sleep(world.random.uniform(0.5, 5))
        with suppress(DfsError):
            history.forgotten += await _forget(world.connect("collector"))


async def _forget(cluster: Cluster) -> int:
    async with open_registry(cluster, deadline=DEADLINE) as registry:
        return await deleted_volumes.forget(cluster, registry)


# ------------------------------------------------------------------------------------------ checks


async def _judge(world: WholeCluster, history: DeletionTrace) -> None:
    random = Random(world.random.random())
    try:
        for _ in range(3):
            await _forget(world.connect("collector"))
            await trio.sleep(2)
        _look(world, history, "after the last round")
        for machine in world.machines:
            machine.crash()
        for machine in world.machines:
            await machine.start()
        _look(world, history, "after a power cut")
        for info in history.deleted.values():
            for late in (_genesis, _genesis, _prepare, _prepare, _open):
                await late(world, info, random, history)
        await _forget(world.connect("collector"))  # a late message may have created a journal
        _look(world, history, "after late messages")
        for volume, ino in history.alive.items():
            await _read(world.connect("judge"), volume, ino, history)
    except DfsError as e:
        history.fail(f"liveness: after the faults the cluster is not usable: {e}")


def _look(world: WholeCluster, history: DeletionTrace, when: str) -> None:
    hosts: dict[int, JournalHost] = {
        m.number: m.services[METADATA].journals for m in world.machines
    }
    for volume, info in history.deleted.items():
        for number, host in hosts.items():
            if volume in host._journals:
                history.fail(f"E3: {when} node {number} has a journal of {info.name}")
        replicas = world.map.volume_replicas(volume)
        if sum(volume in hosts[replica].deleted for replica in replicas) <= len(replicas) // 2:
            history.fail(f"E3: {when} most replicas do not know that {info.name} has ended")


async def _read(cluster: Cluster, volume: bytes, ino: int, history: DeletionTrace) -> None:
    try:
        async with open_session(cluster, volume, mode="ro", deadline=20) as session:
            if await session.read(lambda txn: txn.get(inode_key(ino))) is None:
                history.fail(f"E2: what was written into volume {volume.hex()} is gone")
    except DfsError as e:
        history.fail(f"E2: volume {volume.hex()} was not deleted, and cannot be opened: {e}")


# ----------------------------------------------------------------------------------------- mutants


class _Small(JournalHost):
    """A variant whose journal log has small segments."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **{**options, "segment_bytes": SEGMENT_BYTES})


class _Stranger(_Small):
    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        async with trio.open_nursery() as nursery:
            await nursery.start(super().run)
            self.deleted = ()
            task_status.started()


def _volatile(self: JournalLog, volume: bytes) -> None:
    self._abandon(volume)
    self.deleted[volume] = 0


async def _names_first(cluster: Cluster, names: Registry) -> int:
    listed = await names.list()
    await trio.sleep(1)

    class Listed:
        async def list(self) -> Sequence[VolumeInfo]:
            return listed

    return await _FORGET(cluster, Listed())


async def _always(_self: VolumeReplica) -> bool:
    return True


async def _own_eyes(cluster: Cluster, method: object, args: Any) -> Any:
    """Report a deletion only to the nodes whose own journal shows it."""
    if method is journal_rpc.FORGET:
        known = await _ASK_ALL(cluster, volume_rpc.ENDED, args) or {}
        args = {
            node: journal_rpc.JournalVolumes(known[node].volumes if node in known else ())
            for node in args
        }
    return await _ASK_ALL(cluster, method, args)


async def _uncarried(_log: JournalLog, _number: int) -> None:
    """Let the records of deleted volumes disappear with their segment."""


_FORGET: Callable[..., Awaitable[int]] = deleted_volumes.forget
_ASK_ALL: Callable[..., Awaitable[Any]] = deleted_volumes._ask_all


@contextmanager
def _broken(mutant: str | None) -> Iterator[None]:
    """Lower the size thresholds and apply the mutant inside the block."""
    changes: dict[str, list[tuple[Any, str, Any]]] = {
        "names_only": [
            (deleted_volumes, "forget", _names_first),
            (VolumeReplica, "is_deleted", _always),
        ],
        "volatile": [(JournalLog, "end", _volatile)],
        "uncarried": [(JournalLog, "_carry_ends", _uncarried)],
        "stranger": [(MetadataNode, "journals_class", _Stranger)],
        "own_eyes": [(deleted_volumes, "_ask_all", _own_eyes)],
    }
    changed = [
        (checkpointer, "CHECKPOINT_BYTES", CHECKPOINT_BYTES),
        (MetadataNode, "journals_class", _Small),
        *(changes[mutant] if mutant else ()),
    ]
    kept = [(place, name, getattr(place, name)) for place, name, _ in changed]
    for place, name, value in changed:
        setattr(place, name, value)
    try:
        yield
    finally:
        for place, name, value in reversed(kept):
            setattr(place, name, value)
