"""Keeps a session whose link lags behind the journal out of the way of other sessions.

A recall arrives after all earlier entries, and a fast writer can make minutes of those for a slow
link. The writer would wait until the leader ends the lagging session. That session therefore
returns its leases without a recall, shortly before they would expire.
"""

from dfs.client.session.requests.sending_reports import SendingReporter
from dfs.client.session.state import SessionState
from dfs.client.session.view.omissions import Omissions

MAX_LAG = 8.0  # seconds; more than two long watches, and less than a lease


class JournalLag:
    """Acts while the leader answers a session's heartbeats, but the journal does not arrive."""

    def __init__(
        self, state: SessionState, omissions: Omissions, reporter: SendingReporter
    ) -> None:
        self._state = state
        self._omissions = omissions
        self._reporter = reporter

    def note_slow_request(self, method: str) -> None:
        """React to a request of this process that is slow but moves."""
        state = self._state
        # A successor needs its leases until it has redone the changes of its predecessor.
        if not (method.startswith("vol.") and state.active and state.recovery.redone):
            return
        freshness = state.freshness
        if not (
            freshness.has_journal and state.grace.contact_age < MAX_LAG < freshness.journal_age
        ):
            return
        self._omissions.note_lag()
        self._reporter.report()  # A return must wait for commits and for a report of locks.
        leases = state.own_leases
        for own in (leases.volume, *leases.subtrees.values()):
            if own is not None:
                leases.release(own)
