"""`dfs fsck`: checks the consistency of a volume, and optionally repairs it.

1. V3: the checkpoint's tree is the canonical tree of its content (`dfs.volume.fsck.shape`).
2. V1, V2: names, parents, link counts, usage and extents agree (`dfs.volume.fsck.check`), in the
   state that the tree and the journal give at one sequence number.
3. C1: every referenced chunk has at least W good replicas, or k good fragments
   (`dfs.client.chunks.replica_check`).
   This includes the restore points. Damage that only the history has, and restore points that lack
   tree nodes, are always listed, but count as problems only with `all_copies`.
4. J1: no metadata node knows of a fork of the volume's journal (`dfs.cluster.forks`).

A check changes no file, and can run beside writers. It reads the tree once in key order, and sorts
names and chunks in scratch space, so its memory grows only with the damage that it reports. It pins
the state of a large volume, which GC could otherwise remove meanwhile.

A repair uses an exclusive session, so that the volume cannot change and no orphan is still open. It
commits the plan of `dfs.volume.fsck.repair` in small transactions, new items first, so an
interrupted repair loses nothing and can be repeated. It then checks again, and waits for the
chunkservers to restore missing replicas. It rescues the intact parts of lost chunks. Unrecoverable
data is listed with its path, range and advice.

If tree nodes are lost on all replicas, `dfs.client.history.salvage` first rebuilds the volume.
"""

import contextlib
import logging
from collections.abc import Callable, Iterable, Iterator, Sized
from dataclasses import asdict, dataclass, field, replace
from functools import cache, partial
from itertools import islice
from typing import NamedTuple

import trio

from dfs.base.formatting import count, local_time
from dfs.base.ids import SYSTEM_VOLUME, redundancy_for, redundancy_of
from dfs.client.check.losses import list_restore_points
from dfs.client.chunks.client import ChunkClient
from dfs.client.chunks.replica_check import (
    CheckedChunk,
    Progress,
    check_replicas,
    may_be_combined,
    wait_repaired,
)
from dfs.client.connect import Cluster
from dfs.client.data.contents import FileContents
from dfs.client.data.rewriting.rescue import ChunkRescue
from dfs.client.diagnosis import known_forks
from dfs.client.history import pins
from dfs.client.history.damage import (
    decodable_uses,
    describe_points,
    past_advice,
    snapshot_names,
    trace_chunks,
)
from dfs.client.history.salvage import SalvageResult, lost_nodes, salvage_and_check
from dfs.client.history.tree_scan import FETCH as FETCH  # COMPAT(0.3)
from dfs.client.history.tree_scan import TreeScan, run_steps, take_nodes
from dfs.client.history.tree_walk import TreeWalk
from dfs.client.posix.namespace import Namespace
from dfs.client.registry import VolumeInfo, open_registry, open_volume_by_name
from dfs.client.session.session import DEADLINE, Session, open_session
from dfs.client.session.view.fixed import FixedSession
from dfs.client.states import READING, State
from dfs.client.volumes.links import VolumeLinks
from dfs.cluster.forks import ANY_JOURNAL
from dfs.cluster.map import ClusterMap
from dfs.errors import Busy, DfsError, FsError, InUse
from dfs.system.scratch import Scratch, ScratchSorter
from dfs.volume.block import fs_type_of
from dfs.volume.effects import DELETE_RANGE, PUT, Effect
from dfs.volume.fsck.check import Findings, Range, VolumeChecker
from dfs.volume.fsck.inode_names import InodeNames
from dfs.volume.fsck.repair import RepairPlan
from dfs.volume.fsck.salvage import LOST_CHUNK, RevertedFile
from dfs.volume.fsck.shape import ShapeCheck
from dfs.volume.trees.node import Missing
from dfs.volume.view import Txn
from dfs.wire.geo_report import MIRROR, SITE

log = logging.getLogger(__name__)

