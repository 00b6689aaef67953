"""Mutants of the leader that each break one rule of the write lease, for `scenario_delegation`."""

from typing import Any

from dfs.base.ids import NO_SESSION, SessionId
from dfs.errors import DfsError
from dfs.metadata.leader.commit.requests import Commit, Open, Request
from dfs.metadata.leader.core import LeaderCore
from dfs.metadata.leader.leases.write_lease import Delegated, LeaseTimers
from dfs.volume.records.entry_types import CloseEntry, KnownEntry, TypedEntry, VolumeLeaseEntry

MUTANTS = {
    "no_epoch": "a commit of the holder is accepted whatever its epoch",
    "epoch_kept": "returning the delegation does not make its epoch higher",
    "survives_close": "a holder whose session ended keeps the delegation",
    "commits_past": "commits of others do not wait for the delegation",
    "opens_past": "sessions open while another one has the delegation",
    "watches_past": "watches of others are answered while a session has the write lease",
    "memory_past": "a resent commit is answered while another session has the write lease",
    "hasty_revoke": "a holder is revoked after 10 s of silence",
    "take_over_revokes": "a new owner counts the holder's silence from before it took over",
    "resend_beats": "an outcome from memory counts as a beat",
    "grant_at_once": "the delegation is granted although others were heard of lately",
    "take_over_grants": "a new owner counts the silence of others from before it took over",
    "unclaimed": "other sessions get a fresh view while a grant is in flight",
    "past_lease": "a holder serves past the end of its lease until it is notified",
    "deaf": "a holder that is asked for the delegation goes on serving",
    "drops_on_return": "a holder returns the delegation before it committed all it has",
}


class _NoEpoch(LeaderCore):
    def _rejection(self, session: Any, request: Commit, now: int) -> DfsError | None:
        if request.epoch:
            return None
        return super()._rejection(session, request, now)


class _EpochKept(LeaderCore):
    def _start_batch(self, formed: Any, entry: KnownEntry, now: int, answers: Any) -> None:
        if isinstance(entry, VolumeLeaseEntry) and not (entry.holder or entry.closed):
            entry = entry._replace(epoch=self.epoch)
        super()._start_batch(formed, entry, now, answers)


class _SurvivesClose(LeaderCore):
    def _apply(self, seq: int, stamp: int, entry: TypedEntry) -> None:
        epoch = self.epoch
        holder = self.holder
        super()._apply(seq, stamp, entry)
        if isinstance(entry, CloseEntry):
            self.leases.restore(seq, {}, epoch, holder)


class _CommitsPast(LeaderCore):
    def _rejection(self, session: Any, request: Commit, now: int) -> DfsError | None:
        answer = super()._rejection(session, request, now)
        return None if isinstance(answer, Delegated) else answer


class _OpensPast(LeaderCore):
    def _form_control(self, request: Request, now: int, formed: Any) -> None:
        holder = self.holder
        if isinstance(request, Open):
            self.leases.holder = NO_SESSION
        super()._form_control(request, now, formed)
        self.leases.holder = holder


class _Impatient(LeaseTimers):
    def revoke_delay(self, holder: SessionId, progress: int, now: float) -> float:
        return min(super().revoke_delay(holder, progress, now), 10.0 - self.idle_time(holder, now))


class _Unbiased(LeaseTimers):
    def silence(self, sid: SessionId, now: float) -> float:
        return now - self._last_seen.get(sid, self.since - 100.0)


CORES: dict[str, type[LeaderCore]] = {
    "no_epoch": _NoEpoch,
    "epoch_kept": _EpochKept,
    "survives_close": _SurvivesClose,
    "commits_past": _CommitsPast,
    "opens_past": _OpensPast,
}

TIMER_MUTANTS: dict[str, type[LeaseTimers]] = {
    "hasty_revoke": _Impatient,
    "take_over_revokes": _Unbiased,
    "take_over_grants": _Unbiased,
}
