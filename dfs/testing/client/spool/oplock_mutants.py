"""Mutants that each break one rule of `metadata/leader/OPLOCKS.md`, for `scenario_spool`.

An *oplock*, or *claim*, is the exclusive right to one name or file under a shared lease. The *sums*
are the changes to a shared directory's size and times. A *successor* continues the work of a
`--survive` mount process that has died.
"""

import contextlib
import math
from collections.abc import Callable
from dataclasses import replace
from typing import Any
from unittest import mock

from dfs.client.session.leases import lease_guard
from dfs.client.session.leases.lease_guard import LeaseGuard
from dfs.client.session.leases.oplock_client import OplockClient
from dfs.client.session.leases.own_oplocks import OwnOplocks
from dfs.client.session.leases.shared_changes import SharedChanges
from dfs.client.session.leases.subtree_leases import SubtreeLeases
from dfs.metadata.leader.leases.oplock_service import OplockService
from dfs.metadata.leader.leases.oplock_table import OplockTable
from dfs.testing.simulator.wrapping import wrapped
from dfs.volume import entries
from dfs.volume.grants import sharing
from dfs.volume.grants.sharing import DirectorySums

MUTANTS = {
    "claims_forgotten": "a new leader assumes that the holders have no oplocks",
    "trusts_deposed": "a holder accepts unconfirmed grants after it has answered a new leader",
    "used_after_release": "a holder goes on using the oplocks that it has released",
    "released_early": "a holder releases oplocks whose changes are not in the journal",
    "released_in_flight": "a release includes the requests that have no reply yet",
    "released_in_commit": "a holder releases the oplocks of a validated commit in flight",
    "claims_never_expire": "an oplock serves after its lease has expired",
    "file_unflushed": "an open does not flush the session that has an oplock on the file",
    "listing_unflushed": "a listing does not flush the holders of its directory",
    "summed_twice": "the sums of a directory are added again after a partial replay",
    "time_goes_back": "a late batch sets the mtime of its directory back",
    "directory_unprotected": "rmdir and chmod of a directory do not recall its shared leases",
    "holds_and_waits": "an operation keeps its oplocks for as long as it waits for others",
    "redone_unclaimed": "a successor redoes operations whose oplocks ended with its predecessor",
    "redone_without_sums": "a successor redoes operations without the sums of their directories",
    "old_client_ignored": "shared leases stay while a client of release 0.3 is connected",
}


async def _not_needed(*_args: Any) -> bool:
    return False


def _keeps_using(real: Any, self: OwnOplocks, *args: Any) -> None:
    usable = dict(self._usable)
    real(self, *args)
    self._usable = usable


def _with(attribute: str, value: Any) -> Callable[..., Any]:
    """A method that runs while an attribute of its object has this value."""

    def method(real: Any, self: Any, *args: Any) -> Any:
        with mock.patch.object(self, attribute, value):
            return real(self, *args)

    return method


def _never_expired(real: Any, self: SubtreeLeases, directory: int) -> Any:
    with mock.patch.object(self._own_leases, "valid_until", math.inf):
        return real(self, directory)


def _holds_and_waits(real: Any, self: OwnOplocks, grant: Any, ballot: object) -> None:
    # Such a grant withstands the requests of other sessions for a few round trips. The mutant
    # removes that time limit.
    collects = grant.keep_until > grant.used_at
    real(self, replace(grant, keep_until=math.inf) if collects else grant, ballot)


# A mutant replaces attributes by functions, whose first argument is the original.
_PATCHES: dict[str, list[tuple[Any, str, Callable[..., Any]]]] = {
    "claims_forgotten": [(OplockTable, "__init__", lambda real, self, _: real(self, ()))],
    "trusts_deposed": [(OwnOplocks, "note_ticket", _with("distrust", lambda: None))],
    "used_after_release": [(OwnOplocks, "_drop", _keeps_using)],
    "released_early": [(OwnOplocks, "_is_final", lambda *_: True)],
    "released_in_flight": [(OwnOplocks, "report", _with("_in_flight", ()))],
    "released_in_commit": [(OwnOplocks, "_drop", _with("committing", tuple))],
    "claims_never_expire": [(SubtreeLeases, "shares", _never_expired)],
    "file_unflushed": [
        (OplockClient, "flush", _not_needed),
        (OplockClient, "unflushed", lambda *_: []),
    ],
    "listing_unflushed": [(OplockTable, "has_oplocks", lambda *_: False)],
    "summed_twice": [(DirectorySums, "settle", lambda real, s, fx, _, *a: real(s, fx, 0, *a))],
    "time_goes_back": [(sharing, "time_after", lambda _real, _previous, time: time)],
    "directory_unprotected": [
        (SharedChanges, "obstacles", lambda *_: set()),
        (LeaseGuard, "_below_displaced", lambda *_: {}),
    ],
    "holds_and_waits": [(OwnOplocks, "note_grant", _holds_and_waits)],
    "redone_unclaimed": [(OplockService, "succeeded", lambda *_: None)],
    "redone_without_sums": [(lease_guard, "entries_added", lambda *_: {})],
    "old_client_ignored": [(entries, "knows_oplocks", lambda *_: True)],
}


def broken(mutant: str | None) -> contextlib.AbstractContextManager[None]:
    """Apply the mutant inside the block."""
    return wrapped(_PATCHES[mutant] if mutant else ())
