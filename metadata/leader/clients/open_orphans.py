"""The leader's record of which orphans the sessions have open.

A file that loses its last name while other sessions exist becomes an orphan (`dfs.volume.items`).
It may be purged when every session has read the removal and none has the file open, because no
session can open it after that. Sessions report both facts atomically with `vol.follow`.

Reports are not durable. A new leader allows no purge until every session has reported again or has
been idle for `REPORT_TIMEOUT`. This module does no I/O and reads no clock.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import NamedTuple

from dfs.base.ids import SessionId
from dfs.metadata.leader.sessions import SessionRecord

REPORT_TIMEOUT = 540.0  # seconds; including the purge, the space is free within 10 minutes
SPARE = 16  # reports of closed sessions that may remain before a cleanup


class OrphanUsage(NamedTuple):
    """The reply to `vol.held`."""

    read: bool  # whether all sessions have read the removal; if not, ignore the other fields
    told: bool  # whether all writing sessions report their open orphans
    inos: tuple[int, ...]  # the orphans that are open


class OpenOrphanReports:
    """The sessions' reports in one term."""

    __slots__ = ("_reports",)

    def __init__(self) -> None:
        self._reports: dict[SessionId, tuple[int, tuple[int, ...]]] = {}

    def report(
        self, sid: SessionId, have: int, inos: tuple[int, ...], sessions: Collection[SessionId]
    ) -> None:
        """Record that a session has read up to entry `have` and has the orphans `inos` open.

        Requests may overtake each other. A file can join the list only when `have` grows, so the
        report with the highest `have` counts.
        """
        known = self._reports.get(sid)
        if known is None or have >= known[0]:
            self._reports[sid] = have, inos
        if len(self._reports) > 2 * len(sessions) + SPARE:
            self._reports = {s: reported for s, reported in self._reports.items() if s in sessions}

    def usage(
        self, seq: int, sessions: Iterable[SessionRecord], idle_time: Callable[[SessionId], float]
    ) -> OrphanUsage:
        """Combine the reports, for the orphans that were removed up to entry `seq`."""
        reported: Mapping[SessionId, tuple[int, tuple[int, ...]]] = self._reports
        inos: dict[int, None] = {}
        all_report = True
        for session in sessions:
            if idle_time(session.sid) > REPORT_TIMEOUT:
                continue
            if not session.reports_orphans:
                all_report = all_report and not session.writes
                continue
            have, open_inos = reported.get(session.sid, (-1, ()))
            if have < seq:
                return OrphanUsage(read=False, told=False, inos=())
            inos.update(dict.fromkeys(open_inos))
        return OrphanUsage(read=True, told=all_report, inos=tuple(inos))
