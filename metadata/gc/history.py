"""The upkeep of history: each GC cycle adds restore points, and expires others by policy."""

import logging
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import trio

from dfs.base.gc_epochs import gc_cycle_of
from dfs.base.hashing import digest
from dfs.client import states
from dfs.client.connect import Cluster
from dfs.client.history.pins import expired
from dfs.client.registry import CREATED, VolumeInfo
from dfs.client.session.requests.checkpoints import ForcedCheckpoint, recent_writers
from dfs.client.session.session import Session
from dfs.client.states import State
from dfs.errors import DfsError, InvalidArgument
from dfs.metadata.gc.anchors import StateLifetime, note_ended_states, spared_indexes
from dfs.metadata.gc.refcounts import ONLY_READ, RefCounts
from dfs.metadata.gc.report import GcReport
from dfs.metadata.gc.retentionclock import CycleTime
from dfs.volume.dates import TOLERANCE, lowered, next_date
from dfs.volume.items import ROUND_KEY, decode_volume, volume_key
from dfs.volume.records.access_times import was_only_read
from dfs.volume.retention import policy_of, surplus
from dfs.volume.trees.node import Missing
from dfs.volume.trees.nodecache import NodeCache
from dfs.volume.trees.paged_diff import changes
from dfs.volume.view import Txn

log = logging.getLogger(__name__)

VOLUMES = 16  # asked for their writers at once
WRITERS = 8  # writer names that a restore point records
# Rows that one transaction changes. A row has at most 9 KiB, so a commit stays below `MAX_REQUEST`.
MAX_ROWS = 512
FETCH_TIMEOUT = 10.0  # seconds for some tree nodes
COMPARE_TIMEOUT = 60.0  # seconds for two trees of a volume
DIFFERENCES = 256  # that are compared at once


class HistoryChange(NamedTuple):
    """The rows that a GC cycle changes for one volume."""

    info: VolumeInfo
    new: Sequence[State]  # restore points to add or to rewrite; snapshots are only rewritten
    gone: Sequence[State]  # restore points to remove
    pins: Sequence[str]  # names of the snapshots to remove

    @property
    def rows(self) -> int:
        """The number of rows."""
        return len(self.new) + len(self.gone) + len(self.pins)

    def parts(self) -> Iterator[HistoryChange]:
        """Split this into changes of 1 to `MAX_ROWS` rows.

        Additions come first, so an interruption loses no writer name of a removed restore point.
        """
        info, new, gone, pins = self
        while new or gone or pins:
            first_new = new[:MAX_ROWS]
            new = new[MAX_ROWS:]
            room = MAX_ROWS - len(first_new)
            first_gone = gone[:room]
            gone = gone[room:]
            room -= len(first_gone)
            first_pins = pins[:room]
            pins = pins[room:]
            yield HistoryChange(info, first_new, first_gone, first_pins)


class ReadVolumes:
    """Finds the volumes that programs have only read since their last restore point.

    A restore point for new access times would use the history budget, and would split the quiet
    time whose state the anchors keep. A note remembers that a tree equals the last restore point,
    so a cycle compares only what the previous one has not seen. Any doubt counts as a change.
    """

    def __init__(self, cluster: Cluster, counts: RefCounts) -> None:
        self._cluster = cluster
        self._counts = counts
        self._heads = counts.heads()

    async def has_changed(self, volume: bytes, point: bytes, root: bytes) -> bool:
        """Whether the tree `root` differs from the tree `point` in more than access times."""
        if not point:
            return True
        name = ONLY_READ + volume.hex()
        noted = self._counts.note(name)
        if noted == _fingerprint(point, root):
            return False
        head, _ = self._heads.get(volume, (point, b""))
        base = head if noted == _fingerprint(point, head) else point
        with trio.move_on_after(COMPARE_TIMEOUT):
            try:
                if await self._differs(base, root):
                    return True
            except DfsError as e:
                log.debug("volume %s counts as changed: %s", volume.hex(), e)
                return True
            self._counts.put_note(name, _fingerprint(point, root))
            return False
        return True

    async def _differs(self, old: bytes, new: bytes) -> bool:
        nodes = NodeCache()
        after = b""
        limit = 1  # The first difference usually decides.
        while True:
            try:
                found = changes(nodes.get, old, new, after, limit)
            except Missing as e:
                nodes.add(await self._cluster.blobs.get_many(e.hashes, timeout=FETCH_TIMEOUT))
                continue
            if not all(was_only_read(*difference) for difference in found):
                return True
            if len(found) < limit:
                return False
            after, _, _ = found[-1]
            limit = DIFFERENCES
            await trio.lowlevel.checkpoint()


