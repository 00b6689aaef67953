"""Pulls a waiting partition (`rejoin.py`) from its other replicas, and validates its old rows.

An old value that only this node has may be a *ghost*: a deleted value whose tombstone the others
have purged. While a partition waits, an entry with a value older than 23 h (`holds_back`) is not
sent and not merged into. `KvReplica` refuses such merges with `Busy`, and the pull sets the peers'
copies aside.

Only a *witness* can show that a value may be deleted: another replica that serves the partition.
A value that no witness knows, and that their purge horizon covers (`kv/horizon.py`), is left out
and kept for the operator (`doubtful.py`). That needs the answers of all other replicas. The rest of
the row is merged with their copies. `witnesses.py` deals with witnesses that were never filled.

Without a witness, every copy of the partition is outdated or damaged, and a missing value says
nothing. The node then merges all that is left, including the rows that its peers withhold. It must
take those too, because it becomes their witness when it stops waiting.

A node that has lost data must pull from N - W + 1 other replicas, one of which has each
acknowledged write. An *intact* copy (`rejoin.py`) lacks no more than that of any replica that was
down, and only has to be free of ghosts. All replicas have a tombstone before it is purged, and each
transition copies the tombstone or the raised horizon like a write. Every read quorum that has lost
no data therefore knows of every purge, though perhaps only through this node. Either proof below
thus does without the unresponsive replicas:

- The node and its witnesses are a read quorum, and no value is in doubt.
- The node has merged the copies of a read quorum that has lost no data, and the horizons of that
  quorum cover none of the values. Its members may all be waiting.

Both also bring the node every acknowledged write. It needs those even if it has no old value, since
it becomes a witness, and would cast doubt on the old writes that it has missed.

The functions yield the effects of `steps.py`. `now` is wall time in microseconds.
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from functools import partial

from dfs.cluster.map import METADATA, ClusterMap
from dfs.errors import (
    Busy,
    Corrupt,
    DeadlineExceeded,
    DfsError,
    NotHome,
    StaleEpoch,
    UnknownMethod,
    Unreachable,
)
from dfs.metadata.digests import REGISTERS, Op, rows_of, value_digest
from dfs.metadata.kv import horizon, versions
from dfs.metadata.kv.quorum import majority
from dfs.metadata.kv.receipts import Sibling
from dfs.metadata.sync import doubtful, witnesses
from dfs.metadata.sync.antientropy import AntiEntropy, members
from dfs.metadata.sync.exchange import Exchange, ExchangeArguments, Key
from dfs.metadata.sync.handover import merge_all
from dfs.metadata.sync.steps import (
    Item,
    Merge,
    Pause,
    ReadRows,
    ReplaceRows,
    Steps,
    WriteLocal,
    ask,
)
from dfs.wire.methods import sync_rpc

# After these errors, a replica counts as not having answered.
_ABSENT = (Unreachable, DeadlineExceeded, Busy, StaleEpoch, NotHome)
BATCH = 256  # rows read or settled at once


@dataclass(slots=True)
class PullAnswers:
    """The other replicas' copies of a partition's old rows."""

    answered: list[int] = field(default_factory=list)  # the peers that were pulled without errors
    aside: dict[bytes, list[bytes]] = field(default_factory=dict)  # row -> what others have of it
    # row -> number of witnesses with a different copy
    unknown: dict[bytes, int] = field(default_factory=dict)
    witnesses: list[int] = field(default_factory=list)
    waiting: list[int] = field(default_factory=list)  # the peers that withhold their old rows
    are_witnesses_unfilled: bool = False


class Pull(Exchange):
    """An exchange that only pulls, and records the peer's copies of old rows."""

    def __init__(self, asked: PullAnswers, *args: *ExchangeArguments) -> None:
        super().__init__(*args)
        self.asked = asked
        if not asked.witnesses:
            self.fetch_method = sync_rpc.SALVAGE  # It includes the rows that the peer withholds.

    def _reconcile(
        self, mine: Sequence[Key], theirs: Sequence[Key], pull: bool, push: bool
    ) -> Steps[None]:
        node = self.node
        others = dict(theirs)
        unknown = self.asked.unknown
        for row, digest in mine if self.peer in self.asked.witnesses else ():
            if others.get(row) != digest:
                own = node.view.get(row)
                if own is not None and node.holds_back(REGISTERS, row, own, self.now):
                    unknown[row] = unknown.get(row, 0) + 1
        yield from super()._reconcile(mine, theirs, pull, push)

    def set_aside(self, row: bytes, value: bytes) -> None:
        """Keep the peer's copy for validation; see `Exchange.set_aside`."""
        self.asked.aside.setdefault(row, []).append(value)


