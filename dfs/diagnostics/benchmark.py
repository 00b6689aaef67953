"""Runs the workloads of `dfs bench` on a temporary volume."""

import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass

import trio

from dfs.admin.nodes import statuses
from dfs.admin.status import Answers
from dfs.base.disk_limits import DiskLevel, DiskLimits
from dfs.base.formatting import human_size
from dfs.client.connect import Cluster
from dfs.client.opening import granted_volumes, open_volume, registry
from dfs.cluster.address import is_local
from dfs.cluster.map import CHUNK, ROLES, ClusterMap
from dfs.diagnostics.workloads import SMALL, BenchSize, BenchWorkloads
from dfs.errors import DfsError, DiskFull, Forbidden, VolumeNotFound
from dfs.volume import retention

MARGIN = 1.1  # for uneven placement and for headers
# A small file and an append, each of which may be in the journal, the store's log and two tables.
BYTES_PER_FILE = 2 * 4 * SMALL


@dataclass(frozen=True, slots=True)
class BenchResult:
    """The outcome of one workload."""

    name: str
    amount: int
    unit: str
    seconds: float
    rate: float  # units per second
    latency: dict[str, float] | None  # percentile -> seconds


async def run_benchmark(
    cluster: Cluster,
    size: BenchSize,
    *,
    timeout: float,
    progress: Callable[[str, int, int], None],
    warn: Callable[[str], None],
) -> list[BenchResult]:
    """Run all workloads. Raises `Forbidden`, `DiskFull`, `Corrupt` and the errors of a volume.

    The volume is also deleted after an error or a cancellation, which must therefore not include
    `cluster`. `warn` is called if the deletion fails. `timeout` limits each wait for a quorum.
    """
    if await granted_volumes(cluster, timeout=timeout) is not None:
        raise Forbidden("the benchmark creates a volume: ask an operator to run it")
    members = cluster.get_map()
    check_room(members, await statuses(cluster.rpc, members), size)
    workloads = BenchWorkloads(size, lambda done, total: progress(name, done, total))
    results = []
    async with _temporary_volume(cluster, timeout, warn) as volume:
        for name, workload in workloads.by_name().items():
            # Caches belong to the open volume, so each workload starts with empty ones.
            async with open_volume(cluster, volume, timeout=timeout, user="dfs bench") as opened:
                began = trio.current_time()
                done = await workload(opened)
                seconds = trio.current_time() - began
            rate = done.amount / seconds
            results.append(
                BenchResult(name, done.amount, done.unit, seconds, rate, done.percentiles())
            )
    return results


def check_room(members: ClusterMap, answers: Answers, size: BenchSize) -> None:
    """Raise `DiskFull` if the benchmark would take a disk to the level `near`.

    At that level, the restore points of other volumes expire early. Daemons do not report which
    disk they use, so disks of equal size on one machine count as one.
    """
    needed: Counter[tuple[str, int]] = Counter()
    for (number, role), status in sorted(answers.items()):
        if isinstance(status, DfsError) or "disk_total" not in status:
            continue  # a daemon that is down or starting receives no data
        node = members.node(number)
        total = status["disk_total"]
        free = status["disk_free"]
        table = members.tables[ROLES.index(role)]
        if not (share := sum(number in row for row in table) / len(table)):
            continue
        address = node.address(role)
        disk = "" if is_local(address) else address.rpartition(":")[0], total
        large = size.bytes * share * MARGIN if role == CHUNK else 0
        needed[disk] += round(large) + size.files * BYTES_PER_FILE
        if DiskLimits().level(total, free - needed[disk]) is not DiskLevel.OK:
            raise DiskFull(
                f"the benchmark would leave the disk of {node.name} nearly full: it needs"
                f" {human_size(needed[disk])} there, and {human_size(free)} of {human_size(total)}"
                " are free; lower --size and --files, or free some space"
            )


@contextlib.asynccontextmanager
async def _temporary_volume(
    cluster: Cluster, timeout: float, warn: Callable[[str], None]
) -> AsyncIterator[str]:
    name = f"bench-{cluster.random.randbytes(8).hex()}"
    may_exist = False
    try:
        # A cancelled creation could still commit after the deletion has found nothing.
        with trio.CancelScope() as creation:
            async with registry(cluster, timeout=timeout) as volumes:
                may_exist = creation.shield = True
                await volumes.create(name, {retention.PARAMETER: retention.storable("none")})
        yield name
    finally:
        if may_exist:
            with trio.CancelScope(shield=True):
                await _delete(cluster, name, timeout, warn)


async def _delete(cluster: Cluster, name: str, timeout: float, warn: Callable[[str], None]) -> None:
    try:
        async with registry(cluster, timeout=timeout) as volumes:
            with contextlib.suppress(VolumeNotFound):  # its creation failed
                await volumes.delete(name, force=True, by="dfs bench")
    except DfsError:
        warn(f"the temporary volume remains: delete it with `dfs volume delete --force {name}`")
        raise
