"""Finds the running clients of an old credential, so that its revocation cuts off none of them."""

import logging
import os
import re
import secrets
from itertools import product
from typing import NamedTuple

import trio

from dfs.admin.access.access_keys import AccessKeyStore
from dfs.admin.access.key_use import QUIET_TIME, keys_in_use
from dfs.auth.credentials import STRANGER, USER, PeerIdentity
from dfs.base.formatting import printable
from dfs.client.connect import Cluster
from dfs.cluster.address import is_nowhere
from dfs.cluster.map import ROLES
from dfs.errors import (
    ConfigError,
    DeadlineExceeded,
    InUse,
    InvalidArgument,
    UnknownMethod,
    Unreachable,
)
from dfs.mounts.mount_users import summarize
from dfs.rpc import calls
from dfs.wire.methods import auth_rpc

log = logging.getLogger(__name__)

# Seconds for clients to return. COMPAT(0.5): its clients do so only with their next request.
RECONNECT_TIME = 35.0
DAEMON_PAUSE = 0.5  # seconds for the clients of one daemon to reconnect


class ConnectedClient(NamedTuple):
    """A client that a daemon has listed."""

    name: str
    host: str

    def __str__(self) -> str:
        return f"{self.name}@{self.host}"


async def require_support(cluster: Cluster, timeout: float) -> None:
    """Raise `ConfigError` if a daemon is too old for a planned rotation."""
    await _outdated(cluster, PeerIdentity(STRANGER, ""), timeout)  # It replaces nobody.


async def refuse_user_in_use(cluster: Cluster, user: str, timeout: float) -> None:
    """Raise `InUse` if clients are connected as the user, or have just used the user's keys."""
    new = PeerIdentity(USER, f"{user}/{secrets.token_hex(8)}")  # It replaces every credential.
    clients = await _outdated(cluster, new, timeout, only_list=True)
    keys = await _outdated_keys_in_use(cluster, new, timeout)
    if clients or keys:
        raise _would_cut_off({*map(str, clients), *keys}, f"dfs user finish {user}")


async def refuse_operator_in_use(
    cluster: Cluster, new: PeerIdentity, timeout: float, *, replaces_file: bool
) -> bool:
    """Raise `InUse` if other clients have an operator credential and cannot get `new` in time.

    If the command `replaces_file`, the clients on its own machine may be using that file. They are
    no reason to refuse yet, and the result says whether there are any.
    """
    clients = await _outdated(cluster, new, timeout, only_list=True)
    own = {client for client in clients if client.name == f"dfs[{os.getpid()}]"}
    others = clients - own
    own_hosts = {client.host for client in own} if replaces_file else set()
    if cut_off := {str(client) for client in others if client.host not in own_hosts}:
        raise _would_cut_off(cut_off, "dfs cluster credential finish FILE")
    return bool(others)


def _would_cut_off(clients: set[str], finish: str) -> InUse:
    return InUse(
        f"the rotation would cut off {printable(summarize(sorted(clients)))}: add --keep-old,"
        f" distribute the new file and run `{finish}`, or use --force if the credential has leaked"
    )


async def wait_for_clients(
    cluster: Cluster, new: PeerIdentity, wait: float, timeout: float
) -> None:
    """Raise `InUse` if clients still have a predecessor of `new` after `wait` seconds.

    The access keys of a user's old credential count as that credential.
    """
    end = trio.current_time() + wait
    while True:
        clients = await returning_clients(cluster, new, timeout)
        keys = await _outdated_keys_in_use(cluster, new, timeout)
        if not (clients or keys):
            return
        if trio.current_time() >= end:
            raise _still_in_use(clients, keys)


async def returning_clients(cluster: Cluster, new: PeerIdentity, timeout: float) -> set[str]:
    """Return the clients that still depend on a predecessor of `new`.

    A client keeps its connections after its file is replaced, so only those count that return with
    an old credential.
    """
    await _outdated(cluster, new, timeout)
    await trio.sleep(RECONNECT_TIME)
    return {*map(str, await _outdated(cluster, new, timeout))}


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


async def _outdated(
    cluster: Cluster, new: PeerIdentity, timeout: float, *, only_list: bool = False
) -> set[ConnectedClient]:
    """Return the clients that have an old credential. Without `only_list`, they must reconnect."""
    known = cluster.get_map()
    clients: set[ConnectedClient] = set()
    answered = False
    request = auth_rpc.AuthOutdatedRequest(new.kind, name=new.name, only_list=only_list or None)
    for node, role in product(known.nodes, ROLES):  # in turn, so that each client keeps a quorum
        if not (address := node.address(role)) or is_nowhere(address):
            continue
        try:
            peers = await _ask(cluster, address, request, timeout)
        except UnknownMethod as e:  # COMPAT(0.5)
            raise ConfigError(
                f"node {node.name} cannot list its clients: upgrade it, or rotate with --force"
            ) from e
        except (Unreachable, DeadlineExceeded) as e:  # Its clients use the other daemons.
            log.warning("node %s does not list its clients: %s", node.name, e)
            continue
        answered = True
        for peer in peers:
            name, _, source = peer.rpartition("@")
            clients.add(ConnectedClient(name, re.sub(r":\d+$", "", source)))
        if peers and not only_list:
            await trio.sleep(DAEMON_PAUSE)
    if not answered:
        raise Unreachable("no daemon lists its clients, so nothing is revoked: see `dfs health`")
    return clients


async def _ask(
    cluster: Cluster, address: str, request: auth_rpc.AuthOutdatedRequest, timeout: float
) -> tuple[str, ...]:
    try:
        reply, _ = await calls.call(
            cluster.rpc, address, auth_rpc.OUTDATED, request, timeout=timeout
        )
    except InvalidArgument as e:  # COMPAT(0.7): its daemons always disconnect the clients.
        if not request.only_list:
            raise
        if request.kind != USER:  # That would include this command.
            raise ConfigError(
                f"the daemon at {address} cannot tell which clients the rotation would cut off:"
                " upgrade it first, or use --keep-old or --force"
            ) from e
        return await _ask(cluster, address, request._replace(only_list=None), timeout)
    return reply.peers