class UnpurgedPull(Pull):
    """A pull without witnesses, which fails instead of taking a value that `purged` covers."""

    def __init__(
        self, purged: versions.Register, asked: PullAnswers, *args: *ExchangeArguments
    ) -> None:
        super().__init__(asked, *args)
        self._purged = purged

    def _take(self, items: Sequence[Item]) -> Steps[None]:
        if any(_may_be_purged(self._purged, self.now, value) for _, value in items):
            raise Busy("it has old KV entries that only a complete replica can validate")
        yield from super()._take(items)


class SalvagingPull(Pull):
    """A pull that also takes the old rows of waiting peers, except those that `purged` covers."""

    def __init__(
        self, purged: versions.Register, asked: PullAnswers, *args: *ExchangeArguments
    ) -> None:
        super().__init__(asked, *args)
        self._purged = purged
        self.fetch_method = sync_rpc.SALVAGE if self.peer in asked.waiting else sync_rpc.ITEMS

    def _take(self, items: Sequence[Item]) -> Steps[None]:
        if self.peer in self.asked.waiting:
            is_suspect = partial(_may_be_purged, self._purged, self.now)
            items = [(row, value) for row, value in items if not is_suspect(value)]
        yield from super()._take(items)


def pull_partition(
    node: AntiEntropy,
    partition: int,
    now: int,
    told: list[str] | None = None,
    away: set[int] | None = None,
    gone: Collection[int] = (),
) -> Steps[bool]:
    """Pull the KV entries of a waiting partition, and return whether the node may serve it.

    Messages about obstacles are appended to `told`. Nodes in `away` are skipped, and unresponsive
    ones are added, so each costs only one timeout. Nodes in `gone` were removed for good.
    After a success, the caller writes `PullFirst.finish`.
    """
    cluster = node.get_map()
    told = [] if told is None else told
    away = set() if away is None else away
    may_serve = yield from _compare(node, partition, now, told, away, gone)
    if not may_serve and node.pull_first.is_intact(partition):
        may_serve = yield from _merge_unpurged(node, partition, now, told, away)
    # Check this last, with no yield after it: a newer map may have marked the partition again.
    return may_serve and not _has_moved(node, cluster, partition)


def _compare(
    node: AntiEntropy,
    partition: int,
    now: int,
    told: list[str],
    away: set[int],
    gone: Collection[int],
) -> Steps[bool]:
    """Pull from the replicas that answer. Return whether they suffice, and no ghost remains."""
    cluster = node.get_map()
    others = [x for x in members(cluster, partition) if x != node.me and x not in gone]
    asked = PullAnswers()
    reached = yield from _survey(node, partition, others, asked, told, away)
    if not asked.witnesses and len(reached) < len(others):  # A silent replica may be a witness.
        return False
    try:
        kind = yield from _choose_pull(node, partition, asked, now)
    except _ABSENT as e:
        told.append(f"partition {partition}: {e}")
        return False
    asked.answered = yield from _pull_from(node, partition, reached, kind, now, told, away)
    if _has_moved(node, cluster, partition):
        return False
    if not set(asked.witnesses or others).issubset(asked.answered):
        return False
    has_all_writes = enough(cluster, partition, node.me, [*asked.answered, *gone])
    if not has_all_writes and not (yield from _quorum_suffices(node, cluster, partition, asked)):
        return False
    return (yield from _settle_old_rows(node, partition, others, asked, now, told))


