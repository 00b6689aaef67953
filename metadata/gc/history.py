"""The changes that a GC cycle makes to a volume's list of restore points."""

from collections.abc import Callable, Container, Sequence
from typing import Any

from dfs.client import states
from dfs.client.states import State
from dfs.volume.items import ROUND_KEY

WRITERS = 8  # writer names that a restore point records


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


def history_transaction(
    volume_id: bytes,
    new: Sequence[State],
    gone: Sequence[State],
    pins: Sequence[str],
    in_round: Callable[[], bool],
) -> Callable[[Any], None]:
    """Return the transaction that adds `new`, and removes `gone` and the snapshots `pins`.

    `in_round` returns False once another collector has begun a cycle.
    """

    def op(txn: Any) -> None:
        txn.reads(ROUND_KEY)  # conflicts with a cycle that begins before the commit
        # A concurrent purge wins: its removals stay, and no restore point older than a listed one
        # is added (`dfs.client.history.purge`).
        listed = {state.seq for state in states.history(txn, volume_id)}
        last = max(listed, default=-1)
        for state in new:
            if state.seq in listed or (state.seq > last and in_round()):
                states.put_history(txn, volume_id, state)
        for state in gone:
            states.drop_history(txn, volume_id, state.seq)
        for name in pins:
            states.drop_snapshot(txn, volume_id, name)

    return op
