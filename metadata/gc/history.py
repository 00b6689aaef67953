"""Changes of the list of states that are kept: what a round adds to it and takes from it."""

from collections.abc import Callable, Container, Sequence
from typing import Any

from dfs.client import states
from dfs.client.states import State
from dfs.volume.items import ROUND_KEY

WRITERS = 8  # names of sessions that a state tells


def inherit_writers(kept: Sequence[State], gone: Container[int]) -> list[State]:
    """States that stay and tell now who wrote for those before them that go; `gone`: their seqs."""
    found: list[State] = []
    names: dict[str, None] = {}
    for state in kept:
        names.update(dict.fromkeys(state.made_by))
        if state.seq in gone:
            continue
        told = tuple(names)[:WRITERS]
        if told != state.made_by:
            found.append(state._replace(made_by=told))
        names.clear()
    return found


def history_transaction(
    volume_id: bytes,
    new: Sequence[State],
    gone: Sequence[State],
    pins: Sequence[str],
    in_round: Callable[[], bool],
) -> Callable[[Any], None]:
    """The transaction that does it.  `in_round`: whether no other collector began a round since."""

    def op(txn: Any) -> None:
        txn.reads(ROUND_KEY)  # so this is run again if a round begins before it is committed
        # What somebody has given up meanwhile stays so, and what is older than a state that he has
        # listed is not added any more (`dfs.client.history.purge`).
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
