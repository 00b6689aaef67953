"""The conditions under which a transition may leave each phase, based on the nodes' reports.

While replicas move from set A to set B, nodes have different epochs, messages arrive late, and
members of A may be dead. A phase ends when none of that can matter. Compare Raft's joint consensus
(Ongaro and Ousterhout, USENIX ATC 2014, section 6). A node is *fenced* once it refuses requests
that are older than the partition's last change.

Phase 1 (write A and B, read A) to phase 2: an earlier write has W copies in A, all accepted before
their nodes were fenced. Any N - W + 1 fenced members therefore include one with the write. If each
has since pushed the partition to N - R + 1 members of B, counting itself, every R of B have it.

Phase 2 (write A and B, read B) to stable: a reader with an older epoch needs R replies from A,
which it cannot get once N - R + 1 members of A are fenced at phase 2.

Journals change their members through config entries. Each entry is on a majority of A, so any N - N
// 2 members of A together know every journal and its newest relevant config. Phase 1 ends when, for
each journal, a majority of B durably holds the newest reported config, whose members are B. A
fenced member refuses a genesis from an older epoch, because the reports would miss that journal.
For a removed journal, a majority of B must learn that its volume was deleted.

Chunks are immutable and are read from B, then A. Their side ends when each new member of B has the
whole partition. While a replica is down, that wait is skipped, so that it cannot block the change
that replaces the replica. This is safe because an old replica drops a chunk only after all new
replicas have it. A node that is being emptied (weight 0) must still hand everything over, to a
remaining replica if the new one is down. If A has fewer than W members, the wait is skipped only
once W nodes have the partition, because later transitions rely on that many copies.

A fragment has one home, and readers know its old home only during the transition. The chunk side
therefore always waits for new homes that are up. It does not wait for one that is down, unless the
old home is being emptied and the stripe cannot spare that fragment. A stripe that can spare it
depends on its other homes, which may be refilling a new disk, so those must then be complete too.

An amended transition also waits for what it has left on abandoned replicas (`AmendmentMarks`). Each
journal must be confirmed on its new replicas, and each interim chunkserver must have handed over.

Every threshold is capped at the size of its set, which is below N while a cluster grows. Otherwise
one dead member of A blocks nothing unless W = 1 or R = 1. Only copies on replicas count: a write
that counted hints (PW < W) may be invisible until its hints are delivered.

N is the replication factor, W the write quorum and R the read quorum. PW of the W copies must be on
replicas. In the code, `p` is a partition, and `a` and `b` are the numbers of nodes in A and B.

An *amendment* gives a running transition another target. A partition is then *redirected* if its
journals may be on abandoned replicas, and an *interim* chunkserver has data that no new replica
pulls. `m.marks.epoch` is the epoch of the redirection, or 0 if no journals await confirmation.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from dfs.base.hashing import PARTITIONS, digest, partition_of
from dfs.base.ids import Scheme
from dfs.cluster.map import CHUNK, METADATA, ClusterMap
from dfs.cluster.node import Row
from dfs.cluster.stand_ins import KEYS_VETO, VETO
from dfs.errors import ConfigError, RemoteProtocolError

BITMAP_SIZE = PARTITIONS // 8  # bytes
JournalReport = tuple[bytes, Row, int, bool]  # volume, members of its config, config version, held


def bitmap(partitions: Iterable[int]) -> bytes:
    """A set of partitions in 512 bytes: p is the bit of value 1 << p % 8 in byte p // 8."""
    bits = bytearray(BITMAP_SIZE)
    for p in partitions:
        bits[p >> 3] |= 1 << (p & 7)
    return bytes(bits)


def has(bits: bytes, partition: int) -> bool:
    """Whether the partition is in the set."""
    return bool(bits[partition >> 3] >> (partition & 7) & 1)