PIN_LEVEL = 2  # of the root of a tree that is worth a pin, which means some thousand files
ATTEMPTS = 5  # to read a state before GC removes it
BATCH = 4096  # references to chunks that are checked at a time
LISTED = 100_000  # problems, or restored chunks, with a message; further ones are counted
PASSES = 3  # repair passes, because one repair may reveal further problems
EFFECTS = 256  # in one transaction of a repair
EFFECT_BYTES = 256 << 10
_PAST = 1 << 64  # in place of an inode, for a use in a restore point; it sorts last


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
    unlisted_problems: int = 0  # beyond `LISTED`
    unlisted_repairs: int = 0
    is_block_volume: bool = False

    @property
    def ok(self) -> bool:
        """Whether the volume is sound."""
        return not self.problems and not self.unlisted_problems

    @property
    def status(self) -> int:
        """The exit status, as in fsck(8): 0 sound, 1 all corrected, 4 problems remain."""
        return 4 if not self.ok or self.lost else 1 if self.repaired else 0

    def as_dict(self) -> dict[str, object]:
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
            "unlisted_problems": self.unlisted_problems,
            "unlisted_repairs": self.unlisted_repairs,
            "lost": [asdict(loss) for loss in self.lost],
            "lost_in_history": [asdict(loss) for loss in self.expiring],
            "planned": [{"invariant": i, "text": t} for i, t in self.planned],
            "older": [{"path": o.path, "time_ns": o.time, "what": o.what} for o in self.older],
            "damaged_states": [{"time_ns": s.time, "snapshot": s.name} for s in self.damaged],
        }

    def lines(self) -> list[str]:
        """Return the report as lines of text."""
        problems = len(self.problems) + self.unlisted_problems
        repairs = len(self.repaired) + self.unlisted_repairs
        summary = "sound" if self.ok else count(problems, "problem")
        done = f", {count(repairs, 'repair')}" if repairs else ""
        if unlisted := self.unlisted_problems + self.unlisted_repairs:
            done += f" ({unlisted} not listed)"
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
        advice = (
            f"`dfs log {place}` lists the other versions of a file, and"
            f" `dfs restore {place} --at TIME` restores one"
        )
        if self.is_block_volume:
            advice = (
                "the image mixes blocks of different times, so roll the volume back, or check its"
                " file system through `dfs mount --device` before you use it"
            )
        return [
            *(f"  older: {o.path}: {o.what} as of {local_time(o.time)}" for o in self.older),
            f"  later changes are lost; {advice}",
        ]


async def fsck(
    cluster: Cluster,
    name: str,
    *,
    all_copies: bool = False,
    repair: bool = False,
    force: bool = False,
    deadline: float = DEADLINE,
    progress: Progress | None = None,
) -> Report:
    """Check the volume `name` and its restore points, and with `repair` fix what can be fixed.

    With `all_copies`, fewer than N good replicas also count as a problem. Raises `VolumeNotFound`,
    `InUse` if another client writes during a repair, and `DfsError` if the volume is unreadable.
    Without `force`, a repair that would change files at other sites or mirrors raises `InUse` too.
    """
    info = await open_volume_by_name(cluster, name)
    journals = (info.volume_id, SYSTEM_VOLUME, ANY_JOURNAL)
    forks = [fork for fork in await known_forks(cluster) if fork.volume in journals]
    # A repair would change one side of a fork before the operator has chosen.
    job = _FsckJob(
        cluster,
        info,
        all_copies=all_copies,
        repair=repair and not forks,
        refusal="" if force else _refusal_at_link(info),
        may_pin=not forks,
        deadline=deadline,
        progress=progress,
    )
    report = await job.run()
    report.is_block_volume = bool(fs_type_of(info.params))
    report.problems[:0] = [("J1", fork.describe(cluster.get_map())) for fork in forks]
    return report


def _refusal_at_link(info: VolumeInfo) -> str:
    """Return why a repair must not drop or revert files, or "" if no other cluster follows."""
    links = VolumeLinks.of(info.volume_id, info.params)
    if links is None or not (followers := links.named(SITE) + links.named(MIRROR)):
        return ""
    rescue = "fail over to a mirror with `dfs mirror promote --force`"
    if links.named(SITE):
        rescue = "remove this site with `dfs site remove --force` and add it anew"
    elif links.source:
        rescue = "remove this mirror with `dfs mirror remove` and add it anew"
    return (
        f"the repair of volume {info.name} would delete, move or revert damaged files, and"
        f" {', '.join(followers)} would do the same to intact ones: to keep those, {rescue};"
        " otherwise use --force"
    )


class _CheckedState(NamedTuple):
    """A state whose metadata has been checked."""

    scan: TreeScan
    checker: VolumeChecker
    walk: TreeWalk  # for the restore points; it skips the leaves that the checker has read
    defect: str  # of the tree


