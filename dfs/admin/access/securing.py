"""`dfs cluster secure`: adds credentials to a running cluster that was created without them.

1. Each daemon in turn creates a key, gets a certificate and restarts. It then uses TLS where the
   peer supports it, and still accepts plain connections.
2. The metadata nodes receive the CA, over connections that are now encrypted.
3. Once all remote clients have credentials, `finish` disables plain connections.

After a failure, the same command resumes. Until step 2 is done, the CA is kept beside the cluster
file.
"""

import logging
import os
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

import trio

from dfs.admin.access import node_credentials
from dfs.auth import authority
from dfs.auth.authority import CertificateAuthority
from dfs.auth.credentials import FILE, LENIENT, NODE, PeerIdentity
from dfs.client.connect import Cluster
from dfs.client.diagnosis import reached
from dfs.cluster.address import is_local
from dfs.cluster.map import CHUNK, ROLES, ClusterNode
from dfs.disk.sharedfile import replace_file
from dfs.errors import (
    AlreadyExists,
    ConfigError,
    DeadlineExceeded,
    DfsError,
    InUse,
    UnknownMethod,
    Unreachable,
)
from dfs.rpc import calls
from dfs.system.vfs import pathcheck
from dfs.wire.methods import auth_rpc, node_rpc

log = logging.getLogger(__name__)

START = 60.0  # seconds that a daemon is given to start again
TIMEOUT = 10.0
LEAVING = 5.0  # seconds in which connections of a program that has just ended are gone
RECONNECT = 1.2  # seconds; after a refused connection a client waits for up to one
_POLL = 0.2


async def begin(file: Path) -> None:
    """Steps 1 and 2; raises `DfsError`."""
    place = file.parent
    if not os.access(place, os.W_OK):  # as a container may have it
        raise ConfigError(
            f"{place} cannot be written, but the operator credential must be stored there: copy "
            f"{file.name} to a writable directory, and pass the copy with --cluster"
        )
    async with _cluster(file) as cluster:
        begun = any(lenient is not None for lenient in (await _states(cluster)).values())
        made = await _authority(cluster, place, begun=begun)
        if made is None:
            log.info(
                "the cluster has credentials; run `dfs cluster secure --finish` to refuse "
                "unauthenticated connections"
            )
            return
        for node, role, address in _daemons(cluster):
            name = f"{node.name} {role}"
            with _explaining(name):
                try:
                    key, _ = await calls.call(
                        cluster.rpc, address, auth_rpc.KEY, (), timeout=TIMEOUT
                    )
                except AlreadyExists:
                    continue
                identity = PeerIdentity(NODE, node.node_id.hex())
                adopt = auth_rpc.AuthAdoptRequest(made.certify(key.public_key, identity.uri()))
                await calls.call(cluster.rpc, address, auth_rpc.ADOPT, adopt, timeout=TIMEOUT)
            await _restarted(cluster, address, name, lenient=True)
            await _let_clients_reconnect(role)
            log.info(f"{name} has a credential")
        operator = node_credentials.operator(cluster.get_map())
    if not pathcheck.exists(place / FILE):
        replace_file(place / LENIENT, b"Plain connections are made as long as this file is here.\n")
        replace_file(place / FILE, made.credential(operator.uri()), secret=True)
    async with _cluster(file) as cluster:  # encrypted now
        keep = auth_rpc.AuthKeepRequest(authority=made.pem)
        for node in cluster.get_map().nodes:
            if node.metadata_addr:
                with _explaining(f"{node.name} metadata"):
                    await calls.call(
                        cluster.rpc, node.metadata_addr, auth_rpc.KEEP, keep, timeout=TIMEOUT
                    )
    (place / authority.FILE).unlink(missing_ok=True)
    log.info(
        "all daemons now support TLS. Give every client on another machine a credential (`dfs "
        f"user add`, or {place / FILE}), remount with it, then run: dfs cluster secure --finish"
    )