@dataclass(frozen=True, slots=True)
class MetadataProgress:
    """One metadata node's report on the current transition; a crash must not make it untrue."""

    epoch: int  # it refuses requests that are older than the last changes of this map epoch
    # per member of B: partitions that were pushed there completely, by a push that began after the
    # node was fenced in phase 1 or 2 of this transition
    pushed: Mapping[int, bytes] = field(default_factory=dict)
    # of each journal the node has whose partition is changed: the newest config it knows, and
    # whether it holds that config and everything before it durably
    journals: tuple[JournalReport, ...] = ()
    # `journals` lists all of them, looked up after the fence, and of those that this node has
    # forgotten a majority of B knows
    complete: bool = True
    # only after an amendment: the volumes for which this node has since had a config chosen
    confirmed: tuple[bytes, ...] | None = None

    def fields(self) -> tuple[object, ...]:
        """As a `dfs.base.codec` value."""
        more = () if self.confirmed is None else (self.confirmed,)
        return (self.epoch, tuple(sorted(self.pushed.items())), self.journals, self.complete, *more)

    @classmethod
    def from_fields(cls, value: Any) -> MetadataProgress:
        """From a decoded value; raises `RemoteProtocolError` if it is not one."""
        try:
            epoch, pushed, journals, complete, *more = value
            found = cls(
                epoch,
                dict(pushed),
                tuple((volume, tuple(m), version, held) for volume, m, version, held in journals),
                complete,
                *map(tuple, more),
            )
            good = (
                type(epoch) is int
                and type(complete) is bool
                and all(type(volume) is bytes for volume in found.confirmed or ())
                and all(type(b) is int and _is_bitmap(x) for b, x in found.pushed.items())
                and all(
                    type(volume) is bytes
                    and all(type(m) is int for m in members)
                    and type(version) is int
                    and type(held) is bool
                    for volume, members, version, held in found.journals
                )
            )
        except (TypeError, ValueError) as e:
            raise RemoteProtocolError(f"malformed progress report: {e}") from e
        if not good:
            raise RemoteProtocolError(f"malformed progress report of epoch {epoch!r}")
        return found


@dataclass(frozen=True, slots=True)
class ChunkProgress:
    """One chunkserver's report of the partitions for which it has every chunk.

    "Every chunk" means all that N - W + 1 members of A listed after they were fenced. A remaining
    replica reports what it took from a node being emptied, in place of a new replica that is down.
    """

    epoch: int  # of the map under which `complete` was found out
    complete: bytes  # bitmap
    # bitmap of the partitions whose incoming fragments, of all schemes, are here; b"" for none
    fragments: bytes = b""
    # only after an amendment: the server is fenced, and has nothing left to hand over
    handed_over: bool | None = None

    def fields(self) -> tuple[object, ...]:
        """As a `dfs.base.codec` value."""
        if self.handed_over is not None:
            return (self.epoch, self.complete, self.fragments or bitmap(()), self.handed_over)
        return (self.epoch, self.complete, *filter(None, [self.fragments]))

    @classmethod
    def from_fields(cls, value: object) -> ChunkProgress:
        """From a decoded value; raises `RemoteProtocolError` if it is not one."""
        if not (
            type(value) is tuple
            and len(value) in (2, 3, 4)
            and type(value[0]) is int
            and all(map(_is_bitmap, value[1:3]))
            and all(type(flag) is bool for flag in value[3:])
        ):
            raise RemoteProtocolError("malformed chunk progress report")
        return cls(*value)


