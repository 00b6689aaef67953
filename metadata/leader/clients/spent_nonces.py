"""The nonces of ended sessions that have committed, which must not open another session.

A client resends an open until it gets a reply, so a copy can arrive after the session has ended.
That copy would open a second session with the same nonce and no commits. A successor names its
predecessor by nonce, so it would conclude that nothing was committed, and apply the changes again.

COMPAT(0.6): only its clients need this record. Newer ones recognize the second session however late
it opens (`LastCommit.is_of`).

A client that has committed has received the reply to its open, so no client waits for such a copy.
A session without commits may end before that reply arrives, and its client then resends the open.

This is control state. The module does no I/O and reads no clock.
"""

from typing import Final

from dfs.metadata.leader.sessions import SessionRecord
from dfs.volume.records.params import VolumeParams

PARAMETER: Final = "spent_nonces"
MAX_SPENT_NONCES = 64  # every checkpoint entry repeats them


class SpentNonces:
    """The nonces of the sessions with commits that have ended most recently."""

    def __init__(self) -> None:
        self._nonces: tuple[bytes, ...] = ()  # the oldest first

    def __contains__(self, nonce: bytes) -> bool:
        return nonce in self._nonces

    def apply_close(self, session: SessionRecord) -> None:
        """Apply the end of a session."""
        if session.no:
            self._nonces = (*self._nonces, session.nonce)[-MAX_SPENT_NONCES:]

    def save(self, params: VolumeParams) -> VolumeParams:
        """The parameters for a checkpoint entry."""
        return {**params, PARAMETER: self._nonces} if self._nonces else params

    def restore(self, params: VolumeParams) -> None:
        """Load what `save` has written. An older leader repeats an earlier value, which is safe."""
        self._nonces = params.get(PARAMETER, ())
