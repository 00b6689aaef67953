"""Finds out how much of their quotas volumes use. Only changed volumes cost a request."""

import logging
from collections.abc import Sequence

import trio

from dfs.client.connect import Cluster
from dfs.client.volumes.directory_sums import SumsReader
from dfs.errors import DfsError
from dfs.monitor.health.volume_checks import NEAR
from dfs.monitor.report import VolumeSummary
from dfs.volume.held import WHOLE_VOLUME

log = logging.getLogger(__name__)

# Seconds; see `SumsReader.read`. A node renews the sums about this often by itself, and a lower age
# would force more checkpoints on a busy database.
MAX_AGE, WAIT = 120.0, 1.5
TIMEOUT = 3.0  # seconds for all volumes
PARALLEL = 16  # volumes


class HeldBytesWatch:
    """Fills in `VolumeSummary.held_bytes`, which stays None if the sums do not arrive."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._readers: dict[str, SumsReader] = {}
        self._final: dict[str, tuple[int, int]] = {}  # volume -> an entry, and the bytes at it

    async def update(self, volumes: Sequence[VolumeSummary]) -> None:
        """Ask about the volumes that have a quota of bytes."""
        limited = {v.id: v for v in volumes if v.quota_bytes and v.bytes is not None}
        self._final = {key: known for key, known in self._final.items() if key in limited}
        self._readers = {
            key: self._readers.get(key) or SumsReader(self._cluster, bytes.fromhex(key))
            for key in limited
        }
        limit = trio.CapacityLimiter(PARALLEL)
        with trio.move_on_after(TIMEOUT):
            async with trio.open_nursery() as nursery:
                for volume in limited.values():
                    nursery.start_soon(self._update_one, volume, limit)

    async def _update_one(self, volume: VolumeSummary, limit: trio.CapacityLimiter) -> None:
        seq, held = self._final.get(volume.id, (-1, 0))
        if seq >= volume.seq:
            volume.held_bytes = held
            return
        try:
            async with limit:
                is_final = await self._read(volume, MAX_AGE, 0.0)
                # Files that have grown since the sums count as data, which may be a false alarm.
                if not is_final and volume.counted_bytes >= NEAR * volume.quota_bytes:
                    await self._read(volume, 0.0, WAIT)
        except DfsError as e:
            log.debug("volume %s counts with the sizes of its files: %s", volume.name, e)

    async def _read(self, volume: VolumeSummary, max_age: float, wait: float) -> bool:
        """Return whether the sums have all that the summary has."""
        answer = await self._readers[volume.id].read([WHOLE_VOLUME], max_age=max_age, wait=wait)
        if answer.sums is None:
            return False
        held = answer.held_in(WHOLE_VOLUME)
        if answer.held is not None and (
            answer.seq >= volume.seq or (answer.is_current and not max_age)
        ):
            volume.held_bytes = held
            self._final[volume.id] = volume.seq, held
            return True
        volume.held_bytes = max(0, held + (volume.bytes or 0) - answer.sums[WHOLE_VOLUME].bytes)
        return False
