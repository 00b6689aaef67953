"""Reads the usage and quotas of volumes, and changes the quotas."""

import errno
from itertools import chain
from typing import NamedTuple

import trio

from dfs.client.connect import Cluster
from dfs.client.data.quotas.quota import read_limits, read_usage, set_limits
from dfs.client.data.replication import read_copies
from dfs.client.diagnosis import grouped, ping_all, reason
from dfs.client.registry import Registry
from dfs.client.session.session import open_session
from dfs.client.volumes.links import check_mode
from dfs.cluster.map import METADATA, ClusterMap
from dfs.errors import (
    Busy,
    DeadlineExceeded,
    DfsError,
    FsError,
    NoQuorum,
    NotHome,
    UnknownMethod,
    Unreachable,
    from_wire,
)
from dfs.rpc import calls
from dfs.volume import items
from dfs.volume.parameters import parse_params, stored_limit
from dfs.wire.methods import volume_rpc

TIMEOUT = 10.0  # seconds for one request
BATCH = 128  # volumes in one request
PARALLEL = 16  # sessions at once, where daemons are older
_ELSEWHERE = (Unreachable, DeadlineExceeded, NotHome, Busy)  # another replica may succeed


class VolumeUsage(NamedTuple):
    """A volume's usage and limits. A quota of 0 is unlimited; `copies` is a redundancy class."""

    bytes: int
    inodes: int
    quota_bytes: int
    quota_inodes: int
    copies: int = 0


async def usages(
    cluster: Cluster, volumes: list[bytes], *, timeout: float = TIMEOUT
) -> dict[bytes, VolumeUsage]:
    """Return the usage of the volumes that answer in time. `survey` also returns the errors."""
    found = await survey(cluster, volumes, timeout=timeout)
    return {volume: used for volume, used in found.items() if isinstance(used, VolumeUsage)}


async def survey(
    cluster: Cluster, volumes: list[bytes], *, timeout: float = TIMEOUT
) -> dict[bytes, VolumeUsage | DfsError]:
    """Return the usage of each volume, or the error that prevented reading it.

    Each metadata node is asked about many volumes at once: those that it normally leads.  It passes
    on the question where another node leads.  `timeout`: seconds for each request, not for all.
    """
    found: dict[bytes, VolumeUsage | DfsError] = {}
    current = cluster.get_map()
    # Volume -> its replicas that have not been asked, in map order with unresponsive ones last.
    left = {v: [current.address(METADATA, n) for n in current.volume_replicas(v)] for v in volumes}
    down = await ping_all(cluster.rpc, dict.fromkeys(chain.from_iterable(left.values())))
    for addresses in left.values():
        addresses.sort(key=down.__contains__)

    async def ask(address: str, its: list[bytes]) -> None:
        for start in range(0, len(its), BATCH):
            batch = its[start : start + BATCH]
            found.update(zip(batch, await _ask_node(cluster, address, batch, timeout), strict=True))

    while left:
        by_node: dict[str, list[bytes]] = {}
        for volume, addresses in left.items():
            by_node.setdefault(addresses.pop(0), []).append(volume)
        async with trio.open_nursery() as nursery:
            for address, its in by_node.items():
                nursery.start_soon(ask, address, its)
        left = {v: rest for v, rest in left.items() if rest and isinstance(found[v], _ELSEWHERE)}

    limit = trio.CapacityLimiter(PARALLEL)

    async def ask_older(volume: bytes) -> None:
        async with limit:
            found[volume] = await _by_session(cluster, volume, timeout)

    async with trio.open_nursery() as nursery:
        for volume in [v for v, used in found.items() if isinstance(used, UnknownMethod)]:
            nursery.start_soon(ask_older, volume)
    return {
        volume: used if isinstance(used, VolumeUsage) else _explained(current, volume, down, used)
        for volume, used in found.items()
    }


def _explained(
    current: ClusterMap, volume: bytes, failed: dict[str, DfsError], error: DfsError
) -> DfsError:
    """Return an error that names the unresponsive replicas if they are a majority, or `error`."""
    names = {
        current.address(METADATA, n): current.name_of(n) for n in current.volume_replicas(volume)
    }
    down = [(name, reason(failed[at], at)) for at, name in names.items() if at in failed]
    if 2 * len(down) < len(names):
        return error
    return NoQuorum(f"too few of its metadata nodes answer ({grouped(down)}): start them")


async def _ask_node(
    cluster: Cluster, address: str, volumes: list[bytes], timeout: float
) -> list[VolumeUsage | DfsError]:
    try:
        reply, _ = await calls.call(
            cluster.rpc,
            address,
            volume_rpc.USAGES,
            volume_rpc.VolumesRequest(tuple(volumes)),
            timeout=timeout,
        )
    except DfsError as e:
        return [e] * len(volumes)
    return [_usage_in(outcome) for outcome in reply.volumes]


def _usage_in(outcome: volume_rpc.UsageOutcome) -> VolumeUsage | DfsError:
    if outcome.error:
        return from_wire(*outcome.error)
    reply = volume_rpc.USAGE.reply.decode(outcome.usage)
    return decode_usage(
        reply.usage, reply.quota, reply.copies, reply.quota_bytes, reply.quota_inodes
    )


def decode_usage(
    used: bytes | None,
    quota: bytes | None,
    copies: bytes | None,
    size: int,
    inodes: int,
    *_: object,
) -> VolumeUsage | DfsError:
    """Decode a reply to `vol.usage`."""
    try:
        held = (0, 0) if used is None else items.decode_usage(used)
        limits = (size, inodes) if quota is None else items.decode_quota(quota)
        size, inodes = map(stored_limit, limits)
        return VolumeUsage(
            *held, size, inodes, 0 if copies is None else items.decode_copies(copies)
        )
    except DfsError as e:
        return e


async def _by_session(cluster: Cluster, volume: bytes, timeout: float) -> VolumeUsage | DfsError:
    """Read the usage through sessions, because daemons up to release 0.2 lack `vol.usages`."""
    try:
        async with open_session(
            cluster, volume, mode="ro", name="dfs usage", deadline=timeout
        ) as session:
            used = await read_usage(session)
            limits = await read_limits(session)
            return VolumeUsage(*used, *limits, await read_copies(session))
    except DfsError as e:
        return e


async def change_limits(
    volumes: Registry, name: str, size: int | None = None, inodes: int | None = None
) -> tuple[int, int]:
    """Set one or both quotas of a volume (0: unlimited), and return both.

    Open sessions learn of the change within a second. It uses a read-only session, so it works
    beside an exclusive one. The registry gets a copy for listings. Raises `VolumeNotFound`.
    """
    new_params = parse_params({"quota_bytes": size, "quota_inodes": inodes})
    info = await volumes.find(name)
    check_mode(name, info.volume_id, info.params, "rw")

    async def change(mode: str) -> tuple[int, int]:
        async with open_session(
            volumes.cluster,
            info.volume_id,
            mode=mode,
            name="dfs volume set",
            deadline=volumes.session.deadline,
        ) as session:
            return await set_limits(
                session, new_params.get("quota_bytes"), new_params.get("quota_inodes")
            )

    try:
        after = await change("ro")
    except FsError as e:
        if e.errno != errno.EINVAL:
            raise
        # An older leader accepts the change only from a writing session.
        after = await change("rw")
    await volumes.update_params(name, {"quota_bytes": after[0], "quota_inodes": after[1]})
    return after
