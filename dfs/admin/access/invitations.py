"""Invitations, by which a new machine gets its node credentials without copying a file.

An invitation is one word, ADDRESS/CODE. The code holds the cluster ID, a single-use token, and a
digest of the CA certificate, which keeps another server from answering.
"""

import base64
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from random import SystemRandom
from typing import NamedTuple

import trio

from dfs.admin.access.node_credentials import NodeCredentials
from dfs.auth.authority import new_key
from dfs.auth.credentials import Credential, GuestCredential
from dfs.base.clock import SystemClock
from dfs.base.hashing import digest
from dfs.client.connect import Cluster
from dfs.client.diagnosis import reached
from dfs.cluster.address import is_local
from dfs.cluster.map import ClusterNode
from dfs.errors import ConfigError, DfsError, Forbidden, UnknownMethod, Unreachable
from dfs.rpc import calls
from dfs.rpc.endpoint import RpcEndpoint
from dfs.system.usertext import trim
from dfs.wire.methods import auth_rpc

LIFETIME = 3600.0  # seconds
TIMEOUT = 10.0
_PART = 16  # bytes of each of the three things in a code


class Invitation(NamedTuple):
    """The contents of an invitation. `str` gives its text form."""

    address: str
    cluster_id: bytes
    authority: bytes  # the first bytes of the digest of its certificate
    token: bytes

    def __str__(self) -> str:
        """Return the word that the operator pastes."""
        code = base64.urlsafe_b64encode(self.cluster_id + self.authority + self.token)
        return f"{self.address.removeprefix('tcp://')}/{code.decode()}"

    @classmethod
    def read(cls, text: str) -> Invitation | None:
        """Parse an invitation. Return None for what may be an address. Raises `ConfigError`."""
        text = trim(text).strip("\"'`<>“”‘’")  # noqa: RUF001 - as mail and chat programs quote it
        address, slash, code = text.removeprefix("tcp://").rpartition("/")
        if not slash or "://" in text.removeprefix("tcp://"):
            return None
        try:
            parts = base64.b64decode(code, altchars=b"-_", validate=True)
        except ValueError:
            parts = b""
        if len(parts) != 3 * _PART or not address:
            raise ConfigError(f"{text} is not a valid invitation: check that you copied all of it")
        return cls(f"tcp://{address}", *(parts[i : i + _PART] for i in range(0, 3 * _PART, _PART)))


async def invite(
    cluster: Cluster, node: ClusterNode, seconds: float = LIFETIME
) -> Invitation | None:
    """Issue an invitation for `node`, or return None if the cluster has no CA.

    The first metadata node that answers issues it. Addresses that other machines can reach are
    tried first. Raises `DfsError`.
    """
    known = cluster.get_map()
    others = [n.metadata_addr for n in known.nodes if n.metadata_addr and n is not node]
    unknown = False
    failure: DfsError = Unreachable("the cluster has no other metadata node")
    for address in sorted(others, key=is_local):
        try:
            authority, _ = await calls.call(
                cluster.rpc, address, auth_rpc.AUTHORITY, (), timeout=TIMEOUT
            )
            if not authority.certificate:
                return None
            request = auth_rpc.AuthInviteRequest(node.node_id, seconds)
            issued, _ = await calls.call(
                cluster.rpc, address, auth_rpc.INVITE, request, timeout=TIMEOUT
            )
        except UnknownMethod:
            unknown = True  # the node runs an older release
        except DfsError as e:
            failure = e
        else:
            return Invitation(
                address, known.cluster_id, digest(authority.certificate)[:_PART], issued.token
            )
    if unknown:
        return None
    raise failure


async def invitation_for(file: Path, name: str, seconds: float) -> Invitation:
    """An invitation for a node of a cluster file's cluster; raises `DfsError`."""
    async with reached(file) as cluster:
        await cluster.refresh_map()
        node = next((node for node in cluster.get_map().nodes if node.name == name), None)
        if node is None:
            raise ConfigError(
                f"the cluster has no node {name}: add it with `dfs cluster node add {name}` and "
                "`dfs cluster apply`"
            )
        if (given := await invite(cluster, node, seconds)) is None:
            raise ConfigError(
                "this cluster does not use credentials, so it issues no invitations: `dfs "
                "cluster apply` prints the command to join"
            )
        return given


async def accept(invitation: Invitation) -> NodeCredentials:
    """Exchange an invitation for credentials, which uses it up. Raises `DfsError`."""
    address = invitation.address
    async with _asking(invitation, GuestCredential()) as rpc:
        authority, _ = await calls.call(rpc, address, auth_rpc.AUTHORITY, (), timeout=TIMEOUT)
    if digest(authority.certificate)[:_PART] != invitation.authority:
        raise Forbidden(
            f"the server at {address} is not the one that issued the invitation: check that the "
            "address still belongs to the cluster"
        )
    private, public = new_key()
    async with _asking(invitation, GuestCredential(authority.certificate.decode())) as rpc:
        request = auth_rpc.AuthJoinRequest(invitation.token, public_key=public)
        joined, _ = await calls.call(rpc, address, auth_rpc.JOIN, request, timeout=TIMEOUT)
    return NodeCredentials(private + joined.certificates, joined.authority)


@contextlib.asynccontextmanager
async def _asking(invitation: Invitation, guest: Credential) -> AsyncIterator[RpcEndpoint]:
    rpc = RpcEndpoint(
        cluster_id=invitation.cluster_id,
        name="a newcomer",
        clock=SystemClock(),
        random=SystemRandom(),
        credential=guest,
    )
    async with trio.open_nursery() as nursery:
        await nursery.start(rpc.run)
        yield rpc
        nursery.cancel_scope.cancel()
