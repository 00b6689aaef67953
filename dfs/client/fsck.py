"""`dfs fsck`: checks the consistency of a volume, and optionally repairs it.

1. V3: the checkpoint's tree is the canonical tree of its content (`dfs.volume.tree.check`).
2. V1, V2: names, parents, link counts, usage and extents agree (`dfs.volume.check`), in the state
   that the tree and the journal give at one sequence number.
3. C1: every referenced chunk has at least W good replicas, or k good fragments
   (`dfs.client.chunks.replica_check`).
   This includes the restore points. Damage that only the history has, and restore points that lack
   tree nodes, are always listed, but count as problems only with `all_copies`.
4. J1: no metadata node knows of a fork of the volume's journal (`dfs.cluster.forks`).

A check only reads, and can run beside writers. A repair uses an exclusive session, so that the
volume cannot change and no orphan is still open. It commits the plan of `dfs.volume.repair` in
small transactions, new items first, so an interrupted repair loses nothing and can be repeated. It
then checks again, and waits for the chunkservers to restore missing replicas. Unrecoverable data is
listed with its path, range and advice.

If tree nodes are lost on all replicas, `dfs.client.history.salvage` first rebuilds the volume. All
metadata is held in memory, at about 300 bytes per item, and twice that during a repair.
"""

from collections.abc import Callable
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from typing import Any

from dfs.base.formatting import count, local_time
from dfs.base.ids import SYSTEM_VOLUME, redundancy_for, redundancy_of
from dfs.client.chunks.replica_check import (
    CheckedChunk,
    Progress,
    check_replicas,
    wait_repaired,
)
from dfs.client.connect import Cluster
from dfs.client.diagnosis import known_forks
from dfs.client.history.damage import (
    decodable_uses,
    describe_points,
    past_advice,
    snapshot_names,
    trace_chunks,
)
from dfs.client.history.salvage import SalvageResult, lost_nodes, salvage
from dfs.client.history.tree_walk import TreeWalk
from dfs.client.losses import list_restore_points
from dfs.client.registry import VolumeInfo, open_volume_by_name
from dfs.client.session.fixed import FixedSession
from dfs.client.session.session import DEADLINE, Session, open_session
from dfs.client.states import State
from dfs.cluster.forks import ANY_JOURNAL
from dfs.cluster.map import ClusterMap
from dfs.errors import Corrupt, FsError
from dfs.volume import tree
from dfs.volume.check import Findings, Range, check
from dfs.volume.effects import PUT, Effect
from dfs.volume.node import Missing
from dfs.volume.nodecache import ALL, NodeCache
from dfs.volume.repair import plan
from dfs.volume.salvage import LOST_CHUNK, RevertedFile
from dfs.volume.view import Txn

FETCH = 256  # tree nodes per request
PASSES = 3  # repair passes, because one repair may reveal further problems
EFFECTS = 256  # in one transaction of a repair
EFFECT_BYTES = 256 << 10


@dataclass(frozen=True, slots=True)
class Loss:
    """An unrecoverable byte range of a file, with advice for the user."""

    path: str
    offset: int
    length: int
    why: str
    advice: str

    def __str__(self) -> str:
        if not self.length:
            return f"{self.path}: {self.why}; {self.advice}"
        return (
            f"{self.path}, bytes {self.offset} to {self.offset + self.length - 1}: {self.why};"
            f" {self.advice}"
        )


