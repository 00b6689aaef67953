"""What the owner of a ballot knows of a volume's intent log; see `metadata/intents/README.md`.

Nothing here waits, reads a clock or does I/O.
"""

from typing import TYPE_CHECKING

from dfs.errors import Busy
from dfs.metadata.leader.requests import (
    Close,
    Configure,
    Mark,
    Replay,
    Request,
    RevokeLease,
    Succeed,
)

if TYPE_CHECKING:
    from dfs.metadata.leader.core import LeaderCore


class IntentGenerations:
    """Whether witnesses may hold what the journal lacks; `waiting`: for that to be replayed."""

    __slots__ = ("_begun", "_epoch", "_floor", "replaying", "waiting")

    def __init__(self) -> None:
        """They hold nothing."""
        self.waiting: list[Request] = []
        self.replaying = False
        self._epoch = -1  # of the delegation of which they may
        self._begun = 0  # the generation that this owner has begun in it, 0 for none
        self._floor = 0  # no generation up to this one may be begun

    def inherit(self, core: "LeaderCore") -> None:
        """A term begins: whoever owned the ballot before may have given permits."""
        self._epoch, self._floor = core.epoch, core.seq

    def permit(self, core: "LeaderCore", epoch: int) -> int:
        """The generation under which the holder of an epoch may log; raises `Busy`."""
        if not core.holder or epoch != core.epoch:
            raise Busy(f"the volume has no write lease in epoch {epoch}")
        if self.replaying or core.control_pending:
            raise Busy("the volume's sessions or members may be about to change: try again")
        if not self._begun or self._epoch != epoch:
            if core.seq <= self._floor:
                raise Busy(
                    "the volume's leader has not committed an entry yet: commit, and try again"
                )
            self._epoch, self._begun = epoch, core.seq
        return self._begun

    def needs_replay(self, core: "LeaderCore", request: Request) -> bool:
        """Whether a request whose turn has come has to wait for a replay."""
        if not core.holder or self._epoch != core.epoch:
            return False
        if isinstance(request, Close):
            return core.holder in request.sids
        if isinstance(request, Succeed):
            return core.holder == core.nonces.get(request.nonce)
        return isinstance(request, RevokeLease | Configure | Mark | Replay)

    def seal(self, core: "LeaderCore") -> int:
        """A replay begins; the generation up to which witnesses are to be sealed."""
        self.replaying, self._begun, self._floor = True, 0, core.seq
        return core.seq

    def end(self, *, done: bool) -> list[Request]:
        """The replay is over; returns what has waited for it."""
        self.replaying = False
        if done:
            self._epoch = -1
        waiting, self.waiting = self.waiting, []
        return waiting
