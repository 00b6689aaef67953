"""Session owners: a restricted user may act only on the sessions that the same user opened.

Session IDs, nonces and lease epochs are in the journal, which every reader of a volume sees, so
knowing one proves nothing. The node that authenticates a client adds the owner to the session's
label (`../sessions.py`), and names the user when it forwards a request. The leader then compares
the two before it runs the request. Operators and nodes may act on every session.

`own` holds a request's arguments after the volume. `hops` is 0 for a request that comes straight
from a client, and 1 for a forwarded one.
"""

from dataclasses import dataclass
from typing import NamedTuple

from dfs.auth.credentials import USER
from dfs.base.ids import SessionId
from dfs.env import RequestContext
from dfs.errors import Busy, Forbidden
from dfs.metadata.leader.core import LeaderCore
from dfs.metadata.leader.deletion import session_ended
from dfs.metadata.leader.routed_methods import SESSION_ARGUMENTS, WITHOUT_RESULT
from dfs.metadata.leader.sessions import SessionRecord, owned_label
from dfs.metadata.leader.term import LeaderTerm
from dfs.wire.message_format import WireTuple
from dfs.wire.methods import session_rpc

_NO_SESSION = b""  # too short to be the nonce of a session


class RestrictedUser(NamedTuple):
    """The sender of a request, and whether the sender has a write grant for its volume."""

    name: str
    writes: bool

    def owns(self, session: SessionRecord) -> bool:
        """Whether this user may act on the session."""
        if session.owner is None:  # COMPAT(0.3): its nodes record no owner
            return self.writes or not session.writes
        return session.owner == self.name


@dataclass(slots=True)
class RelayedContext(RequestContext):
    """The context of a request that a node makes on behalf of a user."""

    user: RestrictedUser | None = None


def user_of(ctx: RequestContext, volume: bytes) -> RestrictedUser | None:
    """The user for whom a request runs, or None for an operator or a node."""
    grants = ctx.grants
    if grants is None:
        return ctx.user if isinstance(ctx, RelayedContext) else None
    _, writes = grants.volumes.get(volume, ("", False))
    return RestrictedUser(grants.user or grants.credential.hex(), writes)


def label_for(ctx: RequestContext, volume: bytes, name: str, hops: int) -> str:
    """The label of a session that this request opens."""
    if (user := user_of(ctx, volume)) is not None:
        return owned_label(name, user.name)
    if hops:  # The node that authenticated the client has made the label.
        return name
    # A user with operator rights keeps the session if those rights are withdrawn.
    kind, _, credential = ctx.identity.partition(" ")
    return owned_label(name, credential.rpartition("/")[0] if kind == USER else "")


def owns_open_session(user: RestrictedUser, core: LeaderCore, sid: SessionId) -> bool:
    """Whether the session is open and belongs to the user."""
    return sid in core.sessions and user.owns(core.sessions[sid])


async def admit(user: RestrictedUser, term: LeaderTerm, method: str, own: WireTuple) -> bool:
    """Check a user's request with the arguments `own`. Return False if nothing is left to do.

    Raises `Forbidden` for the session of another user. A request for an unknown session ID or
    epoch must not run either: both are predictable, and could be assigned while the request waits.
    """
    core = term.core
    (kind, position) = SESSION_ARGUMENTS[method]
    value = own[position]
    if _find(core, kind, value) is None:
        await term.confirm_leadership()  # A newer leader could know the session.
    session = _find(core, kind, value)
    if session is not None:
        if not user.owns(session):
            raise Forbidden(
                f"{method} is not permitted for user {user.name}: session {session.sid} belongs to"
                " another user; open a session of your own"
            )
        return True
    if not isinstance(value, int):  # The nonce of a session that is not open yet is unknown too.
        return True
    if kind == "epoch":
        raise Busy(f"the volume has no write lease in epoch {value}")
    if method in WITHOUT_RESULT:
        return False
    raise session_ended(SessionId(value), core.params, core.deletion)


def refuse_evicted(core: LeaderCore, method: str, own: WireTuple) -> None:
    """Raise `Fenced` for a request of an evicted session, before it counts as a heartbeat."""
    kind, position = SESSION_ARGUMENTS.get(method, ("", 0))
    sid = own[position] if kind == "sid" else None
    if sid in core.evicted and isinstance(sid, int) and method != session_rpc.CLOSE.name:
        raise session_ended(SessionId(sid), core.params, core.deletion)


def own_predecessors(
    user: RestrictedUser, core: LeaderCore, nonces: tuple[bytes, ...]
) -> tuple[bytes, ...]:
    """Replace the nonces of other users' sessions by one that names no session.

    This is no error, because a mount lists all dead mounts of its volume on its machine.
    """
    foreign = {session.nonce for session in core.sessions.values() if not user.owns(session)}
    return tuple(_NO_SESSION if nonce in foreign else nonce for nonce in nonces)


def _find(core: LeaderCore, kind: str, value: object) -> SessionRecord | None:
    """The open session that an argument names. `kind` is "sid", "nonce" or "epoch"."""
    if isinstance(value, bytes):
        value = core.nonces.get(value)
    elif kind == "epoch":
        value = next((sid for sid, epoch in core.leases.writers.items() if epoch == value), None)
    return core.sessions.get(SessionId(value)) if isinstance(value, int) else None