@dataclass(slots=True)
class _FsckJob:
    """One run of `fsck`."""

    cluster: Cluster
    info: VolumeInfo
    all_copies: bool
    repair: bool
    refusal: str  # of a repair that changes files; "" allows it
    may_pin: bool
    deadline: float
    progress: Progress | None
    why_unpinned: str = "none is made during a repair, or of a forked journal"

    async def run(self) -> Report:
        """Check the volume, after a salvage if tree nodes are lost."""
        try:
            return await self._run_intact()
        except FsError as e:
            if not lost_nodes(e):
                raise
        salvaged = await salvage_and_check(
            self.cluster,
            self.info,
            repair=self.repair,
            refusal=self.refusal,
            deadline=self.deadline,
            progress=self.progress,
        )
        if salvaged is not None and not self.repair:
            saved, checker = salvaged
            report = Report(self.info.name, saved.seq)
            _add_findings(report, checker.found)
            report.planned = saved.outcome.done
            _add_salvage(report, saved, repair=False)
            walk = TreeWalk(self.cluster, deadline=self.deadline)
            await _ChunkAudit(self, checker, report).run(self._reader(b"", 0), walk)
            return report
        report = await self._run_intact()
        if salvaged is not None:
            saved, _ = salvaged
            report.repaired = saved.outcome.done * (not saved.exact) + report.repaired
            _add_salvage(report, saved, repair=True)
        return report

    def _reader(self, root: bytes, seq: int) -> FixedSession:
        info = self.info
        return FixedSession(
            self.cluster, info.volume_id, info.params, root, seq, deadline=self.deadline
        )

    async def _run_intact(self, *, rescues: bool = True) -> Report:
        report = Report(self.info.name)
        mode = "rwx" if self.repair else "ro"
        async with (
            open_session(
                self.cluster,
                self.info.volume_id,
                mode=mode,
                name="dfs fsck",
                deadline=self.deadline,
            ) as session,
            contextlib.AsyncExitStack() as stack,
        ):
            passes = PASSES * self.repair
            while True:
                state, planned = await self._examine(session, stack, report, plan=passes > 0)
                if not planned.effects:
                    break
                if self.refusal and planned.changes_files:
                    raise InUse(self.refusal)
                del state  # frees its scratch space
                await self._commit(session, planned.effects)
                report.repaired += planned.done
                passes -= 1
            report.problems += [("V3", state.defect)] if state.defect else []
            _add_findings(report, state.checker.found)
            await _ChunkAudit(self, state.checker, report).run(session, state.walk)
            rescued = await self._rescue(session) if self.repair and rescues and report.lost else 0
        if rescued:
            text = f"moved the intact parts of {count(rescued, 'extent')} out of lost chunks"
            done = [*report.repaired, ("C1", text)]
            report = await self._run_intact(rescues=False)
            report.repaired[:0] = done
        return report

    async def _rescue(self, session: Session) -> int:
        cluster = self.cluster
        salt = session.view.salt
        chunks = ChunkClient(
            cluster.rpc, cluster.get_map, cluster.clock,
            salt=salt, random=cluster.random, offload=_inline, machine=b"",
        )  # fmt: skip
        contents = FileContents(Namespace(salt), clear_privileges=False)
        return await ChunkRescue(cluster, chunks).run(session, contents)

    async def _examine(
        self, session: Session, stack: contextlib.AsyncExitStack, report: Report, *, plan: bool
    ) -> tuple[_CheckedState, RepairPlan]:
        """Check the current state and plan its repair. Start again if GC removes it meanwhile."""
        for attempt in range(ATTEMPTS):
            await session.refresh()
            source = session
            if self.may_pin and not self.repair and (attempt or await _is_large(session)):
                source = await self._pinned(stack) or session
            root = source.view.root
            report.seq, report.root = source.view.seq, root.hex()
            try:
                state, planned = await self._check_state(source), RepairPlan()
                if plan:
                    now = self.cluster.clock.time_ns()
                    planned = await state.scan.plan_repair(
                        state.checker, now, session.mint_ino, ordered=not state.defect
                    )
            except Missing:
                continue
            except FsError:
                if source.view.root == root:
                    raise
            else:
                return state, planned
        raise Busy(
            f"volume {self.info.name} changes faster than it can be checked without a snapshot"
            f" ({self.why_unpinned}): run `dfs fsck` while nothing writes to it"
        )

    async def _pinned(self, stack: contextlib.AsyncExitStack) -> Session | None:
        """Retain the current state until `stack` closes, and return its reader, if possible."""
        cluster = self.cluster
        info = self.info
        by = "dfs fsck"
        try:
            async with open_registry(cluster, deadline=self.deadline) as volumes:
                state = (await pins.pin(volumes, info, None, by=by, use=READING)).state
        except DfsError as e:  # For example, damage prevents a checkpoint.
            self.why_unpinned = str(e)
            log.info("cannot pin the state of volume %s: %s", info.name, e)
            return None
        await stack.enter_async_context(pins.reading(cluster, info, state, by=by, pinned=True))
        return self._reader(state.root, state.seq)

    async def _check_state(self, session: Session) -> _CheckedState:
        view = session.view
        scan = TreeScan(partial(take_nodes, session), view.root, view.copy_changes(), self.progress)
        checker = VolumeChecker(view.salt, Scratch(), LISTED)
        shape = ShapeCheck(view.salt)
        walk = TreeWalk(self.cluster, session.nodes, self.deadline)
        await scan.check(checker, shape, walk.skip)
        return _CheckedState(scan, checker, walk, shape.defect)

    async def _commit(self, session: Session, effects: list[Effect]) -> None:
        done = 0
        for part in parts(effects):
            await session.transact(_committing(part))
            done += len(part)
            if self.progress is not None:
                self.progress("repairs", done, len(effects))


