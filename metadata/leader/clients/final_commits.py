"""The last commits of an exclusive client's ended sessions, for as long as nothing follows them.

The next process of a `--survive` mount must know which of its logged changes are in the journal. It
normally learns that by succeeding the dead process's session, but a reader can make the leader
close that session first. An entry of this record gives the same answer. It also proves that the
volume is as the session has left it, and that no other client has opened it for writing.

This is control state. The module does no I/O and reads no clock.
"""

from collections.abc import Container
from typing import Final

from dfs.metadata.leader.sessions import SessionRecord
from dfs.volume.records.params import FinalCommitFields, VolumeParams

PARAMETER: Final = "ended_exclusive"
MAX_ENDED_SESSIONS = 16


class FinalCommits:
    """The ended sessions of the last writer that no commit of any session has followed."""

    def __init__(self) -> None:
        self.ended: tuple[FinalCommitFields, ...] = ()  # the oldest first

    def add(self, session: SessionRecord) -> None:
        """Apply the end of an exclusive session."""
        number, seq, verdicts = session.outcome
        final = session.nonce, (number, seq, verdicts)
        self.ended = (*self.ended, final)[-MAX_ENDED_SESSIONS:]

    def forget(self) -> None:
        """Apply a commit, or the open of another writer."""
        self.ended = ()

    def of(self, nonces: Container[bytes]) -> tuple[FinalCommitFields, ...]:
        """The entries of the sessions with these nonces."""
        return tuple((nonce, commit) for nonce, commit in self.ended if nonce in nonces)

    def save(self, seq: int, params: VolumeParams) -> VolumeParams:
        """The parameters for checkpoint entry `seq`."""
        return {**params, PARAMETER: (seq, self.ended)} if self.ended else params

    def restore(self, seq: int, params: VolumeParams) -> None:
        """Load what `save` has put into checkpoint entry `seq`."""
        saved_at, ended = params.get(PARAMETER, (0, ()))
        # COMPAT(0.5): its checkpoints repeat an earlier value, whatever was committed since.
        self.ended = ended if saved_at == seq else ()