class TransitionRules:
    """The thresholds, as methods that the simulator's mutants can override."""

    def fenced(self, m: ClusterMap) -> int:
        """Members of A that must be fenced and have pushed before reads move to B."""
        return m.params.n - m.params.w + 1

    def pushed(self, m: ClusterMap) -> int:
        """Members of B to which each of them must have pushed."""
        return m.params.n - m.params.r + 1

    def read_fenced(self, m: ClusterMap) -> int:
        """Members of A that must refuse readers of A before writes leave A."""
        return m.params.n - m.params.r + 1

    def witnesses(self, m: ClusterMap) -> int:
        """Members of A that must have listed their journals: each majority of A has one."""
        return m.params.n - m.params.n // 2

    def journal_majority(self, m: ClusterMap) -> int:
        """Members of B that must hold a journal's config."""
        return m.params.n // 2 + 1

    def newest(self, version: int, versions: Sequence[int]) -> bool:
        """Whether a reported config version is the journal's present one."""
        return version == max(versions)

    def holds(self, held: bool) -> bool:
        """Whether a replica that reports `held` has the config and everything before it."""
        return held

    def kept(self, m: ClusterMap, losers: Iterable[int]) -> bool:
        """Whether a partition's old replicas keep its chunks until all new ones have them."""
        return all(m.node(x).weight(CHUNK) > 0 for x in losers)

    def holders(self, m: ClusterMap) -> int:
        """Nodes that must have a partition's chunks, even while a replica is down."""
        return min(m.w, m.copies(CHUNK))

    def saved(self, complete: bytes, partition: int) -> bool:
        """Whether a remaining replica has taken the chunks of a node that is being emptied."""
        return has(complete, partition)

    def rebuilt(self, report: ChunkProgress, partition: int) -> bool:
        """Whether a new home has copied or rebuilt its fragments of the partition."""
        return bool(report.fragments) and has(report.fragments, partition)

    def spared(self, m: ClusterMap, parity: int, down: int, emptied: Collection[int]) -> bool:
        """Whether a stripe with `down` dead homes can do without the fragments on `emptied`.

        A write is acknowledged once it survives the loss of one host, so no more may be given up.

        With more than m dead homes, the stripe can spare nothing.
        """
        return down <= parity and len({m.node(x).host for x in emptied}) <= 1

    def confirmed(self, volume: bytes, volumes: Collection[bytes]) -> bool:
        """Whether no config from before an amendment can still be chosen in a journal."""
        return volume in volumes

    def handed_over(self, m: ClusterMap, report: ChunkProgress | None) -> bool:
        """Whether an interim server has passed on the data that no new replica pulls from it."""
        return report is not None and report.epoch >= m.epoch and bool(report.handed_over)

    def since(self, m: ClusterMap, role: str, partition: int) -> int:
        """The first epoch whose reports count for the partition."""
        return m.last_change(role, partition)


RULES = TransitionRules()


@dataclass(frozen=True, slots=True)
class Blockers:
    """What a phase still waits for; false if the phase can end."""

    partitions: Row  # without a quorum
    journals: tuple[bytes, ...]  # volumes whose journal has not moved
    reasons: tuple[str, ...]  # messages for the operator

    def __bool__(self) -> bool:
        return bool(self.partitions or self.journals or self.reasons)


def blockers_of(
    m: ClusterMap,
    role: str,
    reports: Mapping[int, Any],
    rules: TransitionRules = RULES,
    away: Collection[int] = (),
    lost: Collection[int] = (),
) -> Blockers:
    """What the role's current phase waits for, which is exactly what a forced step would lose.

    `reports` has a `MetadataProgress` or a `ChunkProgress` per node number. `away` lists the
    chunkservers that gossip considers dead, and `lost` the departing ones that are given up.
    Raises `ConfigError` if the role is not in transition.
    """
    if not m.phase(role):
        raise ConfigError(f"no {role} replicas are moving in epoch {m.epoch}")
    if role == CHUNK:
        return _chunks(m, reports, rules, away, lost)
    if m.marks.epoch:  # COMPAT(0.3): its reports omit the journals of redirected partitions
        reports = {x: report for x, report in reports.items() if report.confirmed is not None}
    return (
        _phase_1_blockers(m, reports, rules)
        if m.phase(role) == 1
        else _phase_2_blockers(m, reports, rules)
    )


def missing_for_phase_2(
    m: ClusterMap, reports: Mapping[int, MetadataProgress], rules: TransitionRules = RULES
) -> list[str]:
    """Why reads may not move to B yet, in words; [] = `m.advance()` is safe."""
    if m.phase(METADATA) != 1:
        raise ConfigError(f"the metadata is not in phase 1 in epoch {m.epoch}")
    return list(blockers_of(m, METADATA, reports, rules).reasons)


