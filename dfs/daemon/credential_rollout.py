"""The `auth.*` handlers with which `dfs cluster secure` adds credentials to a running cluster.

Each daemon creates a key, receives a certificate and restarts. It then accepts both TLS and plain
connections (`Credential.lenient`) until it receives `auth.strict`.

`auth.outdated` belongs to planned rotations (`dfs.admin.access.outdated_clients`).
"""

import trio

from dfs.auth import authority
from dfs.auth.credentials import FILE, LENIENT, PeerIdentity
from dfs.env import Answer, Disk, Handler, RequestContext, Rpc
from dfs.errors import AlreadyExists, ConfigError
from dfs.rpc import calls
from dfs.rpc.endpoint import RpcEndpoint
from dfs.wire.methods import auth_rpc

_KEY = "credential.key"  # until its certificate comes


def handlers(disk: Disk, rpc: Rpc) -> dict[str, Handler]:
    """The RPC handlers for a daemon with this data directory."""

    async def key(
        _ctx: RequestContext, _request: tuple[()], _data: memoryview
    ) -> Answer[auth_rpc.AuthKeyReply]:
        if disk.exists(FILE):
            raise AlreadyExists("this daemon already has a credential")
        private, public = await trio.to_thread.run_sync(authority.new_key)
        disk.write_atomic(_KEY, private)
        return auth_rpc.AuthKeyReply(public_key=public), b""

    def adopt(
        _ctx: RequestContext, request: auth_rpc.AuthAdoptRequest, _data: memoryview
    ) -> Answer[tuple[()]]:
        if disk.exists(FILE) or not disk.exists(_KEY):
            raise AlreadyExists(
                "this daemon already has a credential, or no key was requested from it"
            )
        file = disk.open(_KEY)
        private = bytes(file.pread(file.size(), 0))
        file.close()
        disk.write_atomic(LENIENT, b"Plain connections are taken as long as this file is here.\n")
        # The daemon restarts when it sees this file.
        disk.write_atomic(FILE, private + request.certificates)
        disk.unlink(_KEY)
        return (), b""

    def keep(
        _ctx: RequestContext, request: auth_rpc.AuthKeepRequest, _data: memoryview
    ) -> Answer[tuple[()]]:
        if not disk.exists(FILE):
            raise ConfigError(
                "a daemon without a credential cannot store the certificate authority"
            )
        disk.write_atomic(authority.FILE, request.authority)
        return (), b""

    def plain(
        _ctx: RequestContext, _request: tuple[()], _data: memoryview
    ) -> Answer[auth_rpc.AuthPeersReply]:
        return auth_rpc.AuthPeersReply(peers=tuple(sorted(getattr(rpc, "plain", set)()))), b""

    def outdated(
        _ctx: RequestContext, request: auth_rpc.AuthOutdatedRequest, _data: memoryview
    ) -> Answer[auth_rpc.AuthPeersReply]:
        new = PeerIdentity(request.kind, request.name)
        names: set[str] = set()
        if isinstance(rpc, RpcEndpoint):
            names = rpc.outdated(new) if request.only_list else rpc.disconnect_outdated(new)
        return auth_rpc.AuthPeersReply(peers=tuple(sorted(names))), b""

    def strict(_ctx: RequestContext, _request: tuple[()], _data: memoryview) -> Answer[tuple[()]]:
        if disk.exists(LENIENT):
            disk.unlink(LENIENT)
        return (), b""

    return dict(
        [
            calls.serve(auth_rpc.KEY, key),
            calls.serve(auth_rpc.ADOPT, adopt),
            calls.serve(auth_rpc.KEEP, keep),
            calls.serve(auth_rpc.PLAIN, plain),
            calls.serve(auth_rpc.OUTDATED, outdated),
            calls.serve(auth_rpc.STRICT, strict),
        ]
    )


def is_lenient(rpc: Rpc) -> bool | None:
    """Whether plain connections are accepted besides TLS; None without a credential."""
    credential = getattr(rpc, "credential", None)
    return None if credential is None else credential.lenient