def _choose_pull(
    node: AntiEntropy, partition: int, asked: PullAnswers, now: int
) -> Steps[Callable[[*ExchangeArguments], Pull]]:
    """Note whether the witnesses are unfilled, and return a pull that misses no write.

    If the undamaged copies among this node and its witnesses are no read quorum, an acknowledged
    write may be only in a row that a waiting peer withholds.
    """
    cluster = node.get_map()
    plain = partial(Pull, asked)
    undamaged = set(asked.witnesses)
    if not undamaged or _is_read_quorum(cluster, partition, undamaged):
        return plain
    if not asked.waiting and not _own_horizon(node, partition):
        return plain
    found = yield from witnesses.read_horizons(node, partition, asked.waiting, asked.witnesses)
    if found is None:
        return plain
    asked.are_witnesses_unfilled = found.are_witnesses_unfilled()
    if node.pull_first.is_intact(partition):
        undamaged.add(node.me)
    if _is_read_quorum(cluster, partition, undamaged):
        return plain
    if asked.are_witnesses_unfilled:
        return partial(SalvagingPull, versions.EMPTY, asked)
    recorded = merge_all([*found.of_waiting.values(), *found.of_witnesses.values()])
    return partial(SalvagingPull, horizon.with_unrecorded(recorded, node.view, now), asked)


def _merge_unpurged(
    node: AntiEntropy, partition: int, now: int, told: list[str], away: set[int]
) -> Steps[bool]:
    """Merge the copies of a read quorum if no purge can concern them, and return whether it has.

    The horizons alone do not suffice: an interrupted purge may have left only its tombstone in this
    quorum. No tombstone vanishes meanwhile, because a purge needs this node.
    """
    cluster = node.get_map()
    peers = [x for x in cluster.read_replicas(METADATA, partition) if x != node.me]
    horizons = yield from _intact_horizons(node, partition, peers, told, away)
    quorum = list(horizons)
    if not _is_read_quorum(cluster, partition, {node.me, *quorum}):
        return False
    if not node.digests.built(REGISTERS):  # All copies would look equal.
        return False
    recorded = merge_all([_own_horizon(node, partition), *horizons.values()])
    purged = horizon.with_unrecorded(recorded, node.view, now)
    if (yield from _has_row(node, partition, partial(_may_be_purged, purged, now))):
        return False
    asked = PullAnswers()
    kind = partial(UnpurgedPull, purged, asked)
    asked.answered = yield from _pull_from(node, partition, quorum, kind, now, told, away)
    # A peer that has lost rows since its first answer may have lost a tombstone.
    confirmed = yield from _intact_horizons(node, partition, asked.answered, told, away)
    if not _is_read_quorum(cluster, partition, {node.me, *confirmed}):
        return False
    if _has_moved(node, cluster, partition):
        return False
    return (yield from _settle_old_rows(node, partition, quorum, asked, now, told))


def _intact_horizons(
    node: AntiEntropy, partition: int, peers: Sequence[int], told: list[str], away: set[int]
) -> Steps[dict[int, bytes]]:
    """The horizon of each of the peers that answers and has lost no data."""
    cluster = node.get_map()
    request = sync_rpc.SyncHorizonRequest(from_node=node.me, partition=partition)
    horizons = {}
    for peer in peers:
        if peer in away:
            continue
        try:
            reply = yield from ask(peer, sync_rpc.HORIZON, request, cluster.epoch)
        except (*_ABSENT, Corrupt, UnknownMethod) as e:  # COMPAT(0.5): it lacks the method.
            told.append(_absence(cluster, partition, peer, e, away))
            continue
        horizons[peer] = reply.horizon
    return horizons


def _may_be_purged(purged: versions.Register, now: int, register: bytes) -> bool:
    return bool(horizon.doubtful(versions.decode(register), versions.EMPTY, purged, now))


def _pull_from(
    node: AntiEntropy,
    partition: int,
    peers: Sequence[int],
    kind: Callable[[*ExchangeArguments], Pull],
    now: int,
    told: list[str],
    away: set[int],
) -> Steps[list[int]]:
    """Pull from each peer, and return those that were pulled without errors."""
    cluster = node.get_map()
    answered = []
    for peer in peers:
        try:
            outcome = yield from node.exchange(
                peer,
                now,
                tables=(REGISTERS,),
                partitions=(partition,),
                forced=True,
                push=False,
                kind=kind,
            )
            if not outcome.partitions and not outcome.errors:
                yield from node.confirm_compared(peer, (partition,), cluster.epoch)
        except _ABSENT as e:
            told.append(_absence(cluster, partition, peer, e, away))
            continue
        told += outcome.errors
        if not outcome.errors:
            answered.append(peer)
    return answered


