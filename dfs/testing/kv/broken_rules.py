"""The code of the KV mutants: small subclasses and functions that each break one rule.

`dfs.testing.kv.mutants.MUTANTS` describes them, under the names in the tables at the end.
"""

from collections.abc import Callable, Generator, Iterable, Sequence
from typing import Any

from dfs.cluster.changes.joint_quorum import TransitionRules
from dfs.cluster.map import METADATA, ClusterMap
from dfs.errors import DfsError, StaleEpoch
from dfs.metadata.digests import REGISTERS, Change, Op, PartitionDigests, value_digest
from dfs.metadata.kv import coordinator, horizon, operation, quorum, versions
from dfs.metadata.kv import replica as registers
from dfs.metadata.kv.actors import Actors
from dfs.metadata.kv.coordinator import KvCoordinator
from dfs.metadata.kv.operation import KvOperation
from dfs.metadata.kv.quorum import QuorumPlan, Requirement
from dfs.metadata.kv.regained import RegainedPartitions
from dfs.metadata.kv.replica import KvReplica
from dfs.metadata.kv.versions import F_ACTOR, F_HLC, F_SIBLINGS, F_VECTOR, Register, Vector
from dfs.metadata.sync import pull, steps, tombstones
from dfs.metadata.sync.antientropy import AntiEntropy, members
from dfs.metadata.sync.handover import Handover, deliver
from dfs.metadata.sync.hints import HintStore
from dfs.metadata.sync.rejoin import PullFirst
from dfs.metadata.sync.tombstones import Tombstones
from dfs.metadata.sync.witnesses import Hearing


class _Keeps(RegainedPartitions):
    def take(self, touched: Iterable[int]) -> list[int]:
        self.cleared(list(self.pending))
        return []


class _MixesOld(KvReplica):
    def rule_unjudged(self, now_us: int, partition: int, own: Any) -> bool:
        return False


class _KeepsOld(KvReplica):
    regained_class: type[RegainedPartitions] = _Keeps


class _AnyEpoch(KvReplica):
    def rule_stale(self, epoch: int, changed: int) -> bool:
        return False


class _AnyWrite(KvReplica):
    reading = True

    def _one(self, now_us: int, epoch: int, request: Any, *rest: Any) -> Any:
        self.reading = request[0] == registers.GET
        try:
            return super()._one(now_us, epoch, request, *rest)
        finally:
            self.reading = True

    def rule_stale(self, epoch: int, changed: int) -> bool:
        return self.reading and epoch < changed


class _AnyRead(KvReplica):
    writing = False

    def _one(self, now_us: int, epoch: int, request: Any, *rest: Any) -> Any:
        self.writing = request[0] != registers.GET
        try:
            return super()._one(now_us, epoch, request, *rest)
        finally:
            self.writing = False

    def rule_stale(self, epoch: int, changed: int) -> bool:
        return self.writing and epoch < changed


class _NoRepair(KvOperation):
    __slots__ = ()

    def _weak(self) -> bool:
        return True


class _Repair1(KvOperation):
    __slots__ = ()

    def _durable(self) -> bool:
        return bool(self.acked) if not self.mints else super()._durable()


class _RepairPW(KvOperation):
    __slots__ = ()

    def _durable(self) -> bool:
        if self.mints:
            return super()._durable()
        return _any_copy(self.plan.writes, self.acked, self.hinted)


class _M3(KvOperation):
    __slots__ = ()

    def _on_failure(self, now: float, node: int, kind: str, target: int, error: DfsError) -> None:
        if kind == registers.MERGE and isinstance(error, StaleEpoch):
            self._on_copy(node)
        else:
            super()._on_failure(now, node, kind, target, error)


class _MintB(KvCoordinator):
    def _require_replica(self, partition: int, plan: QuorumPlan) -> None:
        if self.number not in plan.writers:
            super()._require_replica(partition, plan)


class _Forgetful(KvCoordinator):
    def start_put(self, now: float, token: Any, *rest: Any) -> Any:
        self._memory.clear()
        return super().start_put(now, token, *rest)


class _MintAgain(KvCoordinator):
    def finish(self, operation: KvOperation, result: Any) -> None:
        super().finish(operation, result)
        known = self._memory.get(operation.options.request)
        if known is not None and not known.register and isinstance(result, Exception):
            del self._memory[operation.options.request]


class _NoMap(KvCoordinator):
    def changed_since(self, operation: KvOperation) -> bool:
        return False


class _Fence1(TransitionRules):
    def fenced(self, m: ClusterMap) -> int:
        return super().fenced(m) - 1

    def witnesses(self, m: ClusterMap) -> int:
        return 0


