"""Which files without a name somebody has open: what the owner of a ballot was told of it.

A file that loses its last name while others have the volume open is not gone: it becomes an orphan
(`dfs.volume.items`), which whoever has it open goes on using.  It may be purged when every session
has read the entry that removed the name, and none has the file open: nobody can open it any more.

So sessions tell up to which entry they have read, and which orphans they have open, in one piece
(`vol.follow`).  Nothing of it is durable: who takes over knows nothing, and lets nobody purge
before each session has told again.  One that is silent for `REPORT_TIMEOUT` is not waited for.

Nothing here waits, reads a clock or does I/O.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import NamedTuple

from dfs.base.ids import SessionId
from dfs.metadata.leader.sessions import SessionRecord

REPORT_TIMEOUT = 540.0  # seconds; with a round of purging their space is back within 10 minutes
SPARE = 16  # sessions that are over and remembered all the same


class OrphanUsage(NamedTuple):
    """What may be purged: the answer of `vol.held`."""

    read: bool  # whether everybody has read so far; else the rest says nothing
    told: bool  # whether everybody who writes tells what he has open
    inos: tuple[int, ...]  # orphans that somebody has open


class OpenOrphanReports:
    """What sessions told in one term."""

    __slots__ = ("_told",)

    def __init__(self) -> None:
        """Nobody has told anything."""
        self._told: dict[SessionId, tuple[int, tuple[int, ...]]] = {}

    def report(
        self, sid: SessionId, have: int, inos: tuple[int, ...], sessions: Collection[SessionId]
    ) -> None:
        """A session has read up to entry `have` and has these orphans open.

        Requests may overtake each other: with `have` the list only gets longer by what was removed
        since, so the one that has read most counts.
        """
        known = self._told.get(sid)
        if known is None or have >= known[0]:
            self._told[sid] = have, inos
        if len(self._told) > 2 * len(sessions) + SPARE:
            self._told = {s: told for s, told in self._told.items() if s in sessions}

    def usage(
        self, seq: int, sessions: Iterable[SessionRecord], silence: Callable[[SessionId], float]
    ) -> OrphanUsage:
        """What is known of orphans that were removed up to entry `seq`."""
        told: Mapping[SessionId, tuple[int, tuple[int, ...]]] = self._told
        inos: dict[int, None] = {}
        tells = True
        for session in sessions:
            if silence(session.sid) > REPORT_TIMEOUT:
                continue
            if not session.reports_orphans:
                tells = tells and not session.writes
                continue
            have, held = told.get(session.sid, (-1, ()))
            if have < seq:
                return OrphanUsage(read=False, told=False, inos=())
            inos.update(dict.fromkeys(held))
        return OrphanUsage(read=True, told=tells, inos=tuple(inos))
