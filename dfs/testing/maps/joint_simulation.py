"""Random traces of one partition whose replicas move, with the real map and thresholds.

One KV entry and one journal pass through the four epochs of a transition from replica set A to B.
The entry's value is a growing number, so a merge takes the maximum.  Clients know any epoch up to
the current one.  Requests, pushes and reports are lost or late, and a member of A may die.  After
every step, every possible read quorum of the current map must contain every acknowledged write.

Only the journal's configurations are modelled: which node knows which version, and which has all
entries before it.  The journal may be created during the transition, and a new replica may have
leftovers of an older configuration.

In this module, an `epoch` is usually an index into the four maps:

    0   stable     write A, read A
    1   phase 1    write A and B, read A; the members of A *push* their values to B
    2   phase 2    write A and B, read B
    3   stable     write B, read B

A `Row` is a tuple of node numbers. The journal's configurations have these versions:

    0   no journal
    1   created on A during the trace, or a leftover on B from before version 2
    2   on A since before the trace
    3   moved to B
"""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import combinations
from random import Random

from dfs.base.hashing import PARTITIONS, digest, partition_of
from dfs.cluster.changes.joint_quorum import (
    RULES,
    JournalReport,
    MetadataProgress,
    TransitionRules,
    bitmap,
    missing_for_phase_2,
    missing_for_stable,
)
from dfs.cluster.map import METADATA, ClusterMap, ClusterNode, ReplicationParams
from dfs.cluster.node import Row

VOLUME = bytes(15) + b"v"
PARTITION = partition_of(digest(VOLUME))
_ALL = bitmap(range(PARTITIONS))


@dataclass(frozen=True, slots=True)
class TransitionShape:
    """The members before and after the transition, and the quorums."""

    old: Row
    new: Row
    params: ReplicationParams


SHAPES = {
    "disjoint": TransitionShape((1, 2, 3), (4, 5, 6), ReplicationParams(3, 2, 2, 2)),
    "overlapping": TransitionShape((1, 2, 3), (2, 3, 4), ReplicationParams(3, 2, 2, 2)),
    "five": TransitionShape((1, 2, 3, 4, 5), (3, 4, 5, 6, 7), ReplicationParams(5, 3, 3, 3)),
    "write-all": TransitionShape((1, 2, 3), (4, 5, 6), ReplicationParams(3, 3, 1, 3)),
    "read-all": TransitionShape((1, 2, 3), (3, 4, 5), ReplicationParams(3, 1, 3, 1)),
    "four": TransitionShape((1, 2, 3, 4), (4, 5, 6, 7), ReplicationParams(4, 3, 2, 3)),
}


def member(number: int) -> ClusterNode:
    """A node with both roles, alone in its zone."""
    return ClusterNode(
        number=number,
        node_id=digest(b"joint %d" % number)[:16],
        name=f"node{number}",
        zone=f"z{number}",
        rack="r",
        host=f"h{number}",
        metadata_addr=f"tcp://127.0.0.1:{7000 + 2 * number}",
        chunk_addr=f"tcp://127.0.0.1:{7001 + 2 * number}",
    )


@cache
def epochs(name: str) -> tuple[ClusterMap, ...]:
    """Return the maps of a shape's four epochs, which report only one changed partition."""
    shape = SHAPES[name]
    first = ClusterMap.create(bytes(16), map(member, shape.old), params=shape.params)
    going = [x for x in shape.old if x not in shape.new]
    second = first.begin(map(member, shape.new), leaving=going)
    third = second.advance()
    for m in (second, third):
        # All partitions have the same replicas, so checking one suffices and is a thousand times
        # faster. This fills the cache of a map that was created here.
        m._changed[METADATA] = (PARTITION,)
    return first, second, third, third.advance()


@dataclass(slots=True)
class _Op:
    write: bool
    epoch: int  # index of the map that the client knows
    sets: tuple[Row, ...]  # It needs a quorum in each of these replica sets.
    todo: list[int]  # nodes that it has yet to be delivered to
    value: int  # to write; the best one read so far
    floor: int  # acknowledged when a read began
    ok: set[int]  # nodes that have served it
    done: bool = False


