"""Turns timeouts into errors that name the unresponsive nodes and the cause.

`reached` and `answered` either enter their block in time or raise such an error. To find the cause,
they ping the nodes once more.
"""

import contextlib
import errno
import os
import re
from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from random import SystemRandom

import trio

from dfs.auth.local_trust import LocalTrust
from dfs.base.clock import SystemClock
from dfs.client.connect import Cluster, ClusterRef, connect
from dfs.cluster.forks import GUIDE, Fork
from dfs.cluster.map import METADATA
from dfs.env import Priority, Rpc
from dfs.errors import (
    HOW_TO_START,
    DfsError,
    FsError,
    NoQuorum,
    ProtocolError,
    Unreachable,
    WrongCluster,
    WrongVersion,
    causes,
)
from dfs.rpc import calls
from dfs.rpc.endpoint import RpcEndpoint
from dfs.rpc.flow.slow_requests import slow_requests_of
from dfs.rpc.grant_cache import UNKNOWN
from dfs.wire.methods import node_rpc

PING_TIMEOUT = 1.5  # seconds
# COMPAT(0.2): its daemons name the two clusters only in the text of `WrongCluster`.
_OTHER = re.compile(r"belongs to cluster (\w+), '[^']*' to (\w+)")
_HINT = re.compile(r" \([^()]*\)$")


class VolumeSilent(FsError):
    """A majority of a volume's replicas does not answer, so every operation on it fails."""

    volume = b""  # the volume's id


def silent_volume(error: BaseException | None) -> bytes:
    """The id of the volume whose missing quorum caused an I/O error; b"" for any other error."""
    for cause in causes(error):
        if not isinstance(cause, FsError) or cause.errno != errno.EIO:
            break
        if isinstance(cause, VolumeSilent):
            return cause.volume
    return b""


@contextlib.asynccontextmanager
async def reached(file: str | Path, *, name: str = "dfs") -> AsyncIterator[Cluster]:
    """Connect to the cluster of a cluster file. Nodes know the client as `name[PID]`."""
    ref = ClusterRef.load(file)
    inside = False
    try:
        async with connect(ref, name=f"{name}[{os.getpid()}]") as cluster:
            inside = True
            yield cluster
    except (Unreachable, WrongCluster) as e:
        if inside or UNKNOWN in e.details:
            raise
        raise await unreachable(file, ref, e) from e


@contextlib.asynccontextmanager
async def answered[T](
    cluster: Cluster,
    what: str,
    volume_id: bytes,
    opening: contextlib.AbstractAsyncContextManager[T],
    timeout: float,
) -> AsyncIterator[T]:
    """Enter `opening` within `timeout` seconds. Errors name the volume and unresponsive nodes.

    The time in which a slow link carries the journal does not count.
    """
    entered = False
    try:
        with slow_requests_of(cluster.rpc).move_on_after(timeout) as limit:
            async with opening as opened:
                limit.deadline = float("inf")
                entered = True
                yield opened
    except DfsError as e:
        if not entered and e.errno == errno.ENOSPC:
            raise FsError(f"{what}: {e}", e.errno) from e
        if silent_volume(e) != volume_id:
            raise
        raise await explain_silence(cluster, what, volume_id, timeout) from e
    if not entered:
        raise await explain_silence(cluster, what, volume_id, timeout)


def reason(error: DfsError, address: str) -> str:
    """Return the text of an error from a call to `address`, without the address or any advice."""
    text = str(error)
    if isinstance(error, WrongCluster) and len(error.details) == 2:
        ours, theirs = (bytes(cluster_id).hex()[:8] or "(none)" for cluster_id in error.details)
        return f"serves cluster {theirs}, not {ours}"
    if isinstance(error, WrongCluster) and (match := _OTHER.search(text)):
        return f"serves cluster {match[2][:8]}, not {match[1][:8]}"
    for start in ("cannot reach ", "closed the connection to ", "the connection to ", "ping to "):
        text = text.removeprefix(start)
    return _HINT.sub("", text.removeprefix(address).lstrip(": "))


def grouped(reasons: Iterable[tuple[str, str]]) -> str:
    """Format (name, reason) pairs as `a, b: reason; c: reason`, with each reason once."""
    names: dict[str, list[str]] = {}
    for name, why in reasons:
        names.setdefault(why, []).append(name)
    return "; ".join(f"{', '.join(who)}: {why}" for why, who in names.items())


async def ping_all(rpc: Rpc, addresses: Iterable[str]) -> dict[str, DfsError]:
    """Ping all addresses, and return the errors of those that do not answer."""
    failures: dict[str, DfsError] = {}

    async def ping(address: str) -> None:
        try:
            await calls.call(
                rpc, address, node_rpc.PING, (), timeout=PING_TIMEOUT, priority=Priority.HIGH
            )
        except DfsError as e:
            failures[address] = e

    async with trio.open_nursery() as nursery:
        for address in addresses:
            nursery.start_soon(ping, address)
    return failures