def missing_for_stable(
    m: ClusterMap, reports: Mapping[int, MetadataProgress], rules: TransitionRules = RULES
) -> list[str]:
    """Why A may not be left yet, in words; [] = `m.advance()` is safe."""
    if m.phase(METADATA) != 2:
        raise ConfigError(f"the metadata is not in phase 2 in epoch {m.epoch}")
    return list(blockers_of(m, METADATA, reports, rules).reasons)


# -------------------------------------------------------------------------------------- phases


def _phase_1_blockers(
    m: ClusterMap, reports: Mapping[int, MetadataProgress], rules: TransitionRules
) -> Blockers:
    waits = _Waits(m)
    for p in m.changed(METADATA):
        old = m.old_replicas(METADATA, p)
        new = m.replicas(METADATA, p)
        fenced = _fenced(m, METADATA, p, old, reports, rules)
        ready = 0  # fenced members of A that have pushed to enough members of B
        gaps: list[tuple[int, int]] = []  # (from, to) of the pushes that are missing
        for a in fenced:
            pushed = reports[a].pushed
            gap = [b for b in new if b != a and not (b in pushed and has(pushed[b], p))]
            if len(new) - len(gap) >= min(rules.pushed(m), len(new)):
                ready += 1
            else:
                gaps += [(a, b) for b in gap]
        listed = sum(reports[a].complete for a in fenced)
        unpushed = ready < min(rules.fenced(m), len(old))
        unlisted = listed < min(rules.witnesses(m), len(old))
        if unpushed or unlisted:
            waits.fence(p, [a for a in old if a not in fenced], reports)
            if unpushed:
                waits.push(p, gaps)
            if unlisted:
                waits.listing(p, [a for a in fenced if not reports[a].complete])
    _await_listings(m, reports, rules, waits)
    return waits.result(*_journals(m, reports, rules))


def _phase_2_blockers(
    m: ClusterMap, reports: Mapping[int, MetadataProgress], rules: TransitionRules
) -> Blockers:
    waits = _Waits(m)
    _await_listings(m, reports, rules, waits)
    # The old replicas of a cancelled move were never read, so they need no fence.
    for p in () if m.marks.epoch else m.changed(METADATA):
        old = m.old_replicas(METADATA, p)
        fenced = _fenced(m, METADATA, p, old, reports, rules)
        if len(fenced) < min(rules.read_fenced(m), len(old)):
            waits.fence(p, [a for a in old if a not in fenced], reports)
    # looked at again: whatever would still live at A only is about to become unreachable
    return waits.result(*_journals(m, reports, rules))


def _await_listings(
    m: ClusterMap, reports: Mapping[int, MetadataProgress], rules: TransitionRules, waits: _Waits
) -> None:
    """Wait until every journal of the redirected partitions is in some report."""
    for p in filter(m.is_redirected, range(PARTITIONS if m.marks.epoch else 0)):
        source = m.read_replicas(METADATA, p)
        fenced = _fenced(m, METADATA, p, source, reports, rules)
        if len(fenced) < min(rules.witnesses(m), len(source)):
            waits.fence(p, [a for a in source if a not in fenced], reports)


