"""The grants of this client's user.

Ask for them before a request that the user may not be allowed to send, because servers log and
audit each refusal.
"""

from typing import TYPE_CHECKING

from dfs.client.connect import Cluster
from dfs.rpc import calls
from dfs.rpc.hedging import first_answer
from dfs.wire.methods import auth_rpc

if TYPE_CHECKING:
    from dfs.errors import DfsError

TIMEOUT = 20.0  # seconds; a killed client can block others for 15


async def granted_volumes(
    cluster: Cluster, *, timeout: float = TIMEOUT, writable: bool = False
) -> dict[str, bytes] | None:
    """The volumes that this client's user was granted, name -> id; None if it is not restricted.

    With `writable`, read-only grants are left out.
    """
    grants = (await _ask(cluster, timeout)).volumes
    if grants is None:
        return None
    return {grant.name: grant.volume for grant in grants if grant.writes or not writable}


async def lacks_history(cluster: Cluster, volume_id: bytes, *, timeout: float = TIMEOUT) -> bool:
    """Whether the user is known to have no grant for a volume's history."""
    granted = (await _ask(cluster, timeout)).history  # COMPAT(0.6): its nodes do not say.
    return granted is not None and volume_id not in granted


async def _ask(cluster: Cluster, timeout: float) -> auth_rpc.AuthVolumesReply:
    """If no node answers, the user counts as unrestricted."""
    credential = getattr(cluster.rpc, "credential", None)
    if credential is None or not credential.is_user:
        return auth_rpc.AuthVolumesReply(volumes=None)
    failures: dict[str, DfsError] = {}

    async def ask(address: str) -> auth_rpc.AuthVolumesReply:
        reply, _ = await calls.call(cluster.rpc, address, auth_rpc.VOLUMES, (), timeout=timeout / 3)
        return reply

    addresses = [node.metadata_addr for node in cluster.get_map().nodes if node.metadata_addr]
    found = await first_answer(addresses, ask, failures)
    return auth_rpc.AuthVolumesReply(volumes=None) if found is None else found[1]