async def known_forks(cluster: Cluster) -> list[Fork]:
    """The open journal forks that any answering metadata node reports."""
    found: set[Fork] = set()

    async def ask(address: str) -> None:
        with contextlib.suppress(DfsError):  # nodes share what they know, so another one reports it
            reply, _ = await calls.call(
                cluster.rpc, address, node_rpc.STATUS, (), timeout=PING_TIMEOUT
            )
            found.update(Fork(*fork) for fork in reply.status.get("forks", ()))

    async with trio.open_nursery() as nursery:
        for node in cluster.get_map().nodes:
            if node.metadata_addr:
                nursery.start_soon(ask, node.metadata_addr)
    return sorted(found)


async def unreachable(file: str | Path, ref: ClusterRef, error: DfsError) -> DfsError:
    """Return the error for a cluster file whose seeds did not answer; `error` if they do now."""
    rpc = RpcEndpoint(
        cluster_id=ref.cluster_id, name="dfs", clock=SystemClock(), random=SystemRandom(),
        epoch=lambda: 0, trust=LocalTrust.of_servers(ref.owner), credential=ref.credential,
    )  # fmt: skip
    async with trio.open_nursery() as nursery:
        await nursery.start(rpc.run)
        failures = await ping_all(rpc, ref.seeds)
        nursery.cancel_scope.cancel()
    if not failures:
        return error
    reasons = grouped((address, reason(e, address)) for address, e in sorted(failures.items()))
    if any(isinstance(e, WrongCluster) for e in failures.values()):
        return WrongCluster(
            f"{file} does not belong to the cluster that answers ({reasons}): another cluster uses"
            " these ports; select the right file with --cluster or DFS_CLUSTER"
        )
    if all(isinstance(e, ProtocolError | WrongVersion) for e in failures.values()):
        return WrongVersion(
            f"no node of the cluster in {file} speaks a compatible protocol ({reasons}): check the"
            " addresses in the file, and the dfs releases on both sides"
        )
    return Unreachable(
        f"no node of the cluster in {file} answers ({reasons}): start the daemons with"
        f" {HOW_TO_START}; `dfs cluster status` shows what is down"
    )


async def _down_nodes(cluster: Cluster) -> list[tuple[str, str]]:
    """The (name, reason) of each metadata node that does not answer."""
    names = {x.metadata_addr: x.name for x in cluster.get_map().nodes if x.metadata_addr}
    failures = await ping_all(cluster.rpc, names)
    return [(names[a], reason(failures[a], a)) for a in names if a in failures]


async def explain_checkpoint(cluster: Cluster, volume_id: bytes, seconds: float) -> FsError:
    """Return the error for a volume whose leader answers, but completes no checkpoint."""
    text = f"the leader of volume {volume_id.hex()} completed no checkpoint within {seconds:g} s"
    if down := await _down_nodes(cluster):
        text += (
            f"; its tree may need metadata nodes that are down ({grouped(down)}): start them with"
            f" {HOW_TO_START}"
        )
    else:
        text += ": wait longer with `dfs --timeout SECONDS`, or look for a cause with `dfs health`"
    return FsError(text, errno.EIO)


async def explain_silence(
    cluster: Cluster, what: str, volume_id: bytes, seconds: float
) -> NoQuorum:
    """Return the error for a volume without a quorum, which names the unresponsive replicas."""
    known = cluster.get_map()
    replicas = sorted(known.volume_replicas(volume_id))
    names = {known.address(METADATA, n): known.node(n).name for n in replicas}
    failures = await ping_all(cluster.rpc, names)
    if 2 * len(failures) < len(names) and len(down := await _down_nodes(cluster)) > len(failures):
        return NoQuorum(
            f"{what}: no answer within {seconds:g} s; a majority of its journal's replicas is up,"
            f" but its tree may need metadata nodes that are down ({grouped(down)}): start them"
            f" with {HOW_TO_START}"
        )
    if failures:
        reasons = grouped((names[a], reason(failures[a], a)) for a in names if a in failures)
        step = (
            f"start them with {HOW_TO_START}; `dfs cluster status` shows what is down. If they are"
            f" permanently lost, see `dfs cluster recover` ({GUIDE})"
        )
    else:
        reasons = f"{', '.join(names.values())} are up, but did not agree in time"
        step = (
            "try again, or wait longer with `dfs --timeout SECONDS`; if that fails too,"
            " look for a cause with `dfs health`"
        )
    return NoQuorum(f"{what}: no quorum within {seconds:g} s ({reasons}): {step}")