def _settle_old_rows(
    node: AntiEntropy,
    partition: int,
    others: Sequence[int],
    asked: PullAnswers,
    now: int,
    told: list[str],
) -> Steps[bool]:
    """Validate and replace the old rows, and return whether that has succeeded for all."""
    judged = yield from _validate_old_rows(node, partition, others, asked, now)
    if judged is None:
        told.append(
            f"partition {partition}: this node has old KV entries that not all replicas can"
            " validate"
        )
        return False
    rows = list(judged)
    for at in range(0, len(rows), BATCH):
        settled = yield ReplaceRows([judged[row] for row in rows[at : at + BATCH]])
        if not all(settled):
            told.append(
                f"partition {partition}: KV entries changed while they were being validated"
            )
            return False
    return True


def _has_moved(node: AntiEntropy, cluster: ClusterMap, partition: int) -> bool:
    """Whether the partition's replicas have changed since the map `cluster`."""
    changed_in_epoch = node.get_map().last_change(METADATA, partition)
    return changed_in_epoch != cluster.last_change(METADATA, partition)


def _quorum_suffices(
    node: AntiEntropy, cluster: ClusterMap, partition: int, asked: PullAnswers
) -> Steps[bool]:
    """Whether this node's copy is intact, and was compared with the rest of a read quorum."""
    if not node.pull_first.is_intact(partition) or not node.digests.built(REGISTERS):
        return False
    if not _is_read_quorum(cluster, partition, {node.me, *asked.witnesses}):
        return False
    return (yield from _still_witnesses(node, partition, asked))


def _is_read_quorum(cluster: ClusterMap, partition: int, nodes: set[int]) -> bool:
    replicas = cluster.read_replicas(METADATA, partition)
    needed = max(majority(len(replicas)), min(cluster.params.r, len(replicas)))
    return len(nodes.intersection(replicas)) >= needed


def _still_witnesses(node: AntiEntropy, partition: int, asked: PullAnswers) -> Steps[bool]:
    """Whether no witness has lost rows, or was restored, since the survey."""
    for peer in asked.witnesses:
        if (yield from _waits(node.me, peer, partition, node.get_map().epoch)):
            return False
    return True


def _has_row(node: AntiEntropy, partition: int, matches: Callable[[bytes], bool]) -> Steps[bool]:
    """Whether any of this node's registers in the partition matches."""
    after = b""
    while True:
        rows, more = rows_of(node.view, REGISTERS, partition, after, BATCH)
        if any(matches(value) for _, value in rows):
            return True
        if not more or not rows:
            return False
        after, _ = rows[-1]
        yield Pause(0)


def _survey(
    node: AntiEntropy,
    partition: int,
    others: Sequence[int],
    asked: PullAnswers,
    told: list[str],
    away: set[int],
) -> Steps[list[int]]:
    """Note the witnesses in `asked`, and return the replicas that have responded."""
    cluster = node.get_map()
    serving = {
        *cluster.read_replicas(METADATA, partition),
        *cluster.old_replicas(METADATA, partition),
    }
    reached = []
    for peer in others:
        if peer in away:
            told.append(f"partition {partition}: {cluster.name_of(peer)} is down")
            continue
        try:
            is_waiting = yield from _waits(node.me, peer, partition, cluster.epoch)
        except (*_ABSENT, Corrupt) as e:
            told.append(_absence(cluster, partition, peer, e, away))
            continue
        reached.append(peer)
        if is_waiting:
            asked.waiting.append(peer)
        elif peer in serving:
            asked.witnesses.append(peer)
    return reached


def _absence(
    cluster: ClusterMap, partition: int, peer: int, error: DfsError, away: set[int]
) -> str:
    """Describe why a replica has not answered, and add it to `away` if it is unresponsive."""
    if isinstance(error, Unreachable | DeadlineExceeded):
        away.add(peer)
    return f"partition {partition}, {cluster.name_of(peer)}: {error}"


