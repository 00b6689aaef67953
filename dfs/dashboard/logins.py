"""Logged-in browsers, and the rights that their users have now.

`dfs dashboard login` calls `auth.ticket` on a metadata node, which remembers the caller's
authenticated identity under a random token. A ticket is in that node's memory only, so it works
exactly once and needs no quorum. The browser posts the token. The dashboard calls `auth.redeem` on
the nodes until one knows it, and sets a cookie.
"""

import contextlib
import secrets
from typing import NamedTuple

from dfs.auth.credentials import NODE, OPERATOR, USER, PeerIdentity, revocation_reason
from dfs.auth.grants import Grants
from dfs.auth.tickets import LoginTickets
from dfs.base.durations import HOUR
from dfs.client.connect import Cluster
from dfs.errors import DfsError, Forbidden, NotFound, UnknownMethod, Unreachable
from dfs.rpc import calls
from dfs.rpc.grant_cache import GrantCache
from dfs.rpc.hedging import first_answer
from dfs.wire.message_format import WireTuple
from dfs.wire.method import Method
from dfs.wire.methods import auth_rpc

LIFETIME = 12 * HOUR  # of a login
PER_IDENTITY = 64  # logins; another one ends the oldest
TIMEOUT = 10.0  # seconds for a node's answer


class LoginRequired(Forbidden):
    """This page requires a login."""


class DashboardUser(NamedTuple):
    """The user of one request."""

    name: str
    grants: Grants | None  # None for operator access

    @property
    def is_operator(self) -> bool:
        """Whether the user may see and change everything."""
        return self.grants is None

    def may_read(self, volume_id: bytes) -> bool:
        """Whether the user may read the current files of a volume."""
        return self.grants is None or volume_id in self.grants.volumes

    def may_read_history(self, volume_id: bytes) -> bool:
        """Whether the user may read the restore points of a volume."""
        return self.grants is None or self.grants.has_history(volume_id)

    def may_restore(self, volume_id: bytes) -> bool:
        """Whether the user may restore files in a volume."""
        grants = self.grants
        return grants is None or (grants.has_history(volume_id) and grants.volumes[volume_id][1])


async def request_ticket(cluster: Cluster) -> bytes:
    """Get a one-time token for the identity of this connection. Raises `DfsError`."""
    try:
        return (await _ask_any_node(cluster, auth_rpc.TICKET, ())).token
    except UnknownMethod as e:
        raise UnknownMethod(
            "the metadata nodes run a release without dashboard logins: upgrade them, or use the"
            " link that `dfs dashboard` prints when it starts"
        ) from e


async def _ask_any_node[RequestT: WireTuple, ReplyT: WireTuple](
    cluster: Cluster, method: Method[RequestT, ReplyT], request: RequestT
) -> ReplyT:
    """The result of the first metadata node that succeeds."""

    async def ask(address: str) -> ReplyT:
        reply, _ = await calls.call(cluster.rpc, address, method, request, timeout=TIMEOUT)
        return reply

    failures: dict[str, DfsError] = {}
    addresses = [node.metadata_addr for node in cluster.get_map().nodes if node.metadata_addr]
    if found := await first_answer(addresses, ask, failures):
        return found[1]
    for error in failures.values():
        if isinstance(error, NotFound | Forbidden | UnknownMethod):
            raise error
    raise Unreachable(
        "no metadata node answers, so logins cannot be verified: start a node, or use the link"
        " that `dfs dashboard` prints when it starts"
    )


class _Login(NamedTuple):
    identity: PeerIdentity
    expiry: int  # `Clock.elapsed_ns`


class DashboardLogins:
    """Exchanges tickets for cookies, and cookies for rights.

    A login stores only an identity. Its rights follow the rules and the cache of the daemons, so a
    revocation reaches a browser as fast as it reaches a mount.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.tickets = LoginTickets(cluster.clock)  # for the link that is printed at the start
        self._cluster = cluster
        self._grants = GrantCache(cluster.rpc, cluster.get_map, cluster.clock, cluster.random)
        self._logins: dict[str, _Login] = {}  # by cookie, oldest first

    async def run(self) -> None:
        """Reload grants and drop expired logins, until cancelled."""
        await self._grants.run(self._users, self._drop_expired)

    async def log_in(self, token: str) -> str:
        """Use up a ticket, given in hex, and return a cookie. Raises `DfsError`."""
        try:
            kind, _, name = (await self._redeem(bytes.fromhex(token))).partition(" ")
        except (ValueError, NotFound, UnknownMethod) as e:
            raise LoginRequired("this link was already used, has expired or is incomplete") from e
        identity = PeerIdentity(kind, name)
        if kind == USER:
            await self._grants.find(name.rpartition("/")[0])
        elif kind == OPERATOR:
            await self._cluster.refresh_map()  # the credential may be newer than the last poll
        own = [cookie for cookie, login in self._logins.items() if login.identity == identity]
        if len(own) >= PER_IDENTITY:
            self.log_out(own[0])
        cookie = secrets.token_urlsafe()
        self._logins[cookie] = _Login(identity, self._cluster.clock.elapsed_ns() + LIFETIME * 10**9)
        return cookie

    def log_out(self, cookie: str) -> None:
        """End a login, if it exists."""
        self._logins.pop(cookie, None)

    def user(self, cookie: str) -> DashboardUser:
        """The user of a cookie. Raises `LoginRequired`."""
        login = self._logins.get(cookie)
        if login is None or login.expiry <= self._cluster.clock.elapsed_ns():
            raise LoginRequired
        try:
            return self._authorize(login.identity)
        except Forbidden as e:
            raise LoginRequired(str(e)) from e

    def _authorize(self, identity: PeerIdentity) -> DashboardUser:
        if identity.kind == USER:
            grants = self._grants.granted(identity.name)
            return DashboardUser(grants.user, None if grants.admin else grants)
        if reason := revocation_reason(self._cluster.get_map(), identity):
            raise Forbidden(reason)
        # Daemons give full access to every other caller that they admit. User names have no spaces.
        source = {"": "local", "uid": str(identity), NODE: f"node {identity.name[:8]}"}
        return DashboardUser(f"operator ({source.get(identity.kind, 'credential')})", None)

    async def _redeem(self, token: bytes) -> str:
        with contextlib.suppress(NotFound):  # then a node has issued it
            return self.tickets.redeem(token)
        request = auth_rpc.AuthRedeemRequest(token)
        return (await _ask_any_node(self._cluster, auth_rpc.REDEEM, request)).identity

    def _users(self) -> set[str]:
        return {who.name for who, _ in self._logins.values() if who.kind == USER}

    def _drop_expired(self) -> None:
        now = self._cluster.clock.elapsed_ns()
        self._logins = {key: login for key, login in self._logins.items() if login.expiry > now}