class _Push1(TransitionRules):
    def pushed(self, m: ClusterMap) -> int:
        return super().pushed(m) - 1


class _ReadFence1(TransitionRules):
    def read_fenced(self, m: ClusterMap) -> int:
        return 0


class _AnyReport(TransitionRules):
    def since(self, m: ClusterMap, role: str, partition: int) -> int:
        return 0


class _ExPush(AntiEntropy):
    def may_send(self, *_: Any) -> bool:
        return True

    def _check(self, *_: Any) -> None:
        pass

    def peers(self, cluster: ClusterMap) -> list[int]:
        return [n.number for n in cluster.nodes if n.metadata_addr and n.number != self.me]

    def shared(self, cluster: ClusterMap, peer: int) -> list[int]:
        return [p for p in range(64) if peer in cluster.write_sets(METADATA, p)[-1]]


class _PushWaiting(AntiEntropy):
    def rule_vouches(self, partition: int) -> bool:
        return True


class _OldHints(HintStore):
    ttl = 1 << 62

    def rule_direct(self, hint: Any, now: int) -> bool:
        return True


class _Discards(Handover):
    def run(self, copies: Any) -> Any:
        yield steps.Pause(0)
        return [True] * len(copies)


class _ClearsForGood(KvReplica):
    def _clear(self, work: Any, before: Any, ops: list[Op]) -> None:
        super()._clear(work, before, [])


class _NoHorizon(KvReplica):
    def _raise_horizon(self, *_: Any) -> None:
        pass


class _SendsOutdated(KvOperation):
    __slots__ = ()

    def rule_outdated(self) -> bool:
        return False


class _LastingGuest(Actors):
    def end_guest(self, partition: int) -> None:
        pass


def _always_waits(_me: int, _peer: int, _partition: int, _epoch: int) -> steps.Steps[bool]:
    yield from ()
    return True


def _never(*_arguments: object) -> steps.Steps[bool]:
    yield from ()
    return False


def _unknown_is_ghost(copy: Register, known: Register, _horizon: Register, now: int) -> Any:
    old = [s for s in copy[F_SIBLINGS] if s[F_HLC] < now - horizon.KEEP]
    return tuple(s for s in old if not versions.covers(known[F_VECTOR], s[F_ACTOR], s[F_HLC]))


def _by_newest_write(register: Register, now: int) -> bool:
    return 0 < versions.newest_hlc(register) < now - horizon.KEEP


class _HintSender(HintStore):
    def _send(self, target: int, hints: Any, now: int) -> Any:
        cluster = self.get_map()
        for hint in hints:
            for node in members(cluster, registers.partition_of_row(hint.row)):
                yield from deliver(self.me, node, [(hint.row, hint.register, now)], cluster.epoch)
        return list(hints)


class _HintReceiver(HintStore):
    def handle(self, sender: int, epoch: int, items: Any, now: int) -> Any:
        return super().handle(sender, epoch, items, 0)


class _Grace0(Tombstones):
    grace = -(1 << 62)


class _Settle0(Tombstones):
    settle = -(1 << 62)


class _OneReplica:
    """A map in which every partition has one replica."""

    def __init__(self, cluster: ClusterMap, me: int) -> None:
        self._cluster = cluster
        self._me = me

    def replicas(self, _role: str, _partition: int) -> tuple[int, ...]:
        return (self._me,)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._cluster, name)


def one_home(cluster: ClusterMap, me: int) -> Any:
    """Return a view of `cluster` in which `me` is the only replica of every partition."""
    return _OneReplica(cluster, me)


class _NotAll(Tombstones):
    def allowed(self, cluster: ClusterMap, partition: int) -> bool:
        return cluster.phase(METADATA) == 0 and cluster.replicas(METADATA, partition)[0] == self.me

    def _confirm(self, cluster: Any, partition: int, items: Any, now: int) -> Any:
        try:
            return (yield from super()._confirm(cluster, partition, items, now))
        except DfsError:
            alone = one_home(cluster, self.me)
            return (yield from super()._confirm(alone, partition, items, now))

    def _purge(self, cluster: Any, batch: Any) -> Any:
        try:
            return (yield from super()._purge(cluster, batch))
        except DfsError:
            alone = one_home(cluster, self.me)
            return (yield from super()._purge(alone, batch))


class _NoPull(PullFirst):
    def waiting(self, partition: int) -> bool:
        return False


class _NoGrace(Tombstones):
    grace = -(1 << 62)
    settle = -(1 << 62)


