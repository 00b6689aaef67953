"""Mutants of a map transition that each break one rule."""

from collections.abc import Callable, Sequence

from dfs.cluster.changes.joint_quorum import RULES, TransitionRules
from dfs.cluster.map import METADATA, ClusterMap
from dfs.cluster.node import Row
from dfs.testing.maps.joint_simulation import PARTITION, JointSimulation


class _Fenced(TransitionRules):
    def fenced(self, m: ClusterMap) -> int:
        return super().fenced(m) - 1


class _Pushed(TransitionRules):
    def pushed(self, m: ClusterMap) -> int:
        return super().pushed(m) - 1


class _ReadFenced(TransitionRules):
    def read_fenced(self, m: ClusterMap) -> int:
        return super().read_fenced(m) - 1


class _NoReadFence(TransitionRules):
    def read_fenced(self, m: ClusterMap) -> int:
        return 0


class _Witnesses(TransitionRules):
    def witnesses(self, m: ClusterMap) -> int:
        return super().witnesses(m) - 1


class _JournalMajority(TransitionRules):
    def journal_majority(self, m: ClusterMap) -> int:
        return super().journal_majority(m) - 1


class _Newest(TransitionRules):
    def newest(self, version: int, versions: Sequence[int]) -> bool:
        return True


class _Holds(TransitionRules):
    def holds(self, held: bool) -> bool:
        return True


class _Since(TransitionRules):
    def since(self, m: ClusterMap, role: str, partition: int) -> int:
        return 0


class _NoFence(JointSimulation):
    def rule_refuses(self, write: bool) -> bool:
        return False


class _NoWriteFence(JointSimulation):
    def rule_refuses(self, write: bool) -> bool:
        return not write


class _NoReaderFence(JointSimulation):
    def rule_refuses(self, write: bool) -> bool:
        return write


class _Begun(JointSimulation):
    def rule_last_change(self, m: ClusterMap) -> int:
        return min(m.last_change(METADATA, PARTITION), self.maps[1].epoch)


class _NotBegun(JointSimulation):
    def rule_last_change(self, m: ClusterMap) -> int:
        last = m.last_change(METADATA, PARTITION)
        return 1 if last == self.maps[1].epoch else last


class _EarlyPush(JointSimulation):
    def rule_push_counts(self, epoch: int) -> bool:
        return True


class _LateGenesis(JointSimulation):
    def rule_genesis_fenced(self) -> bool:
        return False


class _OnlyOld(JointSimulation):
    def rule_write_sets(self, m: ClusterMap) -> tuple[Row, ...]:
        return m.write_sets(METADATA, PARTITION)[:1]


class _OnlyNew(JointSimulation):
    def rule_write_sets(self, m: ClusterMap) -> tuple[Row, ...]:
        return m.write_sets(METADATA, PARTITION)[-1:]


class _EarlyRead(JointSimulation):
    def rule_read_homes(self, m: ClusterMap) -> Row:
        return m.replicas(METADATA, PARTITION)


class _LateRead(JointSimulation):
    def rule_read_homes(self, m: ClusterMap) -> Row:
        return m.old_replicas(METADATA, PARTITION) or m.replicas(METADATA, PARTITION)


# name -> (what is broken, world, rules, shapes in which it must be seen, invariant that sees it)
Mutant = tuple[str, Callable[..., JointSimulation], TransitionRules, tuple[str, ...], str]
MUTANTS: dict[str, Mutant] = {
    "fenced": (
        "one member of A too few is fenced",
        JointSimulation,
        _Fenced(),
        ("disjoint", "five"),
        "write lost",
    ),
    "pushed": (
        "pushes reach one member of B too few",
        JointSimulation,
        _Pushed(),
        ("disjoint",),
        "write lost",
    ),
    "readfenced": (
        "one reader's fence too few",
        JointSimulation,
        _ReadFenced(),
        ("disjoint", "write-all"),
        "stale read",
    ),
    "noreadfence": (
        "phase 2 is left at once",
        JointSimulation,
        _NoReadFence(),
        ("disjoint", "five"),
        "stale read",
    ),
    "witnesses": (
        "one list of journals too few",
        JointSimulation,
        _Witnesses(),
        ("disjoint", "write-all"),
        "journal lost",
    ),
    "majority": (
        "one new replica of a journal too few",
        JointSimulation,
        _JournalMajority(),
        ("disjoint", "four"),
        "journal lost",
    ),
    "newest": (
        "any config with the right members counts",
        JointSimulation,
        _Newest(),
        ("disjoint", "five"),
        "journal lost",
    ),
    "holds": (
        "a chosen config is enough",
        JointSimulation,
        _Holds(),
        ("disjoint", "overlapping"),
        "journal lost",
    ),
    "since": (
        "reports of nodes that are not fenced count",
        JointSimulation,
        _Since(),
        ("disjoint", "five"),
        "stale read",
    ),
    "nofence": ("nodes serve stale requests", _NoFence, RULES, ("disjoint", "five"), "write lost"),
    "nowritefence": ("nodes take stale writes", _NoWriteFence, RULES, ("disjoint",), "write lost"),
    "noreaderfence": (
        "nodes answer stale reads",
        _NoReaderFence,
        RULES,
        ("disjoint",),
        "stale read",
    ),
    "m3": ("stale requests count", _NoFence, RULES, ("overlapping",), "M3 a stale request counted"),
    "begun": (
        "the last change does not move with the second phase",
        _Begun,
        RULES,
        ("disjoint", "overlapping"),
        "stale read",
    ),
    "notbegun": (
        "the last change does not move with the first phase",
        _NotBegun,
        RULES,
        ("disjoint",),
        "write lost",
    ),
    "earlypush": (
        "pushes from before the fence count",
        _EarlyPush,
        RULES,
        ("disjoint",),
        "write lost",
    ),
    "lategenesis": (
        "fenced members accept a genesis",
        _LateGenesis,
        RULES,
        ("disjoint",),
        "journal lost",
    ),
    "onlyold": ("writes need no quorum in B", _OnlyOld, RULES, ("disjoint",), "write lost"),
    "onlynew": ("writes need no quorum in A", _OnlyNew, RULES, ("disjoint",), "write lost"),
    "earlyread": ("phase 1 reads B", _EarlyRead, RULES, ("disjoint",), "stale read"),
    "lateread": ("phase 2 reads A", _LateRead, RULES, ("disjoint",), "stale read"),
}