@dataclass(slots=True)
class Report:
    """Outcome of a check; `ok` when nothing is wrong (any more)."""

    volume: str
    seq: int = 0
    root: str = ""
    inodes: int = 0
    directories: int = 0
    size: int = 0
    chunks: int = 0
    copies: int = 0
    problems: list[tuple[str, str]] = field(default_factory=list)  # (invariant, text)
    repaired: list[tuple[str, str]] = field(default_factory=list)  # (invariant, text)
    lost: list[Loss] = field(default_factory=list)
    planned: list[tuple[str, str]] = field(default_factory=list)  # what a repair would do
    older: list[RevertedFile] = field(default_factory=list)  # files that a repair reverts
    damaged: list[State] = field(default_factory=list)  # restore points that lack tree nodes
    unconverted: int = 0  # bytes of chunks with another redundancy class than the volume asks for
    expiring: list[Loss] = field(default_factory=list)  # losses that only the history has

    @property
    def ok(self) -> bool:
        """Whether the volume is sound."""
        return not self.problems

    @property
    def status(self) -> int:
        """The exit status, as in fsck(8): 0 sound, 1 all corrected, 4 problems remain."""
        return 4 if self.problems or self.lost else 1 if self.repaired else 0

    def as_dict(self) -> dict[str, Any]:
        """For `--json`."""
        return {
            "volume": self.volume,
            "ok": self.ok,
            "seq": self.seq,
            "root": self.root,
            "inodes": self.inodes,
            "directories": self.directories,
            "bytes": self.size,
            "chunks": self.chunks,
            "copies": self.copies,
            "unconverted_bytes": self.unconverted,
            "problems": [{"invariant": i, "text": t} for i, t in self.problems],
            "repaired": [{"invariant": i, "text": t} for i, t in self.repaired],
            "lost": [asdict(loss) for loss in self.lost],
            "lost_in_history": [asdict(loss) for loss in self.expiring],
            "planned": [{"invariant": i, "text": t} for i, t in self.planned],
            "older": [{"path": o.path, "time_ns": o.time, "what": o.what} for o in self.older],
            "damaged_states": [{"time_ns": s.time, "snapshot": s.name} for s in self.damaged],
        }

    def lines(self) -> list[str]:
        """Return the report as lines of text."""
        summary = "sound" if self.ok else count(len(self.problems), "problem")
        done = f", {count(len(self.repaired), 'repair')}" if self.repaired else ""
        return [
            *(f"repaired {invariant}: {text}" for invariant, text in self.repaired),
            f"volume {self.volume} at commit {self.seq}: {summary}{done}",
            f"  {self.inodes} inodes, {self.directories} of them directories, {self.size} bytes",
            f"  {self.chunks} chunks with {self.copies} verified replicas",
            *(f"  {invariant}: {text}" for invariant, text in self.problems),
            *(f"  with --repair, {invariant}: {text}" for invariant, text in self.planned),
            *(f"  lost: {loss}" for loss in self.lost),
            *(f"  lost in the history: {loss}" for loss in self.expiring),
            *self._older_lines(),
            *self._damaged_lines(),
            *self._unconverted_lines(),
        ]

    def _unconverted_lines(self) -> list[str]:
        if not self.unconverted:
            return []
        return [
            f"  {self.unconverted} bytes are not stored as the volume's setting asks; `dfs volume"
            " set` with --erasure or --copies converts them"
        ]

    def _damaged_lines(self) -> list[str]:
        if not self.damaged:
            return []
        first, last = (local_time(self.damaged[i].time) for i in (0, -1))
        names = ", ".join(state.name for state in self.damaged if state.name)
        named = f" (including the snapshots {names})" if names else ""
        return [
            f"  {count(len(self.damaged), 'restore point')} from {first} to {last}{named}"
            " lost tree nodes; their other contents can be read"
        ]

    def _older_lines(self) -> list[str]:
        if not self.older:
            return []
        place = f"{self.volume}:PATH"
        return [
            *(f"  older: {o.path}: {o.what} as of {local_time(o.time)}" for o in self.older),
            f"  later changes are lost; `dfs log {place}` lists the other versions of a file, and"
            f" `dfs restore {place} --at TIME` restores one",
        ]


async def fsck(
    cluster: Cluster,
    name: str,
    *,
    all_copies: bool = False,
    repair: bool = False,
    deadline: float = DEADLINE,
    progress: Progress | None = None,
) -> Report:
    """Check the volume `name` and its restore points, and with `repair` fix what can be fixed.

    With `all_copies`, fewer than N good replicas also count as a problem. Raises `VolumeNotFound`,
    `InUse` if another client writes during a repair, and `DfsError` if the volume is unreadable.
    """
    info = await open_volume_by_name(cluster, name)
    journals = (info.volume_id, SYSTEM_VOLUME, ANY_JOURNAL)
    forks = [fork for fork in await known_forks(cluster) if fork.volume in journals]
    # A repair would change one side of a fork before the operator has chosen.
    report = await _check(cluster, info, all_copies, repair and not forks, deadline, progress)
    report.problems[:0] = [("J1", fork.describe(cluster.get_map())) for fork in forks]
    return report


