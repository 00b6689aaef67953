"""The health checks of directory quotas. Volumes without such quotas cost no request.

The *sums* of a directory are the bytes and inodes below it. In this module, `key` is a volume ID.
"""

from collections.abc import Mapping

import trio

from dfs.base.formatting import human_duration, printable
from dfs.client.connect import Cluster
from dfs.client.data.quotas.fullness import fullness
from dfs.client.volumes.directory_sums import SumsReader
from dfs.client.volumes.quota_settings import locate_quotas
from dfs.errors import DfsError, VolumeDeleted
from dfs.monitor.observation import ClusterObservation, Finding
from dfs.monitor.replicas import ReplicaPosition, best_replicas, peek
from dfs.monitor.report import VolumeSummary
from dfs.volume.directory_quotas import DirectoryQuota, decode_quotas

MAX_AGE, WAIT = 30.0, 1.0  # seconds; see `SumsReader.read`
STALE = 300.0  # seconds after which outdated sums raise DIRECTORY_SUMS_STALE
PATHS_FOR = 60.0  # seconds for which the paths of directories are remembered
PARALLEL = 16  # volumes


class DirectoryWatch:
    """Compares the sums of directories with their quotas."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._readers: dict[bytes, SumsReader] = {}
        # By volume ID and inode. None means that no path leads to the quota's directory.
        self._paths: dict[tuple[bytes, int], bytes | None] = {}
        self._paths_until = 0.0

    async def check(self, seen: ClusterObservation, quotas: Mapping[bytes, bytes]) -> None:
        """Fill in `seen.directories`. `quotas` has the item DIRECTORY_QUOTAS by volume ID."""
        if seen.monotonic > self._paths_until:
            self._paths, self._paths_until = {}, seen.monotonic + PATHS_FOR
        known = self._readers
        limit = trio.CapacityLimiter(PARALLEL)
        self._readers = {key: known.get(key) or SumsReader(self._cluster, key) for key in quotas}
        replicas = best_replicas(seen)

        async def check_volume(volume: VolumeSummary, key: bytes) -> None:
            try:
                async with limit:
                    found = await self._findings(volume.name, key, quotas[key], replicas[key])
            except VolumeDeleted:
                return
            except DfsError as e:
                found = [("DIRECTORY_SUMS_STALE", volume.name, str(e))]
            seen.directories += found

        async with trio.open_nursery() as nursery:
            for volume in seen.volumes:
                if (key := bytes.fromhex(volume.id)) in quotas and key in replicas:
                    nursery.start_soon(check_volume, volume, key)
        seen.directories.sort()

    async def _findings(
        self, name: str, key: bytes, value: bytes, replica: ReplicaPosition
    ) -> list[Finding]:
        quotas = decode_quotas(value)
        found = []
        answer = await self._readers[key].read([*quotas], max_age=MAX_AGE, wait=WAIT)
        if not answer.is_current and answer.age > STALE:
            why = answer.problem or "the node is still counting"
            text = f"not updated for {human_duration(answer.age)}: {why}"
            found.append(("DIRECTORY_SUMS_STALE", name, text))
        full: dict[DirectoryQuota, list[str]] = {}
        for ino, sums in (answer.sums or {}).items():
            quota = quotas[ino]
            levels = fullness(answer.held_in(ino), sums.inodes, quota.bytes, quota.files)
            if texts := [text for _, text in levels]:
                full[quota] = texts
        if unnamed := [quota for quota in full if (key, quota.ino) not in self._paths]:
            located = await locate_quotas(await peek(self._cluster, key, replica), unnamed)
            self._paths |= {(key, quota.ino): path for quota, path in located}
        for quota, texts in full.items():
            if (path := self._paths[key, quota.ino]) is not None:
                subject = f"{name}:{printable(path.decode(errors='backslashreplace'))}"
                found += [("DIRECTORY_FULL", subject, text) for text in texts]
        return found
