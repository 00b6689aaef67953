"""Transactions that depend on the GC cycle: `scenario_home` with MARK entries.

In the model, the cycle is an item of the volume that each MARK changes.  Some operations create a
name only if the cycle has not changed since they began, as `dfs.client.snapshots` does.  The replay
of the journal detects a leader that accepts such an operation in a later cycle.
"""

from typing import Any

from dfs.base.codec import pack
from dfs.metadata.leader.commit.requests import Mark
from dfs.metadata.leader.core import LeaderCore
from dfs.testing.leader.journal_model import Op, judged
from dfs.testing.leader.scenario_home import LeaderWorld, ModelClient, ModelReplica
from dfs.volume.conflict_window import ConflictWindow
from dfs.volume.items import ROUND_KEY
from dfs.volume.records.entry_types import MarkEntry, unpack_entry

NAME = "rounds"
STEPS = 2500
MUTANTS = {
    "unread": "a MARK does not conflict with a read of the GC cycle",
    "taken_over": "a new owner forgets the MARKs before the checkpoint that it begins with",
}


class _Unread(LeaderCore):
    def _apply_mark(self, seq: int, number: int) -> None:
        window = self._window
        self._window = ConflictWindow(0)
        super()._apply_mark(seq, number)
        self._window = window


class _TakenOver(_Unread):
    def _apply_mark(self, seq: int, number: int) -> None:
        # A new leader is `complete` once a checkpoint has given it the control state.
        if self.complete:
            LeaderCore._apply_mark(self, seq, number)
        else:
            super()._apply_mark(seq, number)


CORES: dict[str, type[LeaderCore]] = {"unread": _Unread, "taken_over": _TakenOver}


class GcCycleWorld(LeaderWorld):
    """One schedule with GC cycles."""

    def __init__(self, seed: int, mutant: str | None = None) -> None:
        self.counts = {"rounds": 0}
        super().__init__(seed, mutant)

    def core_class(self) -> type[LeaderCore]:
        return CORES.get(self.mutant or "", LeaderCore)

    def turn(self, replica: ModelReplica) -> None:
        """Sometimes begin a GC cycle, then let the replica work."""
        if replica.core is not None and self.random.random() < 0.05:
            replica.core.submit(Mark(-1))  # -1 begins the next cycle.
        super().turn(replica)

    def choose(self, payload: bytes) -> None:
        """If the chosen entry is a MARK, change the model's GC cycle."""
        super().choose(payload)
        entry = unpack_entry(payload)
        number = entry.cycle if isinstance(entry, MarkEntry) else -1
        if number >= 0:
            self.counts["rounds"] += 1
            self.ledger.states[-1] = {**self.ledger.states[-1], ROUND_KEY: pack((1, number))}

    def invent(self, client: ModelClient) -> Op:
        """Return a random operation, often one that depends on the GC cycle."""
        op = super().invent(client)
        if op[0] != "create" or self.random.random() < 0.2:
            return op
        known = self.ledger.states[min(client.seq, len(self.ledger.states) - 1)].get(ROUND_KEY)
        # A "pin" is a create that requires the GC cycle to be still the `known` one.
        return ("pin", *op[1:], known)


def play(seed: int, *, mutant: str | None = None, steps: int = STEPS) -> tuple[Any, list[str]]:
    """Run one schedule, and return the final world and the violations."""
    world = GcCycleWorld(seed, mutant)
    return world, judged(world, steps, f"{NAME} seed {seed}")


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    return play(seed, mutant=mutant)[1]
