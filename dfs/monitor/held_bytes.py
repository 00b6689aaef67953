"""Finds out how much of their quotas volumes use. Only changed volumes cost a request.

A node's sums lag behind the sizes of the files, and a change of the sizes may be data or holes. The
*estimate* takes it for data. That is good enough for a figure far below the quota, but only a count
may raise or end a check. Near the quota, the watch therefore requests current sums, and reports the
last count until they arrive.
"""

from collections.abc import Sequence
from typing import NamedTuple

import trio

from dfs.base.formatting import human_duration
from dfs.client.connect import Cluster
from dfs.client.data.quotas.fullness import NEAR
from dfs.client.volumes.directory_sums import SumsReader
from dfs.errors import Busy, DeadlineExceeded, DfsError, UnknownMethod, VolumeDeleted
from dfs.monitor.health.directory_checks import STALE
from dfs.monitor.report import VolumeSummary
from dfs.volume.held import WHOLE_VOLUME

# Seconds; see `SumsReader.read`. A node renews the sums about this often by itself, and a lower age
# would force more checkpoints on a busy database.
MAX_AGE, WAIT = 120.0, 1.5
TIMEOUT = 3.0  # seconds for all volumes
PARALLEL = 16  # volumes


class _HeldCount(NamedTuple):
    """The sums of a whole volume, which include the journal entry `seq`."""

    seq: int
    held: int
    sizes: int

    def estimate(self, volume: VolumeSummary) -> int:
        return max(0, self.held + (volume.bytes or 0) - self.sizes)


_UNCOUNTED = _HeldCount(seq=-1, held=0, sizes=0)


class HeldBytesWatch:
    """Keeps the last count of each volume that has a quota of bytes."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._readers: dict[str, SumsReader] = {}
        self._counts: dict[str, _HeldCount] = {}

    async def update(self, volumes: Sequence[VolumeSummary]) -> dict[str, DfsError]:
        """Renew the counts. Return errors by name for the volumes that may be full unnoticed."""
        limited = {v.id: v for v in volumes if v.quota_bytes and v.bytes is not None}
        self._counts = {key: known for key, known in self._counts.items() if key in limited}
        self._readers = {
            key: self._readers.get(key) or SumsReader(self._cluster, bytes.fromhex(key))
            for key in limited
        }
        changed = [volume for volume in limited.values() if self._has_changed(volume)]
        late = DeadlineExceeded(f"the use of its quota was not read within {TIMEOUT:g} s")
        errors: dict[str, DfsError] = {volume.id: late for volume in changed}
        # Recounts wait, so they must not take the turns of the other volumes' first requests.
        reads = trio.CapacityLimiter(PARALLEL)
        recounts = trio.CapacityLimiter(PARALLEL)

        async def update_one(volume: VolumeSummary) -> None:
            try:
                async with reads:
                    await self._read(volume, MAX_AGE, 0.0)
                del errors[volume.id]
                if self._is_in_doubt(volume):
                    async with recounts:
                        await self._read(volume, 0.0, WAIT)
            except VolumeDeleted:
                errors.pop(volume.id, None)
            except DfsError as e:
                errors[volume.id] = e

        with trio.move_on_after(TIMEOUT):
            async with trio.open_nursery() as nursery:
                for volume in changed:
                    nursery.start_soon(update_one, volume)
        doubtful = (v for v in changed if self._is_in_doubt(v) and not v.block)
        return {volume.name: errors[volume.id] for volume in doubtful if volume.id in errors}

    def fill_in(self, volumes: Sequence[VolumeSummary]) -> None:
        """Set `held_bytes`, which stays None until a volume's first count has arrived."""
        for volume in volumes:
            if count := self._counts.get(volume.id):
                may_estimate = self._has_changed(volume) and not self._is_in_doubt(volume)
                volume.held_bytes = count.estimate(volume) if may_estimate else count.held

    def _has_changed(self, volume: VolumeSummary) -> bool:
        return self._counts.get(volume.id, _UNCOUNTED).seq < volume.seq

    def _is_in_doubt(self, volume: VolumeSummary) -> bool:
        """Whether the count is out of date, and either it or the estimate is near the quota."""
        count = self._counts.get(volume.id, _UNCOUNTED)
        most = max(count.held, count.estimate(volume))
        return self._has_changed(volume) and most >= NEAR * volume.quota_bytes

    async def _read(self, volume: VolumeSummary, max_age: float, wait: float) -> None:
        """Store the node's count. Raises `Busy` if a recount has failed or is long overdue."""
        try:
            answer = await self._readers[volume.id].read([WHOLE_VOLUME], max_age=max_age, wait=wait)
        except UnknownMethod:
            answer = None
        if answer is None or (answer.sums is not None and answer.held is None):
            # COMPAT(0.4): its quotas count the sizes. Each poll asks again, to notice an upgrade.
            sizes = volume.bytes or 0
            self._counts[volume.id] = _UNCOUNTED._replace(held=sizes, sizes=sizes)
            return
        is_recount = not max_age
        if answer.sums is not None:
            seq = max(answer.seq, volume.seq) if is_recount and answer.is_current else answer.seq
            sizes = answer.sums[WHOLE_VOLUME].bytes
            self._counts[volume.id] = _HeldCount(seq, answer.held_in(WHOLE_VOLUME), sizes)
        if is_recount and not answer.is_current and (answer.problem or answer.age > STALE):
            why = answer.problem or "the node is still counting"
            age = human_duration(answer.age)
            raise Busy(f"the use of its quota has not been counted for {age}: {why}")
