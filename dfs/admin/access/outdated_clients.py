"""Waits until the running clients have a new credential, so that the old one can be revoked."""

import logging
import re
from itertools import product

import trio

from dfs.admin.access.access_keys import AccessKeyStore
from dfs.admin.access.key_use import QUIET_TIME, keys_in_use
from dfs.auth.credentials import STRANGER, USER, PeerIdentity
from dfs.base.formatting import printable
from dfs.client.connect import Cluster
from dfs.cluster.address import is_nowhere
from dfs.cluster.map import ROLES
from dfs.errors import ConfigError, DeadlineExceeded, InUse, UnknownMethod, Unreachable
from dfs.mounts.mount_users import summarize
from dfs.rpc import calls
from dfs.wire.methods import auth_rpc

log = logging.getLogger(__name__)

# Seconds for clients to return. COMPAT(0.5): its clients do so only with their next request.
RECONNECT_TIME = 35.0
DAEMON_PAUSE = 0.5  # seconds for the clients of one daemon to reconnect


async def require_support(cluster: Cluster, timeout: float) -> None:
    """Raise `ConfigError` if a daemon is too old for a planned rotation."""
    await _disconnect_outdated(cluster, PeerIdentity(STRANGER, ""), timeout)  # It replaces nobody.


async def wait_for_clients(
    cluster: Cluster, new: PeerIdentity, wait: float, timeout: float
) -> None:
    """Raise `InUse` if clients still have a predecessor of `new` after `wait` seconds.

    The access keys of a user's old credential count as that credential.
    """
    end = trio.current_time() + wait
    # A client keeps its connections after its file is replaced. Only those that return with an old
    # credential still depend on it.
    await _disconnect_outdated(cluster, new, timeout)
    while True:
        await trio.sleep(RECONNECT_TIME)
        clients = await _disconnect_outdated(cluster, new, timeout)
        keys = await _outdated_keys_in_use(cluster, new, timeout)
        if not (clients or keys):
            return
        if trio.current_time() >= end:
            raise _still_in_use(clients, keys)


def _still_in_use(clients: set[str], keys: set[str]) -> InUse:
    steps = ["give these clients the new file, or restart those that have it"] if clients else []
    if keys:
        steps.append(
            "replace the access keys with new ones from `dfs user key add`, remove the old ones or"
            f" leave them unused for {QUIET_TIME / 60:g} minutes"
        )
    return InUse(
        "the old credential stays valid, because it is in use by"
        f" {printable(summarize(sorted(clients | keys)))}: {', '.join(steps)}, and repeat the"
        " command"
    )


async def _outdated_keys_in_use(cluster: Cluster, new: PeerIdentity, timeout: float) -> set[str]:
    if new.kind != USER:
        return set()
    user, _, credential = new.name.rpartition("/")
    keys = await AccessKeyStore(cluster, timeout).list(user)
    outdated = [
        key
        for key, state in keys.items()
        if state == "active" and key.credential.hex() != credential
    ]
    return await keys_in_use(cluster, outdated, timeout)


async def _disconnect_outdated(cluster: Cluster, new: PeerIdentity, timeout: float) -> set[str]:
    """Return the clients that were connected with an old credential, without their ports."""
    known = cluster.get_map()
    clients: set[str] = set()
    answered = False
    request = auth_rpc.AuthOutdatedRequest(new.kind, new.name)
    for node, role in product(known.nodes, ROLES):  # in turn, so that each client keeps a quorum
        if not (address := node.address(role)) or is_nowhere(address):
            continue
        try:
            reply, _ = await calls.call(
                cluster.rpc, address, auth_rpc.OUTDATED, request, timeout=timeout
            )
        except UnknownMethod as e:  # COMPAT(0.5)
            raise ConfigError(f"node {node.name} cannot list its clients: upgrade it first") from e
        except (Unreachable, DeadlineExceeded) as e:  # Its clients use the other daemons.
            log.warning("node %s does not list its clients: %s", node.name, e)
            continue
        answered = True
        clients.update(re.sub(r":\d+$", "", name) for name in reply.peers)
        if reply.peers:
            await trio.sleep(DAEMON_PAUSE)
    if not answered:
        raise Unreachable("no daemon lists its clients, so nothing is revoked: see `dfs health`")
    return clients