@dataclass(slots=True)
class _Replica:
    """A node: its map, its KV entry, its pushes and its knowledge of the journal."""

    epoch: int = 0
    value: int = 0
    pushed: tuple[int, ...] = ()  # members of B that have received its push
    version: int = 0  # of the newest journal config it knows; 0 = no journal
    members: Row = ()
    held: bool = True  # whether it has all journal entries before that config


class JointSimulation:
    """One trace.  `violations` counts by invariant; subclasses break one rule each."""

    def __init__(
        self, rng: Random, shape: str, rules: TransitionRules = RULES, *, deaths: int = 1
    ) -> None:
        """Start with all nodes on the map before the transition."""
        self.rng = rng
        self.maps = epochs(shape)
        self.rules = rules
        self.params = SHAPES[shape].params
        self.old = self.maps[0].replicas(METADATA, PARTITION)
        self.new = self.maps[3].replicas(METADATA, PARTITION)
        self.numbers = sorted({*self.old, *self.new})
        self.replicas = {x: _Replica() for x in self.numbers}
        self.present = 0  # index of the newest map
        self.acked = 0  # the highest value that was acknowledged
        self.stamp = 0  # the value of the latest write
        self.ops: list[_Op] = []
        self.pushes: list[tuple[int, int, int, int]] = []  # from, to, value, epoch of the sender
        self.reports: dict[int, MetadataProgress] = {}
        self.dead: set[int] = set()
        # One dead member of A leaves N - 1, which is too few where W = 1 or R = 1 requires all N.
        self.deaths = deaths if self.params.r > 1 and self.params.w > 1 else 0
        self.has_journal = rng.random() < 0.5
        # Traces differ in which nodes lag behind, and in how many messages are lost.
        self.pace = {x: rng.choice((0.03, 1, 1)) for x in self.numbers}
        self.loss = rng.choice((0.0, 0.1, 0.4))
        self.chosen = 0  # version of the newest journal config that a majority has accepted
        self.violations: Counter[str] = Counter()
        self._born()

    def _born(self) -> None:
        """Create the journal beforehand in half of the traces, sometimes with stale replicas."""
        if not self.has_journal or self.rng.random() < 0.5:
            return
        self.chosen = 2
        quorum = self.rng.sample(self.old, len(self.old) // 2 + 1)
        for x in quorum:
            self._learn(x, 2, self.old, held=True)
        for x in self.new:
            if x not in quorum and self.rng.random() < 0.5:
                self._learn(x, 1, self.new, held=True)

    # ----------------------------------------------------------------------------- one step

    def run(self, steps: int = 200) -> None:
        """Run random steps, then finish the transition without faults."""
        rng = self.rng
        actions: tuple[Callable[[], None], ...] = (
            self._write,
            self._write_at_once,
            self._read,
            self._deliver,
            self._learn_map,
            self._push,
            self._journal,
            self._report,
            self._die,
        )
        # each trace has its own mix (swarm testing: Groce et al., ISSTA 2012)
        mix = [w * rng.choice((0.1, 1, 1, 4)) for w in (3, 8, 3, 16, 10, 30, 14, 20, 0.3)]
        begin = rng.randrange(steps // 4)
        for at, action in enumerate(rng.choices(actions, mix, k=steps)):
            if at == begin:
                self._advance()
            action()
        self._finish()

    def _write(self) -> None:
        self.stamp += 1
        epoch = self._client_epoch()
        sets = self.rule_write_sets(self.maps[epoch])
        self._send(_Op(True, epoch, sets, _members(sets), self.stamp, 0, set()))

    def _write_at_once(self) -> None:
        """Run a write of any epoch that reaches only a minimal quorum, without delay."""
        epoch = self._client_epoch()
        reached: set[int] = set()
        for row in self.rule_write_sets(self.maps[epoch]):
            able = [x for x in row if x not in self.dead and self._serves(x, epoch, write=True)]
            if len(able) < self.params.w:
                return
            reached.update(self.rng.sample(able, self.params.w))
        self.stamp += 1
        for x in sorted(reached):
            self.replicas[x].value = self.stamp
            self.replicas[x].epoch = max(self.replicas[x].epoch, epoch)
        self.acked = self.stamp
        self._check()

    def _read(self) -> None:
        epoch = self._client_epoch()
        sets = (self.rule_read_homes(self.maps[epoch]),)
        self._send(_Op(False, epoch, sets, _members(sets), 0, self.acked, set()))

    def _client_epoch(self) -> int:
        return self.rng.randint(0, self.present)

    def _send(self, op: _Op) -> None:
        self.rng.shuffle(op.todo)
        self.ops.append(op)

    def _deliver(self) -> None:
        if not self.ops:
            return
        # mostly recent requests, sometimes one from long ago
        late = self.rng.random() < 0.4
        op = self.rng.choice(self.ops if late else self.ops[-4:])
        if not op.todo or (op.done and not op.write):
            return
        x = op.todo.pop()
        if x in self.dead or self.rng.random() < self.loss:
            return
        replica = self.replicas[x]
        replica.epoch = max(replica.epoch, op.epoch)  # a newer request: fetch its map first
        last_change = self.rule_last_change(self.maps[replica.epoch])
        stale = self.maps[op.epoch].epoch < last_change
        if stale and self.rule_refuses(op.write):
            return
        if stale:
            self.violations["M3 a stale request counted"] += 1
        if op.write:
            replica.value = max(replica.value, op.value)
        else:
            op.value = max(op.value, replica.value)
        op.ok.add(x)
        quorum = self.params.w if op.write else self.params.r
        if not op.done and all(sum(x in op.ok for x in row) >= quorum for row in op.sets):
            op.done = True
            if op.write:
                self.acked = max(self.acked, op.value)
                self._check()
            elif op.value < op.floor:
                self.violations["stale read"] += 1

    def _any(self, nodes: Sequence[int]) -> int:
        return self.rng.choices(nodes, [self.pace[x] for x in nodes])[0]

    def _learn_map(self) -> None:
        x = self._any(self.numbers)
        if x not in self.dead:
            self.replicas[x].epoch = max(self.replicas[x].epoch, self.present)

    def _push(self) -> None:
        """Start a push, or let one arrive."""
        late = bool(self.pushes) and self.rng.random() < 0.3
        if not late and self.present in (1, 2):
            sender = self._any(self.old)
            receiver = self._any(self.new)
            if sender != receiver and sender not in self.dead:
                self.pushes.append(
                    (sender, receiver, self.replicas[sender].value, self.replicas[sender].epoch)
                )
        if self.pushes and (late or self.rng.random() < 0.6):
            at = self.rng.randrange(len(self.pushes)) if late else -1
            sender, receiver, value, epoch = self.pushes.pop(at)
            if receiver not in self.dead and self.rng.random() >= self.loss:
                self.replicas[receiver].value = max(self.replicas[receiver].value, value)
                if self.rule_push_counts(epoch) and receiver not in self.replicas[sender].pushed:
                    self.replicas[sender].pushed += (receiver,)

    def _report(self) -> None:
        x = self._any(self.numbers)
        if x not in self.dead and self.present:
            self.reports[x] = self.report(x, complete=self.rng.random() < 0.8)
            self._advance()  # at the first moment that the rules allow

    def report(self, x: int, *, complete: bool = True) -> MetadataProgress:
        """Return the current progress report of node x."""
        replica = self.replicas[x]
        journals: tuple[JournalReport, ...] = ()
        if replica.version and complete:
            journals = ((VOLUME, replica.members, replica.version, replica.held),)
        return MetadataProgress(
            self.maps[replica.epoch].epoch,
            dict.fromkeys(replica.pushed, _ALL),
            journals,
            complete,
        )

    def _die(self) -> None:
        if len(self.dead) < self.deaths:
            self.dead.add(self.rng.choice([x for x in self.old if x not in self.new]))

    def _advance(self) -> None:
        m = self.maps[self.present]
        if self.present == 0:
            self.present = 1
        elif self.present == 1 and not missing_for_phase_2(m, self.reports, self.rules):
            self.present = 2
            self._check_journal()
        elif self.present == 2 and not missing_for_stable(m, self.reports, self.rules):
            self.present = 3
            self._check_journal()
        self._check()

    # ------------------------------------------------------------------------------ journal

    def _journal(self) -> None:
        """Advance the journal by one step: create it, choose the config of B, or fetch it."""
        x = self._any(self.numbers)
        if x in self.dead or not self.has_journal:
            return
        replica = self.replicas[x]
        if not self.chosen:
            # a proposer that knows only A makes a genesis there
            if x in self.old and not (self.rule_genesis_fenced() and replica.epoch >= 1):
                self._learn(x, 1, self.old, held=True)
                self._choose(1, self.old)
        elif self.chosen < 3:
            if self.present >= 1 and x in self.old and replica.version:
                self._learn(x, 3, self.new, held=True)
                self._choose(3, self.old)
        elif x in self.new:
            if replica.version < 3:
                self._learn(x, 3, self.new, held=False)
            else:
                replica.held = True

    def _learn(self, x: int, version: int, members: Row, *, held: bool) -> None:
        replica = self.replicas[x]
        if version > replica.version:
            replica.version = version
            replica.members = members
            replica.held = held

    def _choose(self, version: int, voters: Row) -> None:
        if sum(self.replicas[x].version >= version for x in voters) > len(voters) // 2:
            self.chosen = max(self.chosen, version)
            if self.present == 3:
                self._check_journal()

    def _check_journal(self) -> None:
        """Check that a majority of B has the whole journal before A is dropped."""
        held = sum(self.replicas[x].version == 3 and self.replicas[x].held for x in self.new)
        if self.chosen and held <= len(self.new) // 2:
            self.violations["journal lost"] += 1

    # ------------------------------------------------------------------------------- checks

    def _check(self) -> None:
        """Check that no read, by a client of any epoch, can miss an acknowledged write.

        Dead members count as slow, because they might still answer.
        """
        for epoch in range(self.present + 1):
            m = self.maps[epoch]
            replicas = [x for x in self.rule_read_homes(m) if self._serves(x, epoch)]
            for quorum in combinations(replicas, self.params.r):
                if max(self.replicas[x].value for x in quorum) < self.acked:
                    self.violations["write lost" if epoch == self.present else "stale read"] += 1
                    break

    def _serves(self, x: int, epoch: int, *, write: bool = False) -> bool:
        """Whether node x would answer a request of that epoch."""
        known = self.maps[max(epoch, self.replicas[x].epoch)]
        stale = self.maps[epoch].epoch < self.rule_last_change(known)
        return not (stale and self.rule_refuses(write))

    def _finish(self) -> None:
        """Check that the surviving nodes can always finish the transition."""
        for _ in range(3):
            for op in list(self.ops):
                while op.todo and not op.done:
                    before = len(op.todo)
                    self._deliver()
                    if len(op.todo) == before:
                        break
            for x in self.numbers:
                if x not in self.dead:
                    self._settle(x)
            self._advance_now()
        if self.present != 3:
            self.violations["M4 stuck"] += 1
        self._check()

    def _settle(self, x: int) -> None:
        replica = self.replicas[x]
        replica.epoch = self.present
        if self.present and x in self.old:
            for b in self.new:
                if b != x and b not in self.dead:
                    self.replicas[b].value = max(self.replicas[b].value, replica.value)
            replica.pushed = tuple(b for b in self.new if b != x and b not in self.dead)

    def _advance_now(self) -> None:
        known = any(self.replicas[x].version for x in self.numbers if x not in self.dead)
        if self.present and known:
            # the mover finishes the journal it finds, chosen or not
            self.chosen = 3
            for x in self.numbers:
                if x not in self.dead:
                    self._learn(x, 3, self.new, held=True)
                    self.replicas[x].held = True
        self.reports = {x: self.report(x) for x in self.numbers if x not in self.dead}
        before = self.present
        for _ in range(60):
            if self.present == before:
                self._advance()

    # -------------------------------------------------------------------------------- rules

    def rule_write_sets(self, m: ClusterMap) -> tuple[Row, ...]:
        return m.write_sets(METADATA, PARTITION)

    def rule_read_homes(self, m: ClusterMap) -> Row:
        return m.read_replicas(METADATA, PARTITION)

    def rule_last_change(self, m: ClusterMap) -> int:
        """Return the minimum epoch of a request."""
        return m.last_change(METADATA, PARTITION)

    def rule_refuses(self, write: bool) -> bool:
        """Whether a node refuses a request older than the last change."""
        return True

    def rule_push_counts(self, epoch: int) -> bool:
        """Whether a push begun by a sender that knew this epoch may be reported."""
        return epoch >= 1

    def rule_genesis_fenced(self) -> bool:
        """Whether a fenced member refuses a genesis of an older epoch."""
        return True


def _members(sets: Sequence[Row]) -> list[int]:
    return sorted({x for row in sets for x in row})