async def _check(
    cluster: Cluster,
    info: VolumeInfo,
    all_copies: bool,
    repair: bool,
    deadline: float,
    progress: Progress | None,
) -> Report:
    """`_fsck`, after a salvage if tree nodes are lost."""
    try:
        return await _fsck(cluster, info, all_copies, repair, deadline, progress)
    except FsError as e:
        if not lost_nodes(e):
            raise
    saved = await salvage(cluster, info, repair=repair, deadline=deadline, progress=progress)
    if saved is not None and not repair:
        report = Report(info.name, saved.seq)
        _add_findings(report, saved.outcome.findings)
        report.planned = saved.outcome.done
        _add_salvage(report, saved, repair=False)
        reader = FixedSession(cluster, info.volume_id, info.params, b"", 0, deadline=deadline)
        await _check_chunks(reader, saved.outcome.findings, report, all_copies, False, progress)
        return report
    report = await _fsck(cluster, info, all_copies, repair, deadline, progress)
    if saved is not None:
        report.repaired = saved.outcome.done * (not saved.exact) + report.repaired
        _add_salvage(report, saved, repair=True)
    return report


def _add_salvage(report: Report, saved: SalvageResult, *, repair: bool) -> None:
    nodes = count(saved.lost, "tree node")
    how = "exactly: nothing is lost" if saved.exact else "from restore points"
    if repair:
        text = f"{nodes} lost on all replicas: rebuilt the volume {how}"
        report.repaired.insert(0, ("V3", text))
    else:
        command = f"`dfs fsck --repair {report.volume}`"
        text = f"{nodes} lost on all replicas: {command} rebuilds the volume {how}"
        report.problems.insert(0, ("V3", text))
    report.older, report.damaged = saved.outcome.older, saved.damaged or report.damaged
    advice = "restore it from a backup, or write it again"
    gone = "no restore point contains it"
    wholly = [Loss(path, 0, 0, gone, advice) for path in saved.outcome.gone]
    if saved.outcome.unknown:
        why = "parts of the tree are in no restore point, so more files may be lost"
        wholly.append(Loss("/", 0, 0, why, "compare with a backup"))
    report.lost = _joined(report.lost + wholly)


async def _fsck(
    cluster: Cluster,
    info: VolumeInfo,
    all_copies: bool,
    repair: bool,
    deadline: float,
    progress: Progress | None,
) -> Report:
    mode = "rwx" if repair else "ro"
    async with open_session(
        cluster, info.volume_id, mode=mode, name="dfs fsck", deadline=deadline
    ) as session:
        session.nodes = NodeCache(ALL)
        session.view.nodes = session.nodes
        await session.refresh()
        report = Report(info.name)
        findings = await _read_state(session, report, progress)
        if repair:
            findings = await _repair(session, report, findings, progress)
        _add_findings(report, findings)
        await _check_chunks(session, findings, report, all_copies, repair, progress)
        return report


def _add_findings(report: Report, findings: Findings) -> None:
    report.problems += findings.problems
    report.unconverted = sum(
        length
        for chunk_id, length in findings.chunks.items()
        if redundancy_of(chunk_id) != redundancy_for(findings.redundancy, length)
        and chunk_id != LOST_CHUNK
    )
    report.inodes, report.directories = findings.inodes, findings.directories
    report.size, report.chunks = findings.file_bytes, len(findings.chunks)


