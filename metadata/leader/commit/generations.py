"""The leader's record of a volume's intent log generations; see `metadata/intents/README.md`.

A *commit epoch* identifies the holder of a write lease, and its intent log. *Witnesses* are the
journal's members, which store that log. A *generation* is a period in which they accept one
holder's intents. It begins with a *permit* from the leader. It ends when the leader *seals* the
witnesses, in order to replay their intents into the journal.

A generation is named by the sequence number of an entry that this leader has committed, so no two
leaders use the same name. The available names are those above `_floor`, up to `core.seq`.
"""

from dfs.errors import Busy
from dfs.metadata.leader.commit.requests import (
    Close,
    Configure,
    Mark,
    Replay,
    Request,
    RevokeLease,
    Succeed,
)
from dfs.metadata.leader.core_view import CoreView


class IntentGenerations:
    """Tracks for which commit epochs witnesses may hold intents that the journal lacks."""

    __slots__ = ("_begun", "_floor", "_logging", "replaying", "waiting")

    def __init__(self) -> None:
        self.waiting: list[Request] = []  # requests that need a replay first
        self.replaying = False
        self._logging: set[int] = set()  # the commit epochs for which witnesses may hold intents
        self._begun: dict[int, int] = {}  # commit epoch -> the generation that this leader began
        self._floor = 0  # a new generation must be above this one

    def inherit(self, core: CoreView) -> None:
        """Start a term. The previous leader may have issued permits."""
        self._logging = set(core.leases.writers.values())
        self._floor = core.seq

    def note_configured(self, seq: int) -> None:
        """Record that entry `seq` changes the members. Later generations get no lower name.

        A witness discards intents if its journal has reached their generation and does not list it.
        """
        self._floor = max(self._floor, seq - 1)

    def permit(self, core: CoreView, epoch: int) -> int:
        """Return the generation in which a lease holder may log intents; raises `Busy`."""
        current = core.leases.writers.values()
        if epoch not in current:
            raise Busy(f"the volume has no write lease in epoch {epoch}")
        if self.replaying or core.control_pending:
            raise Busy("the volume's sessions or members may be about to change: try again")
        if epoch not in self._begun:
            if core.seq <= self._floor:
                raise Busy(
                    "the volume's leader has not committed an entry yet: commit, and try again"
                )
            self._logging = {epoch, *self._logging.intersection(current)}
            self._begun = {e: g for e, g in self._begun.items() if e in self._logging}
            # Each holder needs its own number. The lowest one leaves the rest to other holders.
            self._floor += 1
            self._begun[epoch] = self._floor
        return self._begun[epoch]

    def needs_replay(self, core: CoreView, request: Request) -> bool:
        """Whether the request must wait until the holders' intents are replayed."""
        holders = [sid for sid, epoch in core.leases.writers.items() if epoch in self._logging]
        if not holders:
            return False
        if isinstance(request, Close):
            return any(sid in request.sids for sid in holders)
        if isinstance(request, Succeed):
            return core.nonces.get(request.nonce) in holders
        if isinstance(request, Mark):
            return request.with_intents
        return isinstance(request, RevokeLease | Configure | Replay)

    def seal(self, core: CoreView) -> int:
        """Begin a replay, and return the generation up to which witnesses must be sealed."""
        self.replaying = True
        self._begun = {}
        self._floor = core.seq
        return core.seq

    def end(self, *, done: bool) -> list[Request]:
        """End the replay, and return the requests that waited for it."""
        self.replaying = False
        if done:
            self._logging = set()
        waiting = self.waiting
        self.waiting = []
        return waiting
