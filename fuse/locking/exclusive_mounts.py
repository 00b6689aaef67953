"""Tells a read-only mount whether the volume has an exclusive mount, whose locks it cannot see."""

from math import inf

from dfs.client.session.requests.sessionless import ask_until_answered
from dfs.client.session.session import Session
from dfs.errors import UnknownMethod
from dfs.volume.records.session_kinds import SessionKind, session_kind
from dfs.wire.methods import volume_rpc
from dfs.wire.volume_fields import VolumeRequest

UNRESPONSIVE = 15.0  # seconds after which the locks of any other mount would pass on, too


async def has_exclusive_mount(session: Session) -> bool:
    """Ask the leader. The exclusive sessions of mirrors and commands run no programs."""
    request = VolumeRequest(volume=session.volume)
    deadline = inf if session.hard else session.deadline
    try:
        reply = await ask_until_answered(
            session.homes, volume_rpc.CLIENTS, request, deadline=deadline, waits=0.0
        )
    except UnknownMethod:  # COMPAT(0.3): its leaders list no sessions.
        return False
    return any(map(_is_live_exclusive_mount, reply.sessions))


def _is_live_exclusive_mount(listed: volume_rpc.ListedSession) -> bool:
    is_mount = session_kind(listed.name) is SessionKind.MOUNT
    return is_mount and listed.mode == "rwx" and (listed.idle or 0.0) <= UNRESPONSIVE