def _chunks(
    m: ClusterMap,
    reports: Mapping[int, ChunkProgress],
    rules: TransitionRules,
    away: Collection[int],
    lost: Collection[int],
) -> Blockers:
    """What the chunks and fragments wait for; see `blockers_of` for `away` and `lost`."""
    waits = _Waits(m)
    down_not_out = set(away).difference(m.out(CHUNK))
    for p in m.changed(CHUNK):
        old, new = m.old_replicas(CHUNK, p), m.replicas(CHUNK, p)
        losers = [x for x in old if x not in new]
        fenced = _fenced(m, CHUNK, p, new, reports, rules)
        holders = {*old, *(x for x in fenced if has(reports[x].complete, p))}
        enough = len(holders) >= rules.holders(m)
        # Skip the wait while a server is down, unless the partition leaves a node that is being
        # emptied.
        if enough and (down_not_out or any(x in away for x in old)) and rules.kept(m, losers):
            continue
        # If `saved`, the nodes being emptied need not wait for a new replica that is down.
        saved = enough and any(rules.saved(reports[x].complete, p) for x in fenced if x in old)
        if enough and any(x in lost for x in losers):  # a lost server has nothing to save
            saved = saved or rules.kept(m, (x for x in losers if x not in lost))
        for b in new:
            if b in old or (b in away and saved):
                continue
            report = reports.get(b)
            if report is None or report.epoch < rules.since(m, CHUNK, p):
                waits.fence(p, [b], reports)
            elif not has(report.complete, p):
                waits.fill(p, b)
    for scheme in m.schemes:
        for p in m.changed_stripes(scheme):
            for b in _awaited_homes(m, scheme, p, rules, away, lost):
                if not _fenced(m, CHUNK, p, (b,), reports, rules):
                    waits.fence(p, [b], reports)
                elif not rules.rebuilt(reports[b], p):
                    waits.fill(p, b)
    reasons = list(_interim_blockers(m, reports, rules, away, lost))
    down = [x for x in m.leaving if x in away and x not in lost]
    if down and waits.result([], reasons):
        reasons.append(
            f"the removal waits up to an hour for {_names(m, down)}, which may have the last"
            " replica of some data: start it, or repeat the removal with --lost"
        )
    return waits.result([], reasons)


def _interim_blockers(
    m: ClusterMap,
    reports: Mapping[int, ChunkProgress],
    rules: TransitionRules,
    away: Collection[int],
    lost: Collection[int],
) -> Iterable[str]:
    """Name the servers that must still hand over what an abandoned placement gave them.

    A server that stays a member can do that later. It is not awaited while it is down, or, unless
    it is being emptied, while a receiver may be down.
    """
    for x in sorted(m.interim_servers.difference(lost)):
        excused = x not in m.leaving and (x in away or (away and rules.kept(m, [x])))
        if not excused and not rules.handed_over(m, reports.get(x)):
            yield f"node {m.name_of(x)} has not handed over all chunks"


def _awaited_homes(
    m: ClusterMap,
    scheme: Scheme,
    p: int,
    rules: TransitionRules,
    away: Collection[int],
    lost: Collection[int],
) -> list[int]:
    """The homes of a partition's fragments that must be complete."""
    old = m.old_fragment_homes(scheme, p)
    new = m.fragment_homes(scheme, p)
    moves = [(a, b) for a, b in zip(old, new, strict=True) if a != b]
    # The old homes that are being emptied while the new home of their fragment is down.
    emptied = [a for a, b in moves if b in away and not rules.kept(m, [a])]
    spared = rules.spared(m, scheme.m, sum(b in away for b in new), emptied)
    if emptied and spared:
        return [b for b in new if b not in away]
    return [b for a, b in moves if b not in away or (a in emptied and a not in lost)]


def _fenced(
    m: ClusterMap,
    role: str,
    partition: int,
    members: Row,
    reports: Mapping[int, MetadataProgress] | Mapping[int, ChunkProgress],
    rules: TransitionRules,
) -> list[int]:
    since = rules.since(m, role, partition)
    return [a for a in members if a in reports and reports[a].epoch >= since]


