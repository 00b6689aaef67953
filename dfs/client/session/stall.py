"""Stalls: why a request has no verdict, when that is because the homes' disks are full.

Then there is no verdict before there is room, and no session could be opened in place of this
one.  So when a request has waited for `STALLED`, the homes are asked whether that is why, and who
need not wait for the verdict is told ENOSPC.  Sending goes on.  While the homes are merely slow,
they are asked less often: the questions would add to their load.
"""

import errno
import logging
from collections.abc import Callable

import trio

from dfs.client.capacity import stalled_by_disks
from dfs.client.connect import Cluster
from dfs.client.session.router import VolumeRouter
from dfs.errors import FsError

log = logging.getLogger(__name__)

STALLED = 0.5  # seconds without a verdict after which, and between which, the reason is looked for
SELDOM = 5.0  # seconds between looks that have long found nothing


class StallMonitor:
    """Looks why the request in flight has no verdict yet; `full` says it, as far as it is known."""

    def __init__(
        self,
        cluster: Cluster,
        volume: bytes,
        homes: VolumeRouter,
        refuse: Callable[[FsError], None],
    ) -> None:
        """`refuse` is called with an ENOSPC, again and again while no home can accept anything."""
        self.full = ""
        self._cluster = cluster
        self._volume = volume
        self._homes = homes
        self._refuse = refuse
        self._since: float | None = None  # when the request was made that has no verdict
        self._calm = False  # `run` waits for a request
        self._requested = trio.lowlevel.ParkingLot()

    def requested(self, now: float) -> None:
        """A request was made at the monotonic time `now`."""
        self._since = now
        if self._calm:
            self._requested.unpark_all()

    def decided(self) -> None:
        """There is no request without a verdict now."""
        self._since, self.full = None, ""

    async def run(self) -> None:
        """Until cancelled.

        It costs two passes a second while requests are made, and nothing while none is.
        """
        while True:
            since = self._since
            if since is None:
                self._calm = True
                await self._requested.park()
                self._calm = False
                continue
            await _pause(self._homes, 0.0 if self.full else self._cluster.clock.monotonic() - since)
            if since == self._since:
                full = await stalled_by_disks(self._cluster, self._volume)
                if since == self._since:
                    self._note(full)

    def _note(self, full: str) -> None:
        if full and not self.full:
            log.warning("volume %s: commits are waiting: %s", self._volume.hex(), full)
        self.full = full
        if full:
            self._refuse(no_space_error(full))


async def wait_until_disks_full(cluster: Cluster, volume: bytes, homes: VolumeRouter) -> FsError:
    """Wait until no home can accept anything; the error that says so."""
    full, began = "", cluster.clock.monotonic()
    while not full:
        await _pause(homes, cluster.clock.monotonic() - began)
        full = await stalled_by_disks(cluster, volume)
    return no_space_error(full)


async def _pause(homes: VolumeRouter, waited: float) -> None:
    """Wait for `STALLED`; longer if the homes are slow, or were asked in vain for `waited` s."""
    await trio.sleep(STALLED)
    if (more := homes.stretch(min(waited / 2, SELDOM)) - STALLED) > 0:
        await trio.sleep(more)


def no_space_error(full: str) -> FsError:
    """The error of who needs room on the homes' disks; `full`: what `stalled_by_disks` says."""
    return FsError(f"no space left: {full}", errno.ENOSPC)
