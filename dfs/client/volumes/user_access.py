"""What a restricted user asks the nodes for, because the system volume is closed to users."""

from dfs.base.ids import SYSTEM_VOLUME
from dfs.client.cluster.own_grants import TIMEOUT as TIMEOUT
from dfs.client.cluster.own_grants import granted_volumes as granted_volumes
from dfs.client.connect import Cluster
from dfs.client.session.requests.sessionless import ask_until_answered
from dfs.client.session.router import VolumeRouter
from dfs.client.states import State
from dfs.wire.message_format import WireTuple
from dfs.wire.method import Method
from dfs.wire.methods import volume_rpc
from dfs.wire.volume_fields import ReplicaRequest

NODE_WAIT = 3.0  # seconds that a node may need for its session on the system volume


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


async def _ask[RequestT: WireTuple, ReplyT: WireTuple](
    cluster: Cluster, method: Method[RequestT, ReplyT], request: RequestT, timeout: float
) -> ReplyT:
    router = VolumeRouter(cluster, SYSTEM_VOLUME)
    return await ask_until_answered(
        router, method, request, deadline=timeout, waits=NODE_WAIT, writes=True
    )