def _journals(
    m: ClusterMap, reports: Mapping[int, MetadataProgress], rules: TransitionRules
) -> tuple[list[bytes], list[str]]:
    """The journals whose newest config is on too few new replicas, and a message for each."""
    # volume -> reporting node -> (members, config version, held), as in `JournalReport`
    found: dict[bytes, dict[int, tuple[Row, int, bool]]] = {}
    for number in sorted(reports):
        for volume, members, version, held in reports[number].journals:
            found.setdefault(volume, {})[number] = (members, version, held)
    volumes = []
    reasons = []
    fresh = (report for report in reports.values() if report.epoch >= m.marks.epoch)
    confirmed = {volume for report in fresh for volume in report.confirmed or ()}
    for volume in sorted(found):
        partition = partition_of(digest(volume))
        if not m.old_replicas(METADATA, partition) and not m.is_redirected(partition):
            continue
        known = found[volume]
        # A veto is no real journal: a node reports it to delay the phase (`handoff_veto` in
        # ../stand_ins.py). `KEYS_VETO` begins with `VETO`, so it is tested first.
        if volume.startswith(KEYS_VETO):
            volumes.append(volume)
            reasons.append(
                f"KV entries on {_names(m, known)} are not handed over to their replicas yet:"
                " if this lasts, see `dfs hints list`, `dfs hints doubtful` and `dfs node workers`"
            )
            continue
        if volume.startswith(VETO):
            volumes.append(volume)
            reasons.append(
                f"tree nodes on {_names(m, known)} are not handed over to their replicas yet:"
                " the worker `handoff` in `dfs node workers` shows what they wait for"
            )
            continue
        replicas = m.replicas(METADATA, partition)
        versions = [version for _, version, _ in known.values()]
        holders = [
            b
            for b in replicas
            if b in known
            and rules.holds(known[b][2])
            and set(known[b][0]) == set(replicas)
            and rules.newest(known[b][1], versions)
        ]
        needed = min(rules.journal_majority(m), len(replicas))
        if len(holders) < needed:
            volumes.append(volume)
            reasons.append(
                f"the journal of volume {volume.hex()} (partition {partition}) is on"
                f" {len(holders)} of {needed} new replicas: waiting for"
                f" {_names(m, [b for b in replicas if b not in holders])}"
            )
        elif m.is_redirected(partition) and not rules.confirmed(volume, confirmed):
            volumes.append(volume)
            reasons.append(f"the journal of volume {volume.hex()} has not confirmed its replicas")
    return volumes, reasons


class _Waits:
    """Counts the partitions that wait for each node, to summarise them in a few lines."""

    def __init__(self, m: ClusterMap) -> None:
        self._map = m
        self._partitions: dict[int, None] = {}
        self._waiting: dict[str, set[int]] = {}  # reason -> partitions

    def fence(
        self, p: int, nodes: Iterable[int], reports: Mapping[int, MetadataProgress | ChunkProgress]
    ) -> None:
        for a in nodes:
            report = reports.get(a)
            progress = "has not reported" if report is None else f"is still at epoch {report.epoch}"
            self._add(p, f"node {self._map.node(a).name} {progress}")
        self._partitions[p] = None

    def push(self, p: int, gaps: Iterable[tuple[int, int]]) -> None:
        for a, b in gaps:
            self._add(p, f"node {self._map.node(a).name} has more to push to {self._name(b)}")

    def listing(self, p: int, nodes: Iterable[int]) -> None:
        for a in nodes:
            self._add(p, f"node {self._map.node(a).name} has not listed all its journals")

    def fill(self, p: int, b: int) -> None:
        self._add(p, f"node {self._map.node(b).name} has not received all chunks")

    def _add(self, p: int, what: str) -> None:
        self._partitions[p] = None
        self._waiting.setdefault(what, set()).add(p)

    def _name(self, number: int) -> str:
        return self._map.node(number).name

    def result(self, journals: list[bytes], words: list[str]) -> Blockers:
        counts = {what: len(partitions) for what, partitions in self._waiting.items()}
        reasons = [
            f"{what}: {count} partition{'s' * (count != 1)} waiting"
            for what, count in sorted(counts.items(), key=lambda x: (-x[1], x[0]))
        ]
        return Blockers(tuple(self._partitions), tuple(journals), (*reasons, *words))


def _names(m: ClusterMap, numbers: Iterable[int]) -> str:
    return ", ".join(m.node(x).name for x in numbers)


def _is_bitmap(value: object) -> bool:
    return type(value) is bytes and len(value) == BITMAP_SIZE