def _fingerprint(point: bytes, root: bytes) -> int:
    """A number for a pair of trees, which fits into a note."""
    return int.from_bytes(digest(point + root)[:8], signed=True)


@dataclass(frozen=True, slots=True)
class HistoryUpkeep:
    """Step 4 of one GC cycle. Times are in ns."""

    session: Session  # of the system volume
    report: GcReport
    now: int  # on the retention clock
    time: CycleTime | None  # dates the restore points; None stands for the local wall clock
    paused_since: int  # Restore points up to this date do not expire.

    async def run(
        self,
        volumes: Sequence[VolumeInfo],
        marks: Mapping[bytes, ForcedCheckpoint],
        read_volumes: ReadVolumes,
    ) -> None:
        """Register the marked trees that are new, and expire by policy. Raises `DfsError`."""
        histories: dict[bytes, list[State]] = {}
        changed: list[bytes] = []
        for info in volumes:
            volume = info.volume_id
            found = marks.get(volume)
            stored = await self.session.read(partial(states.history, volume_id=volume))
            histories[volume] = stored
            last = stored[-1].root if stored else b""
            if found is None or info.state != CREATED or found.root in (b"", last):
                continue
            if await read_volumes.has_changed(volume, last, found.root):
                changed.append(volume)
        writers = await self._writers(changed)

        changes: list[HistoryChange] = []
        ended: list[tuple[VolumeInfo, StateLifetime]] = []
        for info in volumes:
            volume = info.volume_id
            stored = histories[volume]
            snapshots = await self.session.read(partial(states.snapshots, volume_id=volume))
            latest, trusted = self._dates()
            kept, redated = with_lowered_dates(stored, snapshots, latest, trusted)
            lifetime = None
            if volume in writers:
                date = next_date([state.time for state in kept], latest)
                if kept:
                    lifetime = StateLifetime(kept[-1].time, date - kept[-1].time)
                    ended.append((info, lifetime))
                kept.append(State(marks[volume].seq, date, marks[volume].root, "", writers[volume]))
            try:
                changes.append(await self._thin(info, stored, kept, redated, lifetime))
            except InvalidArgument as e:  # this release cannot read its retention policy
                self.report.held_up.append(f"history of volume {info.name}: {e}")
                self.report.states += len(stored)
        # This comes first, because a later cycle notices an end only until its successor is listed.
        await note_ended_states(self.session, ended, self.now)
        # A failed commit ends the cycle: it may still take effect after the roots have been read.
        for batch in batches(changes):
            await self.session.transact(batch_transaction(batch, self._is_in_round))

    async def _thin(
        self,
        info: VolumeInfo,
        stored: Sequence[State],
        kept: Sequence[State],
        redated: Sequence[State],
        ended: StateLifetime | None,
    ) -> HistoryChange:
        """Return the change from the `stored` points to what the policy leaves of `kept`."""
        dates = [state.time for state in kept]
        spared = spared_indexes(dates, info.params, ended, self.now)
        due = [i for i in surplus(dates, self.now, policy_of(info.params)) if i not in spared]
        if self.report.paused:
            due = [index for index in due if kept[index].time > self.paused_since]
        gone_seqs = {kept[index].seq for index in due}
        successors = {state.seq: state for state in inherit_writers(kept, gone_seqs)}
        left = [successors.get(s.seq, s) for s in kept if s.seq not in gone_seqs]
        new = sorted({*left} - {*stored})
        gone = [state for state in stored if state.seq in gone_seqs]
        pins_until = min(self.now, self.paused_since or self.now)
        pins = await self.session.read(partial(expired, volume_id=info.volume_id, now=pins_until))
        self.report.states += len(left)
        self.report.dropped += len(gone)
        return HistoryChange(info, [*new, *redated], gone, pins)

    def _is_in_round(self) -> bool:
        """Whether no other collector, which could delete the new trees, has begun a cycle."""
        return gc_cycle_of(self.session.min_gc_epoch) < self.report.round

    async def _writers(self, volumes: Sequence[bytes]) -> dict[bytes, tuple[str, ...]]:
        """The names of each volume's recent writers; empty for a volume that does not respond."""
        found: dict[bytes, tuple[str, ...]] = {}
        slots = trio.Semaphore(VOLUMES)

        async def one(volume: bytes) -> None:
            async with slots:
                names, _ = await recent_writers(self.session.cluster, volume)
            found[volume] = tuple(dict.fromkeys(names))[:WRITERS]

        async with trio.open_nursery() as nursery:
            for volume in volumes:
                nursery.start_soon(one, volume)
        return found

    def _dates(self) -> tuple[int, int]:
        """The date of a state that exists now, and the latest date that may be right."""
        wall_time = self.session.cluster.clock.time_ns()
        if self.time is None:
            return wall_time, 1 << 63
        reading, agreed = self.time
        latest = wall_time + agreed.bound
        return latest, max(latest, reading.reached) + TOLERANCE


