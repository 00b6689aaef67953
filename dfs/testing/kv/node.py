"""A node of the KV simulation: its disk, and its process with the background work."""

from collections.abc import Callable
from functools import partial
from typing import Any

from dfs.cluster.changes.joint_quorum import MetadataProgress, bitmap
from dfs.cluster.map import METADATA, ClusterMap
from dfs.errors import DfsError
from dfs.metadata.digests import REGISTERS
from dfs.metadata.sync.antientropy import members
from dfs.metadata.sync.pull import pull_partition
from dfs.metadata.sync.rejoin import PullFirst
from dfs.testing.kv.process import Callback, KvRequestServer
from dfs.testing.kv.protocols import KvEnvironment
from dfs.testing.kv.store import DictStore
from dfs.testing.simulator import unsynced_start_mutant

BASE_US = 1_700_000_000_000_000  # wall time at the start of a schedule


class KvSimNode:
    """A data directory, and the process that runs on it, if any."""

    def __init__(self, world: KvEnvironment, number: int, cluster_map: ClusterMap) -> None:
        self.world = world
        self.number = number
        self.store = DictStore()
        self.saved_map = cluster_map
        self.skew = world.random.uniform(-1800.0, 1800.0)
        self.process: KvSimProcess | None = None
        self.backup: tuple[dict[bytes, bytes], ClusterMap] | None = None
        self.batches = 0  # written so far
        self.restored = False
        self.ends = 0  # number of calls of `end`
        self.pushed: dict[int, dict[int, None]] = {}  # durable reports: member of B -> partitions
        self.pushed_in = 0  # the transition that `pushed` refers to, as the epoch of its phase 1

    def wall_us(self) -> int:
        return BASE_US + int((self.world.scheduler.now + self.skew) * 1e6)

    def start(self) -> None:
        if self.process is None:
            if self.world.mutant != unsynced_start_mutant.NAME:
                self.store.write_again()
            self.process = KvSimProcess(self)

    def end(self) -> None:
        """End the process by a power loss, or every third time by a failed sync."""
        self.ends += 1
        self.fail() if (self.number + self.ends) % 3 == 0 else self.crash()

    def crash(self) -> None:
        """Lose power, or be killed: what was not synced may be gone."""
        if self._stop():
            self.store.crash(self.world.random)

    def fail(self) -> None:
        """End because a sync failed; the next process sees all that this one wrote."""
        if self._stop():
            self.store.fail_sync()

    def _stop(self) -> bool:
        if self.process is None:
            return False
        self.process.die()
        self.process = None
        self.world.network.forget(self.number)
        return True

    def waits(self) -> bool:
        """Whether the node must pull before it may serve some partition."""
        if self.process is None:
            return self.restored or bool(PullFirst(self.store).partitions())
        return bool(self.process.pull_first.partitions())

    def restore(self) -> None:
        """Replace the disk with its backup; the node notices that when it starts."""
        assert self.process is None  # the caller crashed it
        if self.backup is not None:
            rows, self.saved_map = self.backup
            self.store = DictStore(rows)
            self.restored = True
            self.pushed = {}
            self.pushed_in = 0
            self.world.forgot(self.number)


