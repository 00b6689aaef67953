"""Rollbacks under random schedules: `scenario_exclusion` with volumes that go back in time.

A session occasionally rolls the volume back.  The model then takes that older state, and every
later commit must follow from it.  This detects a transaction, or a change under a write lease, that
began before the rollback and commits after it.  The scenario also checks that only an exclusive
session without other sessions rolls back.
"""

from typing import Any

from dfs.metadata.leader.commit.requests import Request, Rollback
from dfs.metadata.leader.core import LeaderCore
from dfs.metadata.leader.sessions import EXCLUSIVE
from dfs.testing.leader.journal_model import Violation, judged
from dfs.testing.leader.scenario_exclusion import ExclusionWorld
from dfs.testing.leader.scenario_home import ModelReplica
from dfs.volume import entries
from dfs.volume.conflict_window import ConflictWindow
from dfs.volume.records.entry_types import CheckpointEntry

NAME = "rollback"
STEPS = 4000
MUTANTS = {
    "delegated": "a volume is rolled back under a delegation, whose commits are not judged",
    "beside_others": "a volume is rolled back by a session that is not alone",
    "old_reads": "a read just before a rollback does not conflict with it",
}


class _Broken(LeaderCore):
    """A mutant that rolls back whenever `_may` allows it."""

    def _form_control(self, request: Request, now: int, formed: Any) -> None:
        session = self.sessions.get(request.sid) if isinstance(request, Rollback) else None
        if isinstance(request, Rollback) and session is not None and self._may(session.mode):
            control = self.control_state(0, timeline=self.seq + 1)
            entry = CheckpointEntry(self.seq, root=request.root, control=control)
            self._start_batch(formed, entry, now, [(request, ())])
        else:
            super()._form_control(request, now, formed)

    def _may(self, mode: str) -> bool:
        return False


class _Delegated(_Broken):
    def _may(self, mode: str) -> bool:
        return mode == EXCLUSIVE


class _BesideOthers(_Broken):
    def _may(self, mode: str) -> bool:
        return not self.holder


class _OldReads(LeaderCore):
    def _apply_checkpoint(self, covered: int, root: bytes, control: Any) -> None:
        window = self._window
        self._window = ConflictWindow(0)
        super()._apply_checkpoint(covered, root, control)
        self._window = window
        window.forget(covered)


CORES: dict[str, type[LeaderCore]] = {
    "delegated": _Delegated,
    "beside_others": _BesideOthers,
    "old_reads": _OldReads,
}


class RollbackWorld(ExclusionWorld):
    """One schedule with rollbacks."""

    def __init__(self, seed: int, mutant: str | None = None) -> None:
        super().__init__(seed, mutant)
        self.counts["rollbacks"] = 0

    def core_class(self) -> type[LeaderCore]:
        return CORES.get(self.mutant or "", LeaderCore)

    def turn(self, replica: ModelReplica) -> None:
        """Sometimes request a rollback, then let the replica work."""
        core = replica.core
        r = self.random
        if core is not None and core.sessions and r.random() < 0.1:
            then = r.randrange(max(1, len(self.ledger.log) - 40), len(self.ledger.states))
            core.submit(Rollback(r.choice(sorted(core.sessions)), b"state %d" % then))
        super().turn(replica)

    def choose(self, payload: bytes) -> None:
        """If the chosen entry is a rollback, check it and restore the model's state."""
        super().choose(payload)
        entry = entries.decode(payload)
        if entry.kind != entries.CHECKPOINT or not entry.body[1].startswith(b"state "):
            return
        if list(self.modes.values()) != [EXCLUSIVE]:
            raise Violation("rolled back by a session that is not alone")
        self.ledger.states[-1] = self.ledger.states[int(entry.body[1][6:])]
        self.counts["rollbacks"] += 1


def play(seed: int, *, mutant: str | None = None, steps: int = STEPS) -> tuple[Any, list[str]]:
    """Run one schedule, and return the final world and the violations."""
    world = RollbackWorld(seed, mutant)
    return world, judged(world, steps, f"{NAME} seed {seed}")


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    return play(seed, mutant=mutant)[1]
