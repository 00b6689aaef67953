"""The leader's implementation of the requests that grant and return leases.

`have` is the last journal entry that the session has.
"""

from dfs.base.clock import Clock
from dfs.base.ids import ROOT_INO, Ino, SessionId
from dfs.errors import Busy, InvalidArgument
from dfs.metadata.leader.commit.requests import (
    GrantLease,
    GrantSubtree,
    ReturnLease,
    ReturnSubtrees,
)
from dfs.metadata.leader.deletion import session_ended
from dfs.metadata.leader.leases.recall import RECALL_WAIT, Access
from dfs.metadata.leader.leases.support import SHARED_LEASES
from dfs.metadata.leader.leases.write_lease import BACKOFF_MIN, all_know_oplocks
from dfs.metadata.leader.replica import VolumeReplica
from dfs.metadata.leader.term import LeaderTerm
from dfs.volume.grants.leases import LeaseStep
from dfs.wire.methods.lease_rpc import DelegateReply, LeaseReply
from dfs.wire.volume_fields import SeqReply

UNSUPPORTED = 10.0  # seconds until a client asks again, if a replica runs an older release


class LeaseService:
    """The lease requests of one volume at its leader. It raises the errors of `VolumeService`."""

    def __init__(self, replica: VolumeReplica, clock: Clock) -> None:
        self._replica = replica
        self._clock = clock

    async def grant_volume(self, sid: SessionId) -> DelegateReply:
        """Serve `vol.delegate`: grant the write lease on `/` if no other session is active.

        Epoch 0 is a refusal, and the client may ask again after `wait` seconds.
        """
        replica = self._replica
        term = self._replica.current_term()
        core = term.core
        recall = term.recall
        recall.touch(sid)
        _require_writer(term, sid)
        # An unknown session and a repeated request need no entry. The checks below answer them.
        if sid not in core.sessions or core.lessee == sid:
            await term.confirm_leadership()
        else:
            wait = recall.grant_delay(sid)
            if wait > 0:
                return DelegateReply(epoch=0, seq=0, wait=wait, leader=replica.number)
            await term.execute(GrantLease(sid), sid)
        await term.wait_may_answer(sid, self._clock.monotonic() + RECALL_WAIT, Access.CHECKED)
        _require_open(term, sid)
        if core.holder != sid:
            raise Busy(
                f"the write lease of volume {replica.volume.hex()} is changing hands: try again"
            )
        recall.touch(sid)
        return DelegateReply(core.epoch, seq=core.seq, wait=0.0, leader=replica.number)

    async def return_volume(self, sid: SessionId, epoch: int) -> SeqReply:
        """Serve `vol.return`: end the write lease on `/`, if that epoch is still current.

        A holder that is too late gets `Fenced`. It would otherwise overwrite newer changes.
        """
        term = self._replica.current_term()
        await term.execute(ReturnLease(sid, epoch), sid)
        _require_open(term, sid)
        return SeqReply(term.core.seq, leader=self._replica.number)

    async def change_subtrees(
        self,
        sid: SessionId,
        have: int,
        step: int,
        roots: tuple[Ino, ...],
        proof: tuple[bytes | int, ...],
    ) -> LeaseReply:
        """Serve `vol.lease`: grant one subtree lease, or return several.

        The reply only carries entries. The client learns the outcome from them.

        `step` is a `LeaseStep`. For a return, `proof` has the epoch of each lease in `roots`. For a
        grant, it has the keys from which the client concluded that no other lease conflicts.
        """
        replica = self._replica
        term = self._replica.current_term()
        term.recall.heartbeat(sid)
        wait = 0.0
        if step == LeaseStep.RETURN:
            await term.execute(ReturnSubtrees(sid, _returned_epochs(roots, proof)), sid)
            _require_open(term, sid)
        else:
            keys = _keys_of_grant(step, roots, proof)
            write = step != LeaseStep.READ
            shared = step == LeaseStep.SHARED
            wait = await self._grant(term, GrantSubtree(sid, roots[0], write, have, keys, shared))
        seq = term.core.seq
        # COMPAT(0.3): a return of no leases replaces a `vol.parts` that a node cannot forward.
        missed = replica.entries_for(sid, have, seq) if roots else replica.entries_after(have, seq)
        return LeaseReply(wait, seq=seq, entries=missed or (), leader=replica.number)

    async def _grant(self, term: LeaderTerm, request: GrantSubtree) -> float:
        """Try to grant the lease; returns the seconds for which the client should not ask again."""
        if request.write:
            _require_writer(term, request.sid)
        members = self._replica.journal.members
        support = self._replica.support
        if not (term.core.leases.supported or await support.know_subtree_leases(members)):
            return UNSUPPORTED
        if request.shared and not await self._may_share(term):
            return UNSUPPORTED
        if term.ended or not term.recall.may_grant_subtree(
            request.sid, request.root, write=request.write, shared=request.shared
        ):
            return BACKOFF_MIN
        await term.execute(request, request.sid)
        if request.sid in term.core.leases.at(request.root):
            term.recall.end_turn(request.sid)
        return 0.0

    async def _may_share(self, term: LeaderTerm) -> bool:
        """COMPAT(0.3): whether all sessions and replicas know shared leases."""
        replica = self._replica
        return bool(term.core.leases.shared) or (
            all_know_oplocks(term.core)
            and await replica.support.know(SHARED_LEASES, replica.journal.members)
        )


def _returned_epochs(roots: tuple[Ino, ...], proof: tuple[bytes | int, ...]) -> dict[Ino, int]:
    """Check a return, and give the epoch of each lease by its root."""
    epochs = [epoch for epoch in proof if type(epoch) is int]
    if not len(epochs) == len(proof) == len(roots):
        raise InvalidArgument("a return names the epoch of each lease")
    return dict(zip(roots, epochs, strict=True))


def _keys_of_grant(
    step: int, roots: tuple[Ino, ...], proof: tuple[bytes | int, ...]
) -> tuple[bytes, ...]:
    """Check a request for a lease, and return the keys that it depends on."""
    if step not in (LeaseStep.READ, LeaseStep.WRITE, LeaseStep.SHARED) or len(roots) != 1:
        raise InvalidArgument("a request for a lease names one root, and mode 1, 2 or 4")
    keys = tuple(key for key in proof if type(key) is bytes)
    if len(keys) != len(proof):
        raise InvalidArgument("a request for a lease names the keys that it depends on as bytes")
    if (step, roots[0]) == (LeaseStep.WRITE, ROOT_INO):
        raise InvalidArgument("the write lease on the root directory is requested by vol.delegate")
    return keys


def _require_writer(term: LeaderTerm, sid: SessionId) -> None:
    session = term.core.sessions.get(sid)
    if session is not None and not session.writes:
        raise InvalidArgument(f"session {sid} is read-only: only writers can get the write lease")


def _require_open(term: LeaderTerm, sid: SessionId) -> None:
    if sid not in term.core.sessions:
        raise session_ended(sid, term.core.params, term.core.deletion)