class _PurgeEarly(Tombstones):
    settle = -(1 << 62)

    def allowed(self, cluster: ClusterMap, partition: int) -> bool:
        return cluster.phase(METADATA) == 0 and cluster.replicas(METADATA, partition)[0] == self.me

    def _confirm(self, cluster: Any, partition: int, items: Any, now: int) -> Any:
        doomed = [(row, value_digest(REGISTERS, row, value)) for row, value in items]
        yield steps.Pause(0)
        return tombstones.PurgeBatch(partition, cluster.epoch, now, doomed)

    def _purge(self, cluster: ClusterMap, batch: Any) -> Generator[Any, Any, int]:
        gone = yield steps.Purge(batch.rows)
        return sum(map(bool, gone))


class _PurgeMoving(Tombstones):
    settle = 0

    def allowed(self, cluster: ClusterMap, partition: int) -> bool:
        return cluster.replicas(METADATA, partition)[0] == self.me

    def purge(self, now: int) -> Generator[Any, Any, int]:
        for batch in self.batches:
            batch.epoch = self.get_map().epoch
        return super().purge(now)

    def _check(self, *_: Any) -> None:
        pass


class _NoDigest(PartitionDigests):
    def ops(self, changes: Sequence[Change]) -> list[Op]:
        return super().ops(changes[1:] if len(changes) > 1 else changes[:0])


_merge, _put = versions.merge, versions.put


def _merge_newer(a: Register, b: Register) -> Register:
    vector, siblings = _merge(a, b)[:2]
    return vector, siblings[:1]


def _merge_sees(a: Register, b: Register) -> Register:
    vector, siblings = _merge(a, b)[:2]
    both = {x[:2] for x in a[F_SIBLINGS]} & {x[:2] for x in b[F_SIBLINGS]}
    if a[F_SIBLINGS] and b[F_SIBLINGS]:
        siblings = tuple(x for x in siblings if x[:2] in both) or siblings
    return vector, siblings


def _merge_three(a: Register, b: Register) -> Register:
    vector, siblings = _merge(a, b)[:2]
    return vector, siblings[:3]


def _put_nodot(
    register: Register, context: Vector, actor: bytes, hlc: int, value: bytes | None, origin: Any
) -> Register:
    vector, siblings = _put(register, context, actor, hlc, value, origin)[:2]
    if value is None:
        vector = versions.join(register[0], context) or vector
    return vector, siblings


def _put_nothing(
    register: Register, context: Vector, actor: bytes, hlc: int, value: bytes | None, origin: Any
) -> Register:
    return _put(register, (), actor, hlc, value, origin)


def _put_all(
    register: Register, context: Vector, actor: bytes, hlc: int, value: bytes | None, origin: Any
) -> Register:
    return _put(register, versions.join(register[0], context), actor, hlc, value, origin)


def _fewer(quotas: tuple[Requirement, ...], holders: Any, hinted: Any) -> bool:
    less = tuple((row, max(1, total - 1), max(0, replicas - 1)) for row, total, replicas in quotas)
    return quorum.satisfied(less, holders, hinted)


def _any_copy(quotas: tuple[Requirement, ...], holders: Any, hinted: Any) -> bool:
    return quorum.satisfied(tuple((row, total, 0) for row, total, _ in quotas), holders, hinted)


class _FewerReads(QuorumPlan):
    __slots__ = ()

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.reads = tuple((row, max(1, r - 1), max(0, pr - 1)) for row, r, pr in self.reads)


class _NoPR(QuorumPlan):
    __slots__ = ()

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.reads = tuple((row, r, 0) for row, r, _ in self.reads)


class _WriteA(QuorumPlan):
    __slots__ = ()

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.writes = self.writes[:1]
        self.writers = self.writes[0][0]


class _WriteB(QuorumPlan):
    __slots__ = ()

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.writes = self.writes[-1:]


class _ReadB(QuorumPlan):
    __slots__ = ()

    def __init__(self, cluster_map: ClusterMap, me: int, partition: int, *rest: Any) -> None:
        super().__init__(cluster_map, me, partition, *rest)
        replicas = cluster_map.replicas(METADATA, partition)
        if me in replicas and len(self.reads) == 1:
            self.readers = replicas
            self.reads = tuple((replicas, r, pr) for _, r, pr in self.reads)


class _SameActor(Actors):
    def actor(self, partition: int) -> bytes | None:
        since = self._since[partition]
        if since:
            self._since[partition] = 1
        try:
            return super().actor(partition)
        finally:
            self._since[partition] = since

    def recognise(self, partition: int, theirs: Vector, own: Vector) -> None:
        pass


class _MintsInB(Actors):
    """A node that acts as a full replica as soon as it accepts writes."""

    def follow(self, cluster_map: ClusterMap) -> None:
        super().follow(cluster_map)
        for partition in range(len(self._since)):
            if not self._since[partition] and self._number in members(cluster_map, partition):
                self._since[partition] = cluster_map.epoch


