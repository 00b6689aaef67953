"""What a restricted user asks the nodes for, because the system volume is closed to users."""

from typing import TYPE_CHECKING

from dfs.base.ids import SYSTEM_VOLUME
from dfs.client.connect import Cluster
from dfs.client.session.requests.sessionless import ask_until_answered
from dfs.client.session.router import VolumeRouter
from dfs.client.states import State
from dfs.rpc import calls
from dfs.rpc.hedging import first_answer
from dfs.wire.method import Method, ReplyT, RequestT
from dfs.wire.methods import auth_rpc, volume_rpc
from dfs.wire.volume_fields import ReplicaRequest

if TYPE_CHECKING:
    from dfs.errors import DfsError

TIMEOUT = 20.0  # seconds; a killed client can block others for 15
NODE_WAIT = 3.0  # seconds that a node may need for its session on the system volume


async def granted_volumes(
    cluster: Cluster, *, timeout: float = TIMEOUT, writable: bool = False
) -> dict[str, bytes] | None:
    """The volumes that this client's user was granted, name -> id; None if it is not restricted.

    With `writable`, read-only grants are left out.
    Ask this before opening the registry: servers log and audit a refused attempt.
    """
    credential = getattr(cluster.rpc, "credential", None)
    if credential is None or not credential.is_user:
        return None
    failures: dict[str, DfsError] = {}

    async def ask(address: str) -> tuple[auth_rpc.AuthVolumeGrant, ...] | None:
        reply, _ = await calls.call(cluster.rpc, address, auth_rpc.VOLUMES, (), timeout=timeout / 3)
        return reply.volumes

    addresses = [node.metadata_addr for node in cluster.get_map().nodes if node.metadata_addr]
    found = await first_answer(addresses, ask, failures)
    if found is None or found[1] is None:
        return None
    return {grant.name: grant.volume for grant in found[1] if grant.writes or not writable}


async def granted_history(
    cluster: Cluster, volume_id: bytes, *, timeout: float = TIMEOUT
) -> tuple[list[State], list[State]]:
    """Return a volume's history and its snapshots. Raises `Forbidden` without `+history`."""
    reply = await _ask(cluster, volume_rpc.HISTORY, ReplicaRequest(volume_id), timeout)
    found = [State(*row) for row in reply.restore_points]
    return [state for state in found if not state.name], [state for state in found if state.name]


async def request_pin(
    cluster: Cluster, volume_id: bytes, token: bytes, root: bytes | None, by: str = ""
) -> None:
    """Make or extend the user's pin `token` on a tree, or with None remove it; see `vol.pin`."""
    await _ask(
        cluster,
        volume_rpc.PIN,
        volume_rpc.PinRequest(volume_id, token=token, root=root, by=by),
        TIMEOUT,
    )


async def _ask(
    cluster: Cluster, method: Method[RequestT, ReplyT], request: RequestT, timeout: float
) -> ReplyT:
    router = VolumeRouter(cluster, SYSTEM_VOLUME)
    return await ask_until_answered(
        router, method, request, deadline=timeout, waits=NODE_WAIT, writes=True
    )
