"""Reads how much of their byte quotas several volumes use."""

from collections.abc import Mapping

import trio

from dfs.client.connect import Cluster
from dfs.client.volumes.directory_sums import SumsReader
from dfs.client.volumes.usage import PARALLEL, VolumeUsage
from dfs.errors import DeadlineExceeded, DfsError, UnknownMethod
from dfs.volume.held import WHOLE_VOLUME

WAIT = 3.0  # seconds for which a node may update its sums, before it returns older ones


async def survey_held_bytes(
    cluster: Cluster, usages: Mapping[bytes, VolumeUsage | DfsError], *, timeout: float
) -> dict[bytes, int | DfsError]:
    """Return the held bytes, or an error, for each volume of a `survey` that has a byte quota.

    `timeout` is in seconds, for all volumes together.
    """
    found: dict[bytes, int | DfsError] = {}
    limit = trio.CapacityLimiter(PARALLEL)

    async def ask(volume: bytes, size: int) -> None:
        try:
            async with limit:
                answer = await SumsReader(cluster, volume).read_first([WHOLE_VOLUME], wait=WAIT)
        except UnknownMethod:  # COMPAT(0.3): its quotas count the sizes of files.
            found[volume] = size
        except DfsError as e:
            found[volume] = e
        else:
            held = answer.held_in(WHOLE_VOLUME)
            if answer.sums and not answer.is_current:  # Later growth counts as data.
                held = max(0, held + size - answer.sums[WHOLE_VOLUME].bytes)
            found[volume] = held

    with trio.move_on_after(timeout):
        async with trio.open_nursery() as nursery:
            for volume, used in usages.items():
                if isinstance(used, VolumeUsage) and used.quota_bytes:
                    found[volume] = DeadlineExceeded(f"it was not counted within {timeout:g} s")
                    nursery.start_soon(ask, volume, used.bytes)
    return found