def inherit_writers(kept: Sequence[State], gone: Container[int]) -> list[State]:
    """Return the restore points that inherit writer names from expired ones (`gone`: seqs)."""
    found: list[State] = []
    names: dict[str, None] = {}
    for state in kept:
        names.update(dict.fromkeys(state.made_by))
        if state.seq in gone:
            continue
        writers = tuple(names)[:WRITERS]
        if writers != state.made_by:
            found.append(state._replace(made_by=writers))
        names.clear()
    return found


def with_lowered_dates(
    history: Sequence[State], snapshots: Sequence[State], latest: int, trusted: int
) -> tuple[list[State], list[State]]:
    """Correct the dates after `trusted`. Return the history, and the snapshots that change."""
    dates = lowered([state.time for state in history], latest, trusted)
    corrected = [state._replace(time=date) for state, date in zip(history, dates, strict=True)]

    def bound(snapshot: State) -> int:
        later = (state.time for state in corrected if state.seq >= snapshot.seq)
        return min(next(later, latest), snapshot.time)

    return corrected, [s._replace(time=bound(s)) for s in snapshots if s.time > trusted]


def history_transaction(
    volume_id: bytes,
    new: Sequence[State],
    gone: Sequence[State],
    pins: Sequence[str],
    in_round: Callable[[], bool],
) -> Callable[[Txn], None]:
    """Return the transaction that adds `new`, and removes `gone` and the snapshots `pins`.

    `in_round` returns False once another collector has begun a cycle.
    """

    def op(txn: Txn) -> None:
        txn.reads(ROUND_KEY)  # conflicts with a cycle that begins before the commit
        # A concurrent purge wins: its removals stay, and no restore point older than a listed one
        # is added (`dfs.client.history.purge`).
        listed = {state.seq for state in states.history(txn, volume_id)}
        last = max(listed, default=-1)
        for state in new:
            if state.name:
                if states.is_kept(txn, volume_id, state):
                    states.put_snapshot(txn, volume_id, state)
            elif state.seq in listed or (state.seq > last and in_round()):
                states.put_history(txn, volume_id, state)
        for state in gone:
            states.drop_history(txn, volume_id, state.seq)
        for name in pins:
            states.drop_snapshot(txn, volume_id, name)

    return op


def batches(changes: Iterable[HistoryChange]) -> Iterator[list[HistoryChange]]:
    """Group changes, in order, into batches of at most `MAX_ROWS` rows."""
    batch: list[HistoryChange] = []
    rows = 0
    for change in changes:
        for part in change.parts():
            if rows + part.rows > MAX_ROWS:
                yield batch
                batch = []
                rows = 0
            batch.append(part)
            rows += part.rows
    if batch:
        yield batch


def batch_transaction(
    batch: Sequence[HistoryChange], in_round: Callable[[], bool]
) -> Callable[[Txn], None]:
    """Return the transaction that runs `history_transaction` for each change of a batch.

    It skips a volume that has lost its name, because nothing would remove new rows of a deleted
    volume. A renamed volume gets its changes in the next cycle.
    """

    def op(txn: Txn) -> None:
        for info, new, gone, pins in batch:
            row = txn.get(volume_key(info.name.encode()))
            if row is not None and decode_volume(row)[0] == info.volume_id:
                history_transaction(info.volume_id, new, gone, pins, in_round)(txn)

    return op