class _OldClock(Actors):
    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.last = 0

    def tick(self, now_us: int, actor: bytes, seen: Vector) -> int:
        return super().tick(now_us, actor, ())


class _NoNotice(Actors):
    """A node that keeps its actor IDs even after it has lost data."""

    def recognise(self, partition: int, theirs: Vector, own: Vector) -> None:
        pass


# mutant -> what it replaces, by the names of `dfs.testing.kv.mutants.Classes`
CLASSES: dict[str, dict[str, Any]] = {
    "nofence": {"registers": _AnyEpoch},
    "nowritefence": {"registers": _AnyWrite},
    "noreadfence": {"registers": _AnyRead},
    "resend": {"coordinator": _Forgetful},
    "mintagain": {"coordinator": _MintAgain},
    "nomap": {"coordinator": _NoMap},
    "fence-1": {"rules": _Fence1()},
    "push-1": {"rules": _Push1()},
    "readfence-1": {"rules": _ReadFence1()},
    "anyreport": {"rules": _AnyReport()},
    "expush": {"antientropy": _ExPush},
    "pushwaiting": {"antientropy": _PushWaiting},
    "oldhints": {"hints": _OldHints},
    "nograce": {"tombstones": _NoGrace},
    "purgeearly": {"tombstones": _PurgeEarly},
    "purgemoving": {"tombstones": _PurgeMoving},
    "nodigest": {"digests": _NoDigest},
    "norepair": {"operation": _NoRepair},
    "repair1": {"operation": _Repair1},
    "repairpw": {"operation": _RepairPW},
    "m3": {"operation": _M3},
    "mintb": {"coordinator": _MintB},
    "hintsender": {"hints": _HintSender},
    "hintreceiver": {"hints": _HintReceiver},
    "grace0": {"tombstones": _Grace0},
    "settle0": {"tombstones": _Settle0},
    "notall": {"tombstones": _NotAll},
    "mixesold": {"registers": _MixesOld},
    "keepsold": {"registers": _KeepsOld},
    "discards": {"handover": _Discards},
    "clears": {"registers": _ClearsForGood},
    "nohorizon": {"registers": _NoHorizon},
    "outdated": {"operation": _SendsOutdated},
    "nopull": {"pull_first": _NoPull},
}
# mutant -> (module, attribute, replacement)
PATCHES: dict[str, tuple[Any, str, Callable[..., Any]]] = {
    "w-1": (operation, "satisfied", _fewer),
    "nopw": (operation, "satisfied", _any_copy),
    "r-1": (coordinator, "QuorumPlan", _FewerReads),
    "writea": (coordinator, "QuorumPlan", _WriteA),
    "writeb": (coordinator, "QuorumPlan", _WriteB),
    "readb": (coordinator, "QuorumPlan", _ReadB),
    "mergenewer": (versions, "merge", _merge_newer),
    "mergesees": (versions, "merge", _merge_sees),
    "limitmerge": (versions, "merge", _merge_three),
    "nodot": (versions, "put", _put_nodot),
    "nocontext": (versions, "put", _put_nothing),
    "allcontext": (versions, "put", _put_all),
    "nopr": (coordinator, "QuorumPlan", _NoPR),
    "mintb": (registers, "Actors", _MintsInB),
    "sameactor": (registers, "Actors", _SameActor),
    "oldclock": (registers, "Actors", _OldClock),
    "lastingguest": (registers, "Actors", _LastingGuest),
    "allghosts": (horizon, "doubtful", _unknown_is_ghost),
    "neverintact": (PullFirst, "is_intact", lambda _self, _partition: False),
    "alwaysintact": (PullFirst, "is_intact", PullFirst.waiting),
    "anyage": (pull, "_is_read_quorum", lambda *_: True),
    "needswitness": (pull, "_merge_unpurged", _never),
    "unpurged": (pull, "_may_be_purged", lambda *_: False),
    "peerhorizon": (pull, "_own_horizon", lambda _node, _partition: b""),
    "missedall": (horizon, "may_have_purged_after", lambda *_: True),
    "missednone": (horizon, "may_have_purged_after", lambda *_: False),
    "mergesall": (Hearing, "_is_unknown_to_quorum", lambda *_: False),
    "nowitness": (pull, "_waits", _always_waits),
    "mixesold": (horizon, "has_old_value", _by_newest_write),
    "newestwrite": (horizon, "has_old_value", _by_newest_write),
    "amnesia": (registers, "Actors", _NoNotice),
}
