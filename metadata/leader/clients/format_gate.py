"""COMPAT(0.5): decides whether the clients of a volume may write paged chunks (format 6).

The decision is the parameter "format_6", which a FORMAT entry changes and every session follows.
It has two inputs. The node's `FormatPermit` speaks for the cluster and for the volume's mirrors and
sites. The release of a session comes from the connection of its open or its watches. A forwarded
request says nothing about it, and a new leader knows no release at first.

| Inputs | The parameter |
|---|---|
| The permit is refused, or a session has an older release. | is cleared |
| The permit is given, all sessions are known to be new, and one is a program's writer. | is set |
| Anything else | stays |

A failover therefore changes nothing. After the cluster's switch, an older client gets no new
session. The sessions that it opened before keep their volumes readable for it until they end.
"""

import logging
from collections.abc import Callable

from dfs.base.ids import SYSTEM_VOLUME, SessionId
from dfs.env import RequestContext
from dfs.errors import DfsError
from dfs.metadata.leader.commit.requests import SetFormat
from dfs.metadata.leader.core import LeaderCore
from dfs.metadata.leader.leases.write_lease import SESSION_TIMEOUT
from dfs.metadata.leader.sessions import SessionRecord
from dfs.metadata.leader.term import LeaderTerm
from dfs.system.scheduling.future import ResultCallback
from dfs.wire.older_callers import knows_format_6, refusal_to_open

log = logging.getLogger(__name__)

# Whether all clusters that store the volume with this ID accept format 6; None if it is unknown.
FormatPermit = Callable[[bytes], bool | None]


def unknown_permit(_volume: bytes) -> None:
    """The `FormatPermit` of a node that takes no part in the cluster's format switch."""


def client_knows_format_6(ctx: RequestContext, hops: int | None) -> bool | None:
    """What a request shows about its client; None if another node has forwarded it."""
    return None if hops else knows_format_6(ctx.release)


def refuse_older_client(ctx: RequestContext, permit: FormatPermit) -> None:
    """Refuse a new session to a client that cannot read the cluster's format.

    This includes the system volume, through which a client without a session finds past states.
    """
    if not knows_format_6(ctx.release) and permit(SYSTEM_VOLUME) is not False:
        raise refusal_to_open("its data", ctx.release)


def _is_new_writer(session: SessionRecord) -> bool:
    is_program = not session.kind.is_housekeeping
    return is_program and session.writes and bool(session.knows_format_6)


class VolumeFormatGate:
    """Keeps the parameter of one volume up to date while this node leads it."""

    def __init__(self, volume: bytes, permit: FormatPermit) -> None:
        self._volume = volume
        self._permit = permit
        self._is_proposing = False
        self._reported: set[SessionId] = set()

    def note(self, term: LeaderTerm, sid: SessionId, *, knows_format_6: bool | None) -> None:
        """Record the result of `client_knows_format_6` for a request of a session."""
        session = term.core.sessions.get(sid)
        if session is not None and knows_format_6 not in (None, session.knows_format_6):
            session.knows_format_6 = knows_format_6
            self.review(term)

    def review(self, term: LeaderTerm) -> None:
        """Propose a change if one is due. Each tick calls this, and so repeats a failed attempt."""
        core = term.core
        if self._is_proposing or self._volume == SYSTEM_VOLUME:  # That volume has no chunks.
            return
        if core.allows_format_6:
            if obstacle := self._obstacle(core):
                log.warning("volume %s: format 6 is paused: %s", self._volume.hex(), obstacle)
                self._propose(term, SetFormat(allowed=False))
        elif self._may_begin(core):
            log.info("volume %s: clients may write format 6", self._volume.hex())
            self._propose(term, SetFormat(allowed=True))

    def report_delay(self, term: LeaderTerm, now: float) -> None:
        """Log each session once that keeps a writer of this release from format 6.

        A silent session still counts, because its client may only be suspended or cut off.
        """
        core = term.core
        self._reported &= core.sessions.keys()
        if core.allows_format_6 or self._volume == SYSTEM_VOLUME or not self._permit(self._volume):
            return
        if not any(map(_is_new_writer, core.sessions.values())):
            return
        for sid, session in core.sessions.items():
            if session.knows_format_6 or sid in self._reported:
                continue
            is_silent = term.recall.timers.idle_time(sid, now) > SESSION_TIMEOUT
            if is_silent or session.knows_format_6 is False:
                self._reported.add(sid)
                log.warning(
                    "volume %s: format 6 waits for the client %r, which %s: upgrade it, or run"
                    " `dfs client evict` if it is gone",
                    self._volume.hex(),
                    session.name,
                    "does not respond" if is_silent else "runs an older release",
                )

    def _obstacle(self, core: LeaderCore) -> str:
        if self._permit(self._volume) is False:
            return "this cluster, a mirror or a site is not known to have run `dfs cluster upgrade`"
        for session in core.sessions.values():
            if session.knows_format_6 is False:
                return f"the client {session.name!r} runs an older release"
        return ""

    def _may_begin(self, core: LeaderCore) -> bool:
        sessions = core.sessions.values()
        return (
            bool(self._permit(self._volume))
            and all(session.knows_format_6 for session in sessions)
            and any(map(_is_new_writer, sessions))
        )

    def _propose(self, term: LeaderTerm, request: SetFormat) -> None:
        def decided(answer: object) -> None:
            self._is_proposing = False
            if isinstance(answer, DfsError):
                log.info("volume %s: cannot record its format now: %s", self._volume.hex(), answer)

        self._is_proposing = True
        request.token = ResultCallback(decided)
        term.submit(request)