class KvSimProcess(KvRequestServer):
    """A node's process, including the background work that it starts by itself."""

    # -------------------------------------------------------------------------------- background

    def background(self, kind: str, todo: Callable[[], Any], callback: Callback) -> None:
        """Drive a protocol of this node, at most one of a kind at a time."""
        if self.busy.get(kind):
            return
        self.busy[kind] = 1

        def ended(result: Any) -> None:
            self.busy[kind] = 0
            callback(result)

        self.run(todo(), ended)

    def exchange(self, peer: int) -> None:
        began = self.node.wall_us()

        def ended(result: Any) -> None:
            if not isinstance(result, DfsError):
                ops = self.hints.cleaned(peer, began)
                if ops:
                    self.enqueue(("o", ops), lambda _: None)

        self.background("exchange", lambda: self.anti.exchange(peer, began), ended)

    def deliver_hints(self) -> None:
        """Deliver the hints for one random target."""
        waiting = self.hints.waiting()
        if waiting:
            target = self.world.random.choice(waiting)
            now = self.node.wall_us()
            self.background("hints", lambda: self.hints.deliver(target, now), lambda _: None)

    def expire_hints(self) -> None:
        """Drop the hints that are too old."""
        now = self.node.wall_us()
        self.background("hints", lambda: self.hints.expire(now), lambda _: None)

    def prepare(self, partition: int) -> None:
        """Run the first phase of a tombstone purge."""
        now = self.node.wall_us()
        self.background("tomb", lambda: self.tombstones.prepare(partition, now), lambda _: None)

    def purge(self) -> None:
        """Run the second phase of a tombstone purge."""
        now = self.node.wall_us()
        self.background("tomb", lambda: self.tombstones.purge(now), lambda _: None)

    def pull(self) -> None:
        """Pull one of the partitions that this node may not serve until it has caught up."""
        waiting = [p for p in self.pull_first.partitions() if p < self.world.partitions]
        mine = [p for p in waiting if self.world.used(p) and self.number in members(self.map, p)]
        others = [p for p in waiting if p not in mine]  # these need no data
        if others:
            self.enqueue(("o", self.pull_first.finish(others)), lambda _: None)
        if not mine:
            return
        partition = self.world.random.choice(mine)

        def ended(result: Any) -> None:
            if result is True:
                self.enqueue(("o", self.pull_first.finish([partition])), lambda _: None)

        now = self.node.wall_us()
        self.background("pull", lambda: pull_partition(self.anti, partition, now), ended)

    # -------------------------------------------------------------------------------- transitions

    def push(self) -> None:
        """Push missing data to a new replica during a transition."""
        m = self.map
        if m.phase(METADATA) == 0:
            return
        node = self.node
        if node.pushed_in != self._transition():
            node.pushed, node.pushed_in = {}, self._transition()
        todo = []
        for partition in m.changed(METADATA):
            if self.number in m.old_replicas(METADATA, partition):
                todo += [
                    (partition, b)
                    for b in m.replicas(METADATA, partition)
                    if b != self.number and partition not in node.pushed.get(b, {})
                ]
        quiet = [x for x in todo if not self.world.used(x[0])]
        for partition, b in quiet:  # nothing to push
            node.pushed.setdefault(b, {})[partition] = None
        todo = [x for x in todo if self.world.used(x[0])]
        if not todo:
            return
        partition, b = self.world.random.choice(todo)
        began = self._transition()

        def ended(result: Any) -> None:
            failed = isinstance(result, DfsError) or bool(result.errors)
            if not failed and self.node.pushed_in == began:
                self.node.pushed.setdefault(b, {})[partition] = None
                self.push()  # on to the next

        now = node.wall_us()
        self.background("push", lambda: self.anti.push_partition(partition, b, now), ended)

    def _transition(self) -> int:
        """Return the epoch in which the current transition began, which identifies it."""
        return self.map.epoch - (self.map.phase(METADATA) - 1)

    def report(self) -> MetadataProgress:
        """Return this node's progress in the transition."""
        node = self.node
        pushed = {}
        if self.map.phase(METADATA) and node.pushed_in == self._transition():
            pushed = {b: bitmap(ps) for b, ps in node.pushed.items()}
        return MetadataProgress(self.map.epoch, pushed)

    def discard(self) -> None:
        """Hand over and discard the partitions that this node no longer replicates."""
        m = self.map
        for partition in range(self.world.partitions):
            if self.number in members(m, partition) or not self.world.used(partition):
                continue
            if self.digests.total(REGISTERS, partition):
                handover = self.world.classes.handover(
                    self.number, self.get_map, self.node.store, self.node.wall_us(), self.is_up
                )
                todo = partial(handover.empty, m, partition)
                self.background(f"discard {partition}", todo, lambda _: None)
