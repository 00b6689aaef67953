"""The leader's record of a volume's intent log generations; see `metadata/intents/README.md`."""

from dfs.errors import Busy
from dfs.metadata.leader.core_view import CoreView
from dfs.metadata.leader.requests import (
    Close,
    Configure,
    Mark,
    Replay,
    Request,
    RevokeLease,
    Succeed,
)


class IntentGenerations:
    """Tracks whether witnesses may hold intents that the journal lacks. It does no I/O."""

    __slots__ = ("_begun", "_epoch", "_floor", "replaying", "waiting")

    def __init__(self) -> None:
        self.waiting: list[Request] = []  # requests that need a replay first
        self.replaying = False
        self._epoch = -1  # the lease epoch for which witnesses may hold intents
        self._begun = 0  # the generation that this leader has begun in that epoch, or 0
        self._floor = 0  # a new generation must be above this one

    def inherit(self, core: CoreView) -> None:
        """Start a term. The previous leader may have issued permits."""
        self._epoch, self._floor = core.epoch, core.seq

    def permit(self, core: CoreView, epoch: int) -> int:
        """Return the generation in which the lease holder may log intents; raises `Busy`."""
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

    def needs_replay(self, core: CoreView, request: Request) -> bool:
        """Whether the request must wait until the holder's intents are replayed."""
        if not core.holder or self._epoch != core.epoch:
            return False
        if isinstance(request, Close):
            return core.holder in request.sids
        if isinstance(request, Succeed):
            return core.holder == core.nonces.get(request.nonce)
        return isinstance(request, RevokeLease | Configure | Mark | Replay)

    def seal(self, core: CoreView) -> int:
        """Begin a replay, and return the generation up to which witnesses must be sealed."""
        self.replaying, self._begun, self._floor = True, 0, core.seq
        return core.seq

    def end(self, *, done: bool) -> list[Request]:
        """End the replay, and return the requests that waited for it."""
        self.replaying = False
        if done:
            self._epoch = -1
        waiting, self.waiting = self.waiting, []
        return waiting