def _joined(lost: list[Loss]) -> list[Loss]:
    """Sort losses by path and offset, and merge adjacent ones that have the same cause."""
    found: list[Loss] = []
    for loss in sorted(lost, key=lambda loss: (loss.path, loss.offset)):
        last = found[-1] if found else None
        if (
            last is not None
            and last.offset + last.length == loss.offset
            and replace(last, offset=loss.offset, length=loss.length) == loss
        ):
            found[-1] = replace(last, length=last.length + loss.length)
        else:
            found.append(loss)
    return found


def _loss(findings: Findings, where: Range, why: str, advice: str) -> Loss:
    ino, offset, length = where
    return Loss(findings.path(ino), offset, length, why, advice)


async def _read_state(session: Session, report: Report, progress: Progress | None) -> Findings:
    while True:
        root = session.view.root
        try:
            await _load_tree(session, root, progress)
        except Missing:  # this tree was collected, so a newer one exists
            continue
        if session.view.root == root:
            break  # no checkpoint came in between: the rest runs without giving up control
    view = session.view
    report.seq, report.root = view.seq, root.hex()
    report.problems = []
    try:
        tree.check(session.nodes.get, root, view.salt)
    except Corrupt as e:
        report.problems.append(("V3", str(e)))
    return check(view.scan(), view.salt)


async def _load_tree(session: Session, root: bytes, progress: Progress | None) -> None:
    row = [root] if root else []
    loaded = 0
    while row:
        absent = [node for node in row if node not in session.nodes]
        for start in range(0, len(absent), FETCH):
            await session.fetch(absent[start : start + FETCH])
            loaded += len(absent[start : start + FETCH])
            if progress is not None:
                progress("tree nodes", loaded, loaded)
        nodes = [session.nodes.get(node) for node in row]  # nothing is evicted: no bound
        row = [child for node in nodes if node.level for child in node.values]


# ------------------------------------------------------------------------------------- repairs


async def _repair(
    session: Session, report: Report, findings: Findings, progress: Progress | None
) -> Findings:
    """Plan, commit, and check again, until a plan has nothing to do."""
    for _ in range(PASSES):
        view = session.view
        now = session.cluster.clock.time_ns()
        planned = plan(view.scan(), view.salt, now, session.mint_ino)
        if not planned.effects:
            break
        done = 0
        for part in parts(planned.effects):
            await session.transact(_committing(part))
            done += len(part)
            if progress is not None:
                progress("repairs", done, len(planned.effects))
        report.repaired += planned.done
        await session.refresh()
        findings = await _read_state(session, report, progress)
    return findings


def parts(effects: list[Effect]) -> list[list[Effect]]:
    """Split the effects, in order, into parts that each fit into a transaction."""
    found: list[list[Effect]] = []
    size = EFFECT_BYTES
    for effect in effects:
        more = sum(map(len, effect[1:]))
        if size + more > EFFECT_BYTES or len(found[-1]) == EFFECTS:
            found.append([])
            size = 0
        found[-1].append(effect)
        size += more
    return found


def _committing(part: list[Effect]) -> Callable[[Txn], None]:
    def op(txn: Txn) -> None:
        for effect in part:
            if effect[0] == PUT:
                txn.put(effect[1], effect[2])
            else:
                txn.delete(effect[1])

    return op


# ------------------------------------------------------------------------------------- chunks


async def _check_chunks(
    session: Session,
    findings: Findings,
    report: Report,
    all_copies: bool,
    repair: bool,
    progress: Progress | None,
) -> None:
    cluster, chunks = session.cluster, set(findings.chunks)
    walk = TreeWalk(cluster, session.nodes, session.deadline)
    points = await list_restore_points(cluster, session.volume)
    async for _, page in walk.leaves(state.root for state in points):
        chunks.update(chunk_id for chunk_id, _ in decodable_uses(page))
    found = await check_replicas(cluster, chunks, progress)
    if repair:
        await _repair_chunks(cluster, found, report)
    node_map = cluster.get_map()
    short = _shortages(node_map, found, all_copies)
    for chunk_id, places in findings.references.items():
        report.copies += found[chunk_id].good
        if chunk_id in short:
            report.problems.append(("C1", short.pop(chunk_id)))
        if found[chunk_id].lost:
            why, advice = _explain(node_map, chunk_id, found[chunk_id])
            report.lost += [_loss(findings, where, why, advice) for where in places]
    for where, why in findings.damaged:
        advice = "restore it from a backup, or write it again"
        report.lost.append(_loss(findings, where, why, advice))
    if short or walk.lost:
        await _add_restore_points(session, found, short, report, all_copies)
    report.problems.sort()
    report.lost, report.expiring = _joined(report.lost), _joined(report.expiring)


