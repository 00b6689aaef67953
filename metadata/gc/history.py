"""The changes that a GC cycle makes to the volumes' lists of restore points."""

from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from typing import NamedTuple

from dfs.client import states
from dfs.client.registry import VolumeInfo
from dfs.client.states import State
from dfs.volume.dates import lowered
from dfs.volume.items import ROUND_KEY, decode_volume, volume_key
from dfs.volume.view import Txn

WRITERS = 8  # writer names that a restore point records
# Rows that one transaction changes. A row has at most 9 KiB, so a commit stays below `MAX_REQUEST`.
MAX_ROWS = 512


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

    def parts(self) -> Iterator["HistoryChange"]:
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
