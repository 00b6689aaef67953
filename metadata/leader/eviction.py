"""Eviction: an operator ends the sessions of a client, and the client cannot open another.

1. A journal entry records the client (`dfs.volume.evictions`). From then on every leader refuses
   its opens, and all requests of its sessions except `vol.close`. Those requests renew no lease.
2. The sessions are closed as those of a dead client are: after `SESSION_TIMEOUT` without an
   accepted request, and after a replay of their intents. The leases have expired by then, and no
   synced write is lost. A client that learns of its eviction closes its session earlier.

This module does no I/O and reads no clock.
"""

from dfs.base.ids import SessionId
from dfs.errors import DfsError, InvalidArgument, NotFound
from dfs.metadata.leader.core_view import CoreView
from dfs.metadata.leader.deletion import client_sessions
from dfs.metadata.leader.requests import Evict
from dfs.metadata.leader.sessions import SessionRecord
from dfs.volume.evictions import PROCESS_SUFFIX, client_id, client_of, evicted_clients


def sessions_of(core: CoreView, client: bytes) -> list[SessionRecord]:
    """The open sessions of a client."""
    return [s for s in client_sessions(core.sessions.values()) if client_of(s.name) == client]


def sessions_to_record(core: CoreView, request: Evict) -> tuple[SessionId, ...] | None:
    """The sessions for the entry of an eviction; None if it needs no entry or is refused."""
    found = sessions_of(core, request.client)
    sids = tuple(session.sid for session in found)
    recorded = evicted_clients(core.params).get(request.client)
    if recorded is not None and set(sids) <= set(recorded):
        return None
    allowed = PROCESS_SUFFIX.search(found[0].name) if found else request.force
    return sids if allowed else None


def refusal(core: CoreView, client: bytes) -> DfsError | None:
    """The error for an eviction without `sessions_to_record`, unless the client is evicted."""
    if client in evicted_clients(core.params):
        return None
    name = client_id(core.params.get("name", ""), client)
    if found := sessions_of(core, client):  # Other processes use the same name, now or later.
        return InvalidArgument(
            f"client {name} cannot be evicted, because its name {found[0].name!r} identifies no"
            " process: stop the command or worker that has opened the session"
        )
    return NotFound(
        f"there is no client {name}: `dfs client list` shows the current clients. If it has lost"
        " its session and must not return, repeat the command with --force"
    )
