"""Issues credentials: an operator invites a machine, and the machine joins with the token.

An invitation exists only in the memory of the node that issued it. It therefore works at most once
and needs no agreement. A restart discards it, and the operator simply creates another.
"""

import logging
import secrets
from collections.abc import Callable

import trio

from dfs.auth.authority import FILE, CertificateAuthority
from dfs.auth.credentials import NODE, OPERATOR, USER, PeerIdentity
from dfs.auth.tickets import LoginTickets
from dfs.cluster.map import ClusterMap, ClusterNode
from dfs.env import Answer, Env, Handler, RequestContext
from dfs.errors import ConfigError, Forbidden, InvalidArgument
from dfs.rpc import calls
from dfs.wire.methods import auth_rpc
from dfs.wire.older_callers import knows_format_6

log = logging.getLogger(__name__)

TOKEN = 16  # bytes
MAX_INVITATIONS = 1000  # invitations at a time
MAX_LIFETIME = 7 * 24 * 3600.0  # seconds


class Admission:
    """The handlers of `auth.*`, and the open invitations of this node."""

    def __init__(self, env: Env, get_map: Callable[[], ClusterMap]) -> None:
        self._env = env
        self._get_map = get_map
        self._invited: dict[bytes, tuple[bytes, float]] = {}  # token -> node id, until when
        self._tickets = LoginTickets(env.clock)

    def _read(self) -> bytes:
        """The file of the certificate authority, or b"" if the cluster has none."""
        disk = self._env.disk
        if not disk.exists(FILE):
            return b""
        file = disk.open(FILE)
        try:
            return bytes(file.pread(file.size(), 0))
        finally:
            file.close()

    def _read_or_refuse(self) -> bytes:
        if not (authority := self._read()):
            raise ConfigError(
                "the cluster has no certificate authority, so it cannot issue credentials: it was"
                " created by an older version, or with --insecure; `dfs cluster secure` creates"
                " one"
            )
        return authority

    def invite(self, node_id: bytes, seconds: float) -> bytes:
        """Return a token with which a machine can join as that node; raises `ConfigError`."""
        self._read_or_refuse()
        self._node(node_id)
        now = self._env.clock.monotonic()
        self._invited = {t: (n, end) for t, (n, end) in self._invited.items() if end > now}
        if len(self._invited) >= MAX_INVITATIONS:
            raise InvalidArgument(
                f"{MAX_INVITATIONS} invitations are open: wait until some have expired"
            )
        token = secrets.token_bytes(TOKEN)
        self._invited[token] = node_id, now + min(seconds, MAX_LIFETIME)
        return token

    def _node(self, node_id: bytes) -> ClusterNode:
        node = next((node for node in self._get_map().nodes if node.node_id == node_id), None)
        if node is None:
            raise InvalidArgument(f"the cluster has no node with id {node_id.hex()}")
        return node

    async def join(self, token: bytes, public_key: bytes) -> tuple[bytes, bytes]:
        """Redeem a token, or raise `Forbidden`.

        Returns the certificates, and the certificate authority if the node is a metadata node.
        """
        node_id, end = self._invited.pop(token, (b"", 0.0))
        if end <= self._env.clock.monotonic():
            raise Forbidden(
                "this invitation was used, has expired, or was issued by a node that has restarted"
                " since: create another with `dfs cluster invite NODE`"
            )
        node = self._node(node_id)
        authority = self._read()
        uri = PeerIdentity(NODE, node_id.hex()).uri()
        certificates = await trio.to_thread.run_sync(_certify, authority, public_key, uri)
        log.info("%s has joined with an invitation", node.name)
        return certificates, authority if node.metadata_addr else b""

    async def _issue(
        self, identity: PeerIdentity, public_key: bytes
    ) -> auth_rpc.AuthCertificatesReply:
        uri = identity.uri()
        authority = self._read_or_refuse()
        certificates = await trio.to_thread.run_sync(_certify, authority, public_key, uri)
        return auth_rpc.AuthCertificatesReply(certificates)

    def handlers(self) -> dict[str, Handler]:
        """All of `auth.*`."""

        async def authority(
            _ctx: RequestContext, _request: tuple[()], _data: memoryview
        ) -> Answer[auth_rpc.AuthAuthorityReply]:
            pem = self._read()
            certificate = await trio.to_thread.run_sync(_certificate, pem) if pem else b""
            return auth_rpc.AuthAuthorityReply(certificate), b""

        def invite(
            _ctx: RequestContext, request: auth_rpc.AuthInviteRequest, _data: memoryview
        ) -> Answer[auth_rpc.AuthTokenReply]:
            return auth_rpc.AuthTokenReply(token=self.invite(request.node_id, request.seconds)), b""

        async def certify(
            _ctx: RequestContext, request: auth_rpc.AuthCertifyRequest, _data: memoryview
        ) -> Answer[auth_rpc.AuthCertificatesReply]:
            return await self._issue(PeerIdentity(USER, request.name), request.public_key), b""

        async def operator(
            _ctx: RequestContext, request: auth_rpc.AuthOperatorRequest, _data: memoryview
        ) -> Answer[auth_rpc.AuthCertificatesReply]:
            identity = PeerIdentity(OPERATOR, request.id.hex())
            return await self._issue(identity, request.public_key), b""

        def volumes(
            ctx: RequestContext, _request: tuple[()], _data: memoryview
        ) -> Answer[auth_rpc.AuthVolumesReply]:
            if ctx.grants is None:
                return auth_rpc.AuthVolumesReply(volumes=None), b""
            granted = tuple(
                auth_rpc.AuthVolumeGrant(name, volume=volume, writes=writes)
                for volume, (name, writes) in ctx.grants.volumes.items()
            )
            if not knows_format_6(ctx.release):  # COMPAT(0.5): its clients expect one field.
                return auth_rpc.AuthVolumesReply(granted), b""
            history = tuple(filter(ctx.grants.has_history, ctx.grants.volumes))
            return auth_rpc.AuthVolumesReply(granted, history), b""

        async def join(
            _ctx: RequestContext, request: auth_rpc.AuthJoinRequest, _data: memoryview
        ) -> Answer[auth_rpc.AuthJoinReply]:
            certificates, authority = await self.join(request.token, request.public_key)
            return auth_rpc.AuthJoinReply(certificates, authority), b""

        def ticket(
            ctx: RequestContext, _request: tuple[()], _data: memoryview
        ) -> Answer[auth_rpc.AuthTokenReply]:
            return auth_rpc.AuthTokenReply(token=self._tickets.issue(ctx.identity)), b""

        def redeem(
            _ctx: RequestContext, request: auth_rpc.AuthRedeemRequest, _data: memoryview
        ) -> Answer[auth_rpc.AuthRedeemReply]:
            return auth_rpc.AuthRedeemReply(identity=self._tickets.redeem(request.token)), b""

        return dict(
            [
                calls.serve(auth_rpc.AUTHORITY, authority),
                calls.serve(auth_rpc.INVITE, invite),
                calls.serve(auth_rpc.JOIN, join),
                calls.serve(auth_rpc.CERTIFY, certify),
                calls.serve(auth_rpc.CERTIFY_OPERATOR, operator),
                calls.serve(auth_rpc.VOLUMES, volumes),
                calls.serve(auth_rpc.TICKET, ticket),
                calls.serve(auth_rpc.REDEEM, redeem),
            ]
        )


def _certificate(pem: bytes) -> bytes:
    return CertificateAuthority(pem).certificate


def _certify(pem: bytes, public_key: bytes, uri: str) -> bytes:
    return CertificateAuthority(pem).certify(public_key, uri)
