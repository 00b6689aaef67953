"""Mutants of `LeaderCore` that each break one rule, for `scenario_home`."""

from typing import Any

from dfs.metadata.leader.commit.batches import Answer
from dfs.metadata.leader.commit.requests import Commit, Open, Request
from dfs.metadata.leader.core import LeaderCore
from dfs.metadata.leader.sessions import SessionRecord
from dfs.volume.conflict_window import ConflictWindow


class _EarlyConflict(LeaderCore):
    def _validate(self, request: Commit, batch: ConflictWindow) -> Any:
        verdicts = super()._validate(request, batch)
        return (False,) * len(request.txns) if verdicts is None else verdicts


class _NoIntraBatch(LeaderCore):
    def _validate(self, request: Commit, batch: ConflictWindow) -> Any:
        return super()._validate(request, ConflictWindow(0))


class _NoIntraRequest(LeaderCore):
    def _validate(self, request: Commit, batch: ConflictWindow) -> Any:
        verdicts = super()._validate(request, batch)
        if verdicts is None:
            return None
        return tuple(not self.changed_since(request.base, txn[0], txn[1]) for txn in request.txns)


class _FloorIgnored(LeaderCore):
    def changed_since(self, base: int, keys: Any, groups: Any) -> bool:
        return super().changed_since(max(base, self.covered), keys, groups)


class _BareCheckpoint(LeaderCore):
    def control_state(self, tree_bytes: int, timeline: int = 0) -> tuple[Any, ...]:
        kept = self.sessions
        self.sessions = {
            s.sid: SessionRecord(s.sid, s.mode, s.nonce, s.name) for s in kept.values()
        }
        bare = super().control_state(tree_bytes, timeline)
        self.sessions = kept
        return bare


class _DedupAtArrival(LeaderCore):
    def _known_result(self, session: SessionRecord, request: Commit) -> Answer:
        return None


class _NonceIgnored(LeaderCore):
    def _form_control(self, request: Request, now: int, formed: Any) -> None:
        if isinstance(request, Open):
            self.nonces.pop(request.nonce, None)
        super()._form_control(request, now, formed)


class _WallStamps(LeaderCore):
    def form_batch(self, now: int) -> Any:
        self.stamp = 0
        return super().form_batch(now)


CORES: dict[str, type[LeaderCore]] = {
    "early_conflict": _EarlyConflict,
    "no_intra_batch": _NoIntraBatch,
    "no_intra_request": _NoIntraRequest,
    "floor_ignored": _FloorIgnored,
    "bare_checkpoint": _BareCheckpoint,
    "dedup_at_arrival": _DedupAtArrival,
    "nonce_ignored": _NonceIgnored,
    "wall_stamps": _WallStamps,
}