def enough(cluster: ClusterMap, partition: int, me: int, answered: Sequence[int]) -> bool:
    """Whether every acknowledged write is on one of the other replicas that answered."""
    for replicas in cluster.write_sets(METADATA, partition):
        others = [x for x in replicas if x != me]
        needed = min(len(others), cluster.n - cluster.w + 1)
        if sum(x in answered for x in others) < needed:
            return False
    return True


def _validate_old_rows(
    node: AntiEntropy,
    partition: int,
    others: Sequence[int],
    asked: PullAnswers,
    now: int,
) -> Steps[dict[bytes, tuple[bytes, bytes, bytes]] | None]:
    """Return the replacements of old rows as {row: item of `ReplaceRows`}, or None if undecided."""
    yield Merge(REGISTERS, ())  # what is read must be durable
    suspects: set[bytes] = set()
    judged = {}
    for row in sorted({*asked.aside, *asked.unknown}):
        value = node.view.get(row)
        if value is None:
            continue
        own, known = versions.decode(value), merge_all(asked.aside.get(row, ()))
        # A register begins with (version vector, siblings). A row is suspect if no fetched copy has
        # seen one of its siblings, and every witness lacks the row or has a different one.
        is_unknown = any(not versions.covers(known[0], actor, hlc) for actor, hlc, _ in own[1])
        if is_unknown and 0 < len(asked.witnesses) == asked.unknown.get(row):
            suspects.add(row)
        judged[row] = own, known, value
    purged = versions.EMPTY
    undamaged: dict[int, witnesses.Copies] = {}
    if suspects:
        if not (yield from _still_witnesses(node, partition, asked)):
            return None
        purged = yield from _horizon(node, partition, asked.witnesses, now)
        if asked.are_witnesses_unfilled:
            rows = sorted(suspects)
            undamaged = yield from witnesses.undamaged_copies(node, partition, asked.waiting, rows)

    def is_unknown_to_quorum(row: bytes, sibling: Sibling) -> bool:
        actor, hlc, _ = sibling
        lacking = set(asked.witnesses)
        for peer, copies in undamaged.items():
            vector = merge_all([copies.get(row, b"")])[versions.F_VECTOR]
            if not versions.covers(vector, actor, hlc):
                lacking.add(peer)
        return _is_read_quorum(node.get_map(), partition, lacking)

    items: dict[bytes, tuple[bytes, bytes, bytes]] = {}
    kept: list[Op] = []
    for row, (own, known, value) in judged.items():
        doubts = horizon.doubtful(own, known, purged, now) if row in suspects else ()
        if doubts and len(asked.answered) < len(others):
            return None
        if asked.are_witnesses_unfilled:
            doubts = tuple(sibling for sibling in doubts if is_unknown_to_quorum(row, sibling))
        kept += doubtful.keep_ops(row, doubts, now)
        data = versions.encode(horizon.without(versions.merge(own, known), doubts))
        if data != value:
            items[row] = row, value_digest(REGISTERS, row, value), data
    if kept:
        yield WriteLocal(kept)
    return items


def _horizon(
    node: AntiEntropy, partition: int, peers: Sequence[int], now: int
) -> Steps[versions.Register]:
    """The horizon of this node and its peers. Read it after their rows, as they may purge some."""
    epoch = node.get_map().epoch
    found = [_own_horizon(node, partition)]
    for peer in peers:
        found += yield ReadRows(peer, (horizon.row_for(partition),), epoch)
    return horizon.with_unrecorded(merge_all(found), node.view, now)


def _own_horizon(node: AntiEntropy, partition: int) -> bytes:
    return node.view.get(horizon.row_for(partition)) or b""


def _waits(me: int, peer: int, partition: int, epoch: int) -> Steps[bool]:
    """Whether the partition is waiting on the peer too."""
    request = sync_rpc.SyncBucketsRequest(from_node=me, table=REGISTERS, partitions=(partition,))
    reply = yield from ask(peer, sync_rpc.BUCKETS, request, epoch)
    (waits,) = reply.waiting
    return waits