async def finish(file: Path) -> None:
    """Disable plain connections. Raises `InUse`, which names the clients that still use one."""
    async with _cluster(file) as cluster:
        daemons = _daemons(cluster)
        without = [name for name, lenient in (await _states(cluster)).items() if lenient is None]
        if without:
            raise ConfigError(
                f"{', '.join(without)} have no credential yet: run `dfs cluster secure` first"
            )
        found = await _plain(cluster)
        if found:
            await trio.sleep(LEAVING)
            found = await _plain(cluster)
        if found:
            raise InUse(
                f"still connected without a credential: {', '.join(sorted(found))}; give these "
                "clients one (`dfs user add`) and restart them"
            )
        for node, role, address in daemons:
            with _explaining(f"{node.name} {role}"):
                await calls.call(cluster.rpc, address, auth_rpc.STRICT, (), timeout=TIMEOUT)
            await _restarted(cluster, address, f"{node.name} {role}", lenient=False)
            await _let_clients_reconnect(role)
    if pathcheck.exists(file.parent / LENIENT):
        (file.parent / LENIENT).unlink()
    log.info("connections from other machines now need a credential")


async def _let_clients_reconnect(role: str) -> None:
    """Wait until clients have reconnected to a restarted chunkserver; two down fail writes."""
    if role == CHUNK:
        await trio.sleep(RECONNECT)


@asynccontextmanager
async def _cluster(file: Path) -> AsyncIterator[Cluster]:
    async with reached(file) as cluster:
        await cluster.refresh_map()
        yield cluster


@contextmanager
def _explaining(name: str) -> Iterator[None]:
    """Add the daemon's name and the next step to an error."""
    try:
        yield
    except UnknownMethod:
        raise ConfigError(f"{name} runs an older release: upgrade it first") from None
    except (Unreachable, DeadlineExceeded) as e:
        raise Unreachable(
            f"{name} does not answer ({e}): start it, then repeat the command, which resumes "
            "where it stopped"
        ) from e


async def _states(cluster: Cluster) -> dict[str, bool | None]:
    """Return whether each daemon accepts plain connections, or None if it has no credential.

    Raises `Unreachable` if a daemon is down, because the cluster could not spare a restarting one.
    """
    found = {}
    for node, role, address in _daemons(cluster):
        with _explaining(name := f"{node.name} {role}"):
            reply, _ = await calls.call(cluster.rpc, address, node_rpc.STATUS, (), timeout=TIMEOUT)
            found[name] = reply.status.get("lenient")
    return found


async def _plain(cluster: Cluster) -> set[str]:
    """Return the remote clients that are connected without a credential."""
    found: set[str] = set()
    for *_, address in _daemons(cluster):
        plain, _ = await calls.call(cluster.rpc, address, auth_rpc.PLAIN, (), timeout=TIMEOUT)
        found.update(plain.peers)
    return found


def _daemons(cluster: Cluster) -> list[tuple[ClusterNode, str, str]]:
    nodes = cluster.get_map().nodes
    return [(node, role, a) for role in ROLES for node in nodes if (a := node.address(role))]


async def _authority(cluster: Cluster, place: Path, *, begun: bool) -> CertificateAuthority | None:
    """Return the CA of an earlier attempt, or a new one. Return None if the cluster has one.

    `begun` means that some daemons have credentials, so the rest must come from the same CA.
    """
    path = place / authority.FILE
    if pathcheck.exists(path):
        return authority.read(path)
    for node in cluster.get_map().nodes:
        if node.metadata_addr:
            with _explaining(f"{node.name} metadata"):
                reply, _ = await calls.call(
                    cluster.rpc, node.metadata_addr, auth_rpc.AUTHORITY, (), timeout=TIMEOUT
                )
            if reply.certificate:
                return None
    if begun:
        raise ConfigError(
            "`dfs cluster secure` was started with another cluster file: repeat it with the "
            f"cluster file whose directory contains {authority.FILE}"
        )
    if all(is_local(address) for *_, address in _daemons(cluster)):
        raise ConfigError(
            "all daemons listen on loopback, where the kernel identifies each client, so no "
            "credentials are needed: see docs/security.md"
        )
    made = CertificateAuthority.create(cluster.get_map().cluster_id)
    replace_file(path, made.pem, secret=True)
    return made


async def _restarted(cluster: Cluster, address: str, name: str, *, lenient: bool) -> None:
    failure: DfsError | None = None
    with trio.move_on_after(START):
        while True:
            await trio.sleep(_POLL)
            try:
                reply, _ = await calls.call(
                    cluster.rpc, address, node_rpc.STATUS, (), timeout=TIMEOUT
                )
            except DfsError as e:
                failure = e
            else:
                if reply.status.get("lenient") is lenient and not reply.status["unhealthy"]:
                    return
                failure = DfsError(reply.status["unhealthy"] or "it has not restarted yet")
    raise DfsError(
        f"{name} did not come back after its restart: {failure}; see its log for the cause"
    )