async def _inline[T](work: Callable[..., T], *args: object) -> T:
    return work(*args)


async def _is_large(session: Session) -> bool:
    view = session.view
    return await session.read(
        lambda _: bool(view.root) and view.nodes.get(view.root).level >= PIN_LEVEL
    )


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


def _add_findings(report: Report, findings: Findings) -> None:
    report.problems += findings.problems
    report.unlisted_problems += findings.unlisted
    report.inodes, report.directories = findings.inodes, findings.directories
    report.size = findings.file_bytes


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


# ------------------------------------------------------------------------------------- repairs


def parts(effects: list[Effect]) -> list[list[Effect]]:
    """Split the effects, in order, into parts that each fit into a transaction."""
    found: list[list[Effect]] = []
    size = EFFECT_BYTES
    for effect in effects:
        more = sum(len(part) for part in effect if isinstance(part, Sized))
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
            elif effect[0] == DELETE_RANGE:
                txn.delete_range(effect[1], effect[2])
            else:
                txn.delete(effect[1])

    return op


# ------------------------------------------------------------------------------------- chunks


class _ChunkAudit:
    """Checks the chunks of a state and of the restore points in batches, and adds to a report."""

    def __init__(self, job: _FsckJob, checker: VolumeChecker, report: Report) -> None:
        self._job = job
        self._checker = checker
        self._report = report
        self._lost: dict[bytes, tuple[str, str]] = {}  # chunks of the state: cause and advice
        self._past: dict[bytes, CheckedChunk] = {}  # damaged chunks of restore points only

    async def run(self, session: Session, walk: TreeWalk) -> None:
        job = self._job
        report = self._report
        uses = self._checker.uses
        points = await list_restore_points(job.cluster, session.volume)
        done = 0
        async for _, page in walk.leaves(state.root for state in points):
            for chunk_id in {chunk_id for chunk_id, _ in decodable_uses(page)}:
                uses.add((chunk_id, _PAST, 0, 0, 0))
            self._show("tree nodes of restore points", done := done + 1, 0)
        with Scratch() as scratch:
            poor = ScratchSorter[tuple[bytes, bool, int]](scratch)
            await self._verify(poor)
            await self._await_repairs(poor)
        await self._add_losses()
        if self._past or walk.lost:
            short = _shortages(job.cluster.get_map(), self._past, job.all_copies)
            await _add_restore_points(session, self._past, short, report, job.all_copies)
        report.problems.sort()
        report.lost, report.expiring = _joined(report.lost), _joined(report.expiring)

    def _show(self, what: str, done: int, total: int) -> None:
        if self._job.progress is not None:
            self._job.progress(what, done, max(done, total))

    async def _verify(self, poor: ScratchSorter[tuple[bytes, bool, int]]) -> None:
        """Check each chunk once. `poor` gets those for which a repair has to wait."""
        report = self._report
        uses = self._checker.uses
        setting = self._checker.found.redundancy
        last = b""
        done = 0

        def show(_what: str, checked: int, _total: int) -> None:
            self._show("chunks", done + checked, len(uses))

        for batch in _batches(uses):
            current: dict[bytes, bool] = {}
            for chunk_id, ino, _, _, length in batch:
                if chunk_id == last:
                    continue
                last = chunk_id
                current[chunk_id] = ino != _PAST
                if ino != _PAST:
                    report.chunks += 1
                    differs = redundancy_of(chunk_id) != redundancy_for(setting, length)
                    report.unconverted += length if differs and chunk_id != LOST_CHUNK else 0
            for chunk_id, copies in (
                await check_replicas(self._job.cluster, current, show)
            ).items():
                if (self._job.repair and copies.good < copies.total) or may_be_combined(copies):
                    poor.add((chunk_id, current[chunk_id], copies.good))
                else:
                    self._judge(chunk_id, copies, current=current[chunk_id])
            self._show("chunks", done := done + len(batch), len(uses))

    async def _await_repairs(self, poor: ScratchSorter[tuple[bytes, bool, int]]) -> None:
        report = self._report
        for number, batch in enumerate(_batches(poor)):
            self._show("chunks to repair", number * BATCH, len(poor))
            found = await wait_repaired(self._job.cluster, [chunk_id for chunk_id, *_ in batch])
            for chunk_id, current, before in batch:
                now = found[chunk_id].good
                unit = found[chunk_id].unit
                is_repaired = self._job.repair and now > before
                if is_repaired and len(report.repaired) >= LISTED:
                    report.unlisted_repairs += 1
                elif is_repaired:
                    text = f"chunk {chunk_id.hex()} has {now} good {unit} again; it had {before}"
                    report.repaired.append(("C1", text))
                self._judge(chunk_id, found[chunk_id], current=current)

    def _judge(self, chunk_id: bytes, copies: CheckedChunk, *, current: bool) -> None:
        report = self._report
        all_copies = self._job.all_copies
        node_map = self._job.cluster.get_map()
        if current:
            report.copies += copies.good
            if copies.lost:
                self._lost[chunk_id] = _explain(node_map, chunk_id, copies)
        if not (short := _shortages(node_map, {chunk_id: copies}, all_copies)):
            return
        if current and len(report.problems) < LISTED:
            report.problems.append(("C1", short[chunk_id]))
        elif current or (all_copies and not copies.lost and len(self._past) >= LISTED):
            report.unlisted_problems += 1
        else:
            self._past[chunk_id] = copies

    async def _add_losses(self) -> None:
        checker = self._checker
        advice = "restore it from a backup, or write it again"
        ranges: list[tuple[Range, str, str]] = [(*each, advice) for each in checker.found.damaged]
        for batch in _batches(checker.uses if self._lost else ()):
            await trio.lowlevel.checkpoint()
            for chunk_id, ino, offset, length, _ in batch:
                if ino != _PAST and chunk_id in self._lost:
                    ranges.append(((ino, offset, length), *self._lost[chunk_id]))
        if ranges:
            names, inodes = InodeNames(), {where[0] for where, *_ in ranges}
            await run_steps(
                checker.name(inodes, names), self._job.progress, "names", checker.found.inodes
            )
            path = cache(names.path)
            self._report.lost += [
                Loss(path(at[0]), at[1], at[2], why, todo) for at, why, todo in ranges
            ]


def _batches[T](values: Iterable[T]) -> Iterator[list[T]]:
    left = iter(values)
    while batch := list(islice(left, BATCH)):
        yield batch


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
            "it was lost with tree nodes or in a backup, and no restore point contains it",
            "restore it from a backup, or write it again; reads fail until then",
        )
    short = chunk_id.hex()[:16]
    if unresponsive := [node_map.name_of(n) for n in copies.unresponsive()]:
        return (
            f"{copies.shortage.format(server='reachable chunkserver')} of chunk {short}",
            f"bring back {', '.join(unresponsive)} and check again",
        )
    bad = sum(state == "quarantined" for _, state in copies.states())
    reads = "reads of its damaged pages" if bad else "reads"
    return (
        f"{copies.shortage.format(server='chunkserver')} of chunk {short}"
        + (f", {bad} have a corrupt one" if bad else ""),
        f"restore it from a backup, or write it again; {reads} fail until then",
    )
