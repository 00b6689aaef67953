"""Finds out what the quotas of many volumes count, at a cost that suits `dfs volume list`.

Current sums cost a checkpoint and a count for each volume. The survey therefore takes the sums that
each first replica renews by itself, and counts later growth as data. It requests current sums only
for the few volumes whose size has changed most.
"""

import logging
from collections.abc import Mapping

import trio

from dfs.client.connect import Cluster
from dfs.client.volumes.directory_sums import SumsReader
from dfs.client.volumes.usage import VolumeUsage
from dfs.errors import DfsError
from dfs.volume.held import WHOLE_VOLUME

log = logging.getLogger(__name__)

PARALLEL = 16  # requests
MAX_AGE = 3600.0  # seconds, far above the interval at which a node renews its sums
READ_TIMEOUT = 2.0  # seconds for the existing sums of all volumes
RECOUNT_TIMEOUT = 5.0  # seconds for all current sums, which may have to start a process
MAX_RECOUNTS = 4  # volumes
MIN_DRIFT = 0.01  # of the quota; a smaller change of the size is not worth a count


async def survey_held_bytes(
    cluster: Cluster, surveyed: Mapping[bytes, VolumeUsage | DfsError]
) -> dict[bytes, int]:
    """Return the held bytes of the volumes that have a byte quota and whose sums arrive in time."""
    limited = {
        volume: used
        for volume, used in surveyed.items()
        if isinstance(used, VolumeUsage) and used.quota_bytes
    }
    held = {volume: 0 for volume, used in limited.items() if not used.bytes and used.inodes <= 1}
    # The change of the size that the known sums lack, as a share of the quota.
    drift = {volume: used.bytes / used.quota_bytes for volume, used in limited.items()}
    limit = trio.CapacityLimiter(PARALLEL)

    async def ask(volume: bytes, recounts: bool) -> None:
        reader = SumsReader(cluster, volume, fails_over=recounts)
        max_age, wait = (0.0, RECOUNT_TIMEOUT) if recounts else (MAX_AGE, 0.0)
        try:
            async with limit:
                answer = await reader.read([WHOLE_VOLUME], max_age=max_age, wait=wait)
        except DfsError as e:
            log.debug("volume %s has no sums: %s", volume.hex(), e)
            return
        if answer.sums is None:
            return
        growth = limited[volume].bytes - answer.sums[WHOLE_VOLUME].bytes
        if recounts and answer.is_current:
            growth = 0
        held[volume] = max(0, answer.held_in(WHOLE_VOLUME) + growth)
        drift[volume] = abs(growth) / limited[volume].quota_bytes

    async def ask_all(volumes: list[bytes], *, recounts: bool) -> None:
        with trio.move_on_after(RECOUNT_TIMEOUT if recounts else READ_TIMEOUT):
            async with trio.open_nursery() as nursery:
                for volume in volumes:
                    nursery.start_soon(ask, volume, recounts)

    await ask_all([volume for volume in limited if volume not in held], recounts=False)
    changed = [volume for volume in limited if drift[volume] >= MIN_DRIFT]
    changed.sort(key=drift.__getitem__, reverse=True)
    await ask_all(changed[:MAX_RECOUNTS], recounts=True)
    return held
