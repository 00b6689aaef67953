"""The `auth.*` handlers with which `dfs cluster secure` adds credentials to a running cluster.

Each daemon creates a key, receives a certificate and restarts. It then accepts both TLS and plain
connections (`Credential.lenient`) until it receives `auth.strict`.

`auth.outdated` belongs to planned rotations (`dfs.admin.access.outdated_clients`).
"""

from typing import Any

import trio

from dfs.auth import authority
from dfs.auth.credentials import FILE, LENIENT, PeerIdentity
from dfs.env import Disk, Handler, Reply, RequestContext, Rpc
from dfs.errors import AlreadyExists, ConfigError
from dfs.rpc.endpoint import RpcEndpoint

_KEY = "credential.key"  # until its certificate comes


def handlers(disk: Disk, rpc: Rpc) -> dict[str, Handler]:
    """The RPC handlers for a daemon with this data directory."""

    async def key(_ctx: RequestContext, _args: tuple[Any, ...], _data: memoryview) -> Reply:
        if disk.exists(FILE):
            raise AlreadyExists("this daemon already has a credential")
        private, public = await trio.to_thread.run_sync(authority.new_key)
        disk.write_atomic(_KEY, private)
        return (public,), b""

    def adopt(_ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        if disk.exists(FILE) or not disk.exists(_KEY):
            raise AlreadyExists(
                "this daemon already has a credential, or no key was requested from it"
            )
        file = disk.open(_KEY)
        private = bytes(file.pread(file.size(), 0))
        file.close()
        disk.write_atomic(LENIENT, b"Plain connections are taken as long as this file is here.\n")
        disk.write_atomic(FILE, private + args[0])  # the daemon starts again when it sees this
        disk.unlink(_KEY)
        return (), b""

    def keep(_ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        if not disk.exists(FILE):
            raise ConfigError(
                "a daemon without a credential cannot store the certificate authority"
            )
        disk.write_atomic(authority.FILE, args[0])
        return (), b""

    def plain(_ctx: RequestContext, _args: tuple[Any, ...], _data: memoryview) -> Reply:
        return (tuple(sorted(getattr(rpc, "plain", set)())),), b""

    def outdated(_ctx: RequestContext, args: tuple[Any, ...], _data: memoryview) -> Reply:
        new = PeerIdentity(*args[:2])
        names = rpc.disconnect_outdated(new) if isinstance(rpc, RpcEndpoint) else ()
        return (tuple(sorted(names)),), b""

    def strict(_ctx: RequestContext, _args: tuple[Any, ...], _data: memoryview) -> Reply:
        if disk.exists(LENIENT):
            disk.unlink(LENIENT)
        return (), b""

    return {
        "auth.key": key,
        "auth.adopt": adopt,
        "auth.keep": keep,
        "auth.plain": plain,
        "auth.outdated": outdated,
        "auth.strict": strict,
    }


def is_lenient(rpc: Rpc) -> bool | None:
    """Whether plain connections are accepted besides TLS; None without a credential."""
    credential = getattr(rpc, "credential", None)
    return None if credential is None else credential.lenient
