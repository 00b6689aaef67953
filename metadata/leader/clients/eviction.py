"""Eviction: an operator ends the sessions of a client, and the client cannot open another.

1. A journal entry records the client (`dfs.volume.grants.evictions`). From then on every leader
   refuses its opens, and all requests of its sessions except `vol.close`. Those requests renew no
   lease.
2. The sessions are closed as those of a dead client are: after `SESSION_TIMEOUT` without an
   accepted request, and after a replay of their intents. The leases have expired by then, and no
   synced write is lost. A client that learns of its eviction closes its session earlier.

The fence of a host (`dfs.volume.grants.host_fences`) takes the same two steps for all its clients.

This module does no I/O and reads no clock.
"""

from dfs.base.ids import SessionId
from dfs.errors import DfsError, Forbidden, InvalidArgument, NotFound
from dfs.metadata.leader.commit.requests import Evict, FenceHost, Open
from dfs.metadata.leader.core_view import CoreView
from dfs.metadata.leader.deletion import client_sessions
from dfs.metadata.leader.sessions import EXCLUSIVE, SessionRecord
from dfs.volume.entries import OWNER_SEPARATOR
from dfs.volume.grants.evictions import (
    MAX_EVICTIONS,
    client_id,
    client_of,
    evicted_clients,
    is_same_client,
    refusal_of_displaced,
)
from dfs.volume.grants.host_fences import HostFence, fence_covers, host_fences


def sessions_of(core: CoreView, client: bytes) -> list[SessionRecord]:
    """The open sessions of a client."""
    sessions = client_sessions(core.sessions.values())
    return [s for s in sessions if is_same_client(client_of(s.name, s.owner), client)]


def sessions_on(core: CoreView, host: str) -> list[SessionRecord]:
    """The open sessions of a host's clients."""
    sessions = client_sessions(core.sessions.values())
    return [session for session in sessions if fence_covers(host, session.host)]


def fence_to_record(core: CoreView, request: FenceHost) -> HostFence | None:
    """The fence for the next entry, or None if the request changes nothing.

    A fence is identified by the journal entry that set it. `request.lifts` names the fence to lift,
    or is 0 to set one.
    """
    fence = host_fences(core.params).get(request.host)
    active = fence if fence is not None and fence.active else None
    if request.lifts:  # A delayed request must not lift a later fence.
        if active is None or active.seq != request.lifts:
            return None
        return active._replace(active=False)
    sids = tuple(session.sid for session in sessions_on(core, request.host))
    if active is not None and set(sids) <= set(active.sids):
        return None
    return HostFence(request.host, core.seq + 1, True, sids)


def refusal_of_return(core: CoreView, request: Open) -> Forbidden | None:
    """The error for an exclusive mount that returns after its session has gone to another writer.

    Its programs still have their old state, and would overwrite what that writer has synced.
    """
    # `since` is 0 for a client that has had no session before.
    if not request.since or request.mode != EXCLUSIVE:
        return None
    name = request.name.partition(OWNER_SEPARATOR)[0]
    if any(session.mode == EXCLUSIVE for session in sessions_of(core, client_of(name))):
        return None  # COMPAT(0.4): its leader has opened that session, and has not recorded it.
    return refusal_of_displaced(core.params, name)


def sessions_to_record(core: CoreView, request: Evict) -> tuple[SessionId, ...] | None:
    """The sessions for the entry of an eviction; None if it needs no entry or is refused."""
    found = sessions_of(core, request.client)
    sids = tuple(session.sid for session in found)
    recorded = evicted_clients(core.params).get(request.client)
    if recorded is not None and set(sids) <= set(recorded):
        return None
    return None if refusal(core, request) else sids


def refusal(core: CoreView, request: Evict) -> DfsError | None:
    """The error for an eviction that must not be recorded."""
    evicted = evicted_clients(core.params)
    volume = core.params.get("name", "")
    if request.client in evicted:
        return None
    name = client_id(volume, request.client)
    found = sessions_of(core, request.client)
    if found and found[0].host is None:  # Other processes use the same name.
        return InvalidArgument(
            f"client {name} cannot be evicted, because its name {found[0].name!r} identifies no"
            " process: stop the command or worker that has opened the session"
        )
    if not found and not request.force:
        return NotFound(
            f"there is no client {name}: `dfs client list` shows the current clients. If it has"
            " lost its session and must not return, repeat the command with --force"
        )
    if len(evicted) >= MAX_EVICTIONS and not request.forget_oldest:
        return InvalidArgument(
            f"client {name} was not evicted, because the volume remembers {MAX_EVICTIONS} evicted"
            " clients, which is the limit: repeat the command with --forget-oldest, which lets"
            f" {client_id(volume, next(iter(evicted)))} return if it is still running"
        )
    return None
