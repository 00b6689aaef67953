"""Pulls a waiting partition (`rejoin.py`) from its other replicas, and validates its old rows.

An old value that only this node has may be a *ghost*: a deleted value whose tombstone the others
have purged. While a partition waits, an entry with a value older than 23 h (`holds_back`) is not
sent and not merged into. `KvReplica` refuses such merges with `Busy`, and the pull sets the peers'
copies aside.

Only a *witness* can show that a value may be deleted: another replica that serves the partition.
A value that no witness knows, and that their purge horizon covers (`kv/horizon.py`), is left out
and kept for the operator (`doubtful.py`). That needs the answers of all other replicas. The rest of
the row is merged with their copies.

If the witnesses are no read quorum, `witnesses.py` also hears the waiting replicas. An acknowledged
write may then be only in a row that a waiting peer withholds. The node judges such rows like its
own and takes them, because it becomes a witness when it stops waiting.

A node that has lost data must pull from N - W + 1 other replicas, one of which has each
acknowledged write. An *intact* copy (`rejoin.py`) lacks no more than that of any replica that was
down, and only has to be free of ghosts. All replicas have a tombstone before it is purged, and each
transition copies the tombstone or the raised horizon like a write. Every read quorum that has lost
no data therefore knows of every purge, though perhaps only through this node. Either proof below
thus does without the unresponsive replicas:

- The node and its witnesses are a read quorum, and no value is in doubt.
- The node has merged the copies of a read quorum that has lost no data, and the horizons of that
  quorum cover none of the values, or no member has missed a purge. They may all be waiting.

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
    # old row that differs on a waiting peer -> the copies of such peers, which may hold ghosts
    disputed: dict[bytes, list[bytes]] = field(default_factory=dict)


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
        for row, digest in mine:
            if others.get(row) != digest:
                own = node.view.get(row)
                if own is not None and node.holds_back(REGISTERS, row, own, self.now):
                    self._note_difference(row)
        yield from super()._reconcile(mine, theirs, pull, push)

    def _note_difference(self, row: bytes) -> None:
        asked = self.asked
        if self.peer in asked.witnesses:
            asked.unknown[row] = asked.unknown.get(row, 0) + 1
        elif self.peer in asked.waiting and not asked.witnesses:
            asked.disputed.setdefault(row, [])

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
    """A pull that also collects the old rows of waiting peers, without merging them yet."""

    def __init__(self, asked: PullAnswers, *args: *ExchangeArguments) -> None:
        super().__init__(asked, *args)
        if self.peer in asked.waiting:
            self.fetch_method = sync_rpc.SALVAGE

    def _fetch(self, rows: list[bytes]) -> Steps[None]:
        try:
            yield from super()._fetch(rows)
        except UnknownMethod:  # COMPAT(0.4): it cannot salvage, so the witnesses must do.
            if not self.asked.witnesses:
                raise
            self.fetch_method = sync_rpc.ITEMS
            yield from super()._fetch(rows)

    def _take(self, items: Sequence[Item]) -> Steps[None]:
        is_waiting = self.peer in self.asked.waiting
        trusted = []
        for row, value in items:
            if is_waiting and horizon.has_old_value(versions.decode(value), self.now):
                self.asked.disputed.setdefault(row, []).append(value)
            else:
                trusted.append((row, value))
        yield from super()._take(trusted)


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
    undamaged = set(asked.witnesses)
    if undamaged and node.pull_first.is_intact(partition):
        undamaged.add(node.me)
    kind = partial(Pull if _is_read_quorum(cluster, partition, undamaged) else SalvagingPull, asked)
    asked.answered = yield from _pull_from(node, partition, reached, kind, now, told, away)
    if _has_moved(node, cluster, partition):
        return False
    if not set(asked.witnesses or others).issubset(asked.answered):
        return False
    has_all_writes = enough(cluster, partition, node.me, [*asked.answered, *gone])
    if not has_all_writes and not (yield from _quorum_suffices(node, cluster, partition, asked)):
        return False
    return (yield from _settle_old_rows(node, partition, others, asked, now, told))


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
    purged = _missed_purges(node, partition, horizons.values(), now)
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


def _missed_purges(
    node: AntiEntropy, partition: int, replies: Collection[sync_rpc.SyncHorizonReply], now: int
) -> versions.Register:
    """The horizon of a read quorum, or an empty one if no member has missed a purge."""
    recorded = merge_all([_own_horizon(node, partition), *(reply.horizon for reply in replies)])
    purged = horizon.with_unrecorded(recorded, node.view, now)
    # A peer without an epoch serves, but this node lacks one only if it has just lost data.
    epochs = [reply.intact_since for reply in replies if reply.intact_since is not None]
    epochs.append(node.pull_first.intact_since(partition) or 0)
    return purged if horizon.may_have_purged_after(purged, min(epochs)) else versions.EMPTY


def _intact_horizons(
    node: AntiEntropy, partition: int, peers: Sequence[int], told: list[str], away: set[int]
) -> Steps[dict[int, sync_rpc.SyncHorizonReply]]:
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
        horizons[peer] = reply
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
    eligible = _possible_witnesses(cluster, partition)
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
        elif peer in eligible:
            asked.witnesses.append(peer)
    return reached


def _possible_witnesses(cluster: ClusterMap, partition: int) -> set[int]:
    """The replicas, except those that a transition is still filling."""
    return {*cluster.read_replicas(METADATA, partition), *cluster.old_replicas(METADATA, partition)}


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
    """Return the replacements of old rows as {row: item of `ReplaceRows`}, or None if undecided.

    The validated rows of waiting peers are merged at once, unless this node has an old row there.
    """
    yield Merge(REGISTERS, ())  # what is read must be durable
    suspects: dict[bytes, bytes] = {}  # row -> this node's register
    judged = {}
    for row in sorted({*asked.aside, *asked.unknown, *asked.disputed}):
        value = node.view.get(row) or b""
        copy = merge_all([value, *asked.disputed.get(row, ())])
        if copy == versions.EMPTY:
            continue
        known = merge_all(asked.aside.get(row, ()))
        # A register begins with (version vector, siblings). A row is suspect if no trusted copy has
        # seen one of its siblings, and it is disputed or differs on every witness.
        is_unknown = any(not versions.covers(known[0], actor, hlc) for actor, hlc, _ in copy[1])
        differs = row in asked.disputed or len(asked.witnesses) == asked.unknown.get(row)
        if is_unknown and differs:
            suspects[row] = value
        judged[row] = copy, known, value
    doubts = {}
    if suspects:
        hearing = yield from _hear(node, partition, asked, suspects, now)
        if hearing is None:
            return None
        for row in suspects:
            copy, known, _ = judged[row]
            doubts[row] = hearing.doubts(row, copy, known, now)
    if any(doubts.values()) and len(asked.answered) < len(others):
        return None
    items: dict[bytes, tuple[bytes, bytes, bytes]] = {}
    salvaged: list[Item] = []
    kept: list[Op] = []
    for row, (copy, known, value) in judged.items():
        left_out = doubts.get(row, ())
        kept += doubtful.keep_ops(row, left_out, now)
        data = versions.encode(horizon.without(versions.merge(copy, known), left_out))
        if data == value:
            continue
        if value and node.holds_back(REGISTERS, row, value, now):
            items[row] = row, value_digest(REGISTERS, row, value), data
        else:
            salvaged.append((row, data))
    if kept:
        yield WriteLocal(kept)
    for at in range(0, len(salvaged), BATCH):
        yield Merge(REGISTERS, salvaged[at : at + BATCH])
    return items


def _hear(
    node: AntiEntropy, partition: int, asked: PullAnswers, suspects: dict[bytes, bytes], now: int
) -> Steps[witnesses.Hearing | None]:
    """Collect the evidence on suspect rows, or return None if a peer has changed its state.

    A peer that has stopped waiting no longer proves that it has missed no purge. The next pull
    counts it as a witness.
    """
    cluster = node.get_map()
    is_read_quorum = partial(_is_read_quorum, cluster, partition)
    needs_all = not is_read_quorum(set(asked.witnesses))
    waiting = [peer for peer in asked.waiting if needs_all and peer in asked.answered]
    testimonies = {}
    for peer in (*asked.witnesses, *waiting) if needs_all else ():
        testimonies[peer] = yield from witnesses.testimony_of(node, partition, peer, list(suspects))
    for peer in waiting:
        if not (yield from _waits(node.me, peer, partition, cluster.epoch)):
            return None
    if not (yield from _still_witnesses(node, partition, asked)):
        return None
    purged = yield from _horizon(node, partition, asked.witnesses, now)
    since = node.pull_first.intact_since(partition) if needs_all else None
    testimonies[node.me] = witnesses.Testimony(suspects, purged, since)
    eligible = _possible_witnesses(cluster, partition)
    return witnesses.Hearing(testimonies, asked.witnesses, eligible, is_read_quorum)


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