async def _repair_chunks(
    cluster: Cluster, found: dict[bytes, CheckedChunk], report: Report
) -> None:
    poor = {c: copies.good for c, copies in found.items() if copies.good < copies.total}
    found.update(await wait_repaired(cluster, poor))
    for chunk_id, before in poor.items():
        now, unit = found[chunk_id].good, found[chunk_id].unit
        if now > before:
            text = f"chunk {chunk_id.hex()} has {now} good {unit} again; it had {before}"
            report.repaired.append(("C1", text))


def _shortages(
    node_map: ClusterMap, found: dict[bytes, CheckedChunk], all_copies: bool
) -> dict[bytes, str]:
    """Describe each chunk that has too few good replicas or fragments."""
    short = {}
    for chunk_id, copies in found.items():
        wanted = copies.total if all_copies else copies.required(node_map, chunk_id)
        if copies.good < wanted:
            each = ", ".join(f"{node_map.name_of(n)} {state}" for n, state in copies.states())
            have = f"{copies.good} of {wanted} good {copies.unit}"
            short[chunk_id] = f"chunk {chunk_id.hex()} has {have} ({each})"
    return short


async def _add_restore_points(
    session: Session,
    found: dict[bytes, CheckedChunk],
    short: dict[bytes, str],
    report: Report,
    all_copies: bool,
) -> None:
    """Report incomplete trees, and the chunks in `short`, which only restore points use."""
    restore_points = partial(list_restore_points, session.cluster, session.volume)
    past = await trace_chunks(session, restore_points, short)
    report.damaged = past.incomplete or report.damaged
    problems = [("C1", short[chunk_id], points) for chunk_id, points in past.chunks.items()]
    if past.incomplete and all_copies:  # Otherwise a salvage could never end with success.
        problems.append(("V3", "tree nodes are lost on all replicas", past.incomplete))
    for invariant, text, points in problems:
        if (names := snapshot_names(points)) or all_copies:
            where = describe_points(names, len(points) - len(names))
            report.problems.append((invariant, f"in {where}: {text}"))
    lost = {chunk_id for chunk_id in past.chunks if found[chunk_id].lost}
    if not lost:
        return
    if len(lost) < len(past.chunks):
        past = await trace_chunks(session, restore_points, lost)
    for file in past.files.values():
        names = snapshot_names(file.points)
        losses = report.lost if names or all_copies else report.expiring
        for offset, length, chunk_id in file.uses:
            why, advice = _explain(session.cluster.get_map(), chunk_id, found[chunk_id])
            advice = advice if found[chunk_id].unresponsive() else past_advice(names)
            losses.append(Loss(file.path, offset, length, why, advice))


def _explain(node_map: ClusterMap, chunk_id: bytes, copies: CheckedChunk) -> tuple[str, str]:
    """Return why a chunk is unavailable, and advice for the user."""
    if chunk_id == LOST_CHUNK:
        return (
            "it was lost with tree nodes, and no restore point contains it",
            "restore it from a backup, or write it again; reads fail until then",
        )
    short = chunk_id.hex()[:16]
    if unresponsive := [node_map.name_of(n) for n in copies.unresponsive()]:
        return (
            f"{copies.shortage.format(server='reachable chunkserver')} of chunk {short}",
            f"bring back {', '.join(unresponsive)} and check again",
        )
    bad = sum(state == "quarantined" for _, state in copies.states())
    return (
        f"{copies.shortage.format(server='chunkserver')} of chunk {short}"
        + (f", {bad} have a corrupt one" if bad else ""),
        "restore it from a backup, or write it again; reads fail until then",
    )
