"""Probes a daemon's disk with a timed write and read, to find a fault before or without traffic.

The verdict is `Health.disk_fault`. While it is set, the daemon is silent in the gossip, so the
cluster replaces it like a dead one. The verdict is withdrawn when the disk works again.
"""

import contextlib
import logging
import os

import trio

from dfs.base.buffers import PAGE
from dfs.daemon.datadir import MARKER
from dfs.daemon.health import Health
from dfs.disk.real import RealFile
from dfs.env import Disk, DiskFile
from dfs.errors import Busy, DfsError, DiskFull, StoreFailed

log = logging.getLogger(__name__)

FILE = "probe"
INTERVAL = 10.0  # seconds between probes
TIMEOUT = 20  # seconds for one probe
PASSES = 3  # probes in a row that withdraw a verdict
RETRY_INTERVAL = 2.0  # seconds between probes while there is a verdict
NO_SPACE = 1 << 20  # free bytes below which a failed sync may only mean a full disk


class DiskProbe:
    """The probe of one data directory."""

    def __init__(self, disk: Disk, health: Health) -> None:
        """`disk` needs a thread of its own, so that a queue of other work is not timed."""
        self._disk = disk
        self._health = health
        self._probes = 0
        self._passed = 0

    async def run(self) -> None:
        """Probe until cancelled."""
        while True:
            await trio.sleep(RETRY_INTERVAL if self._health.disk_fault else INTERVAL)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._time_out)
                await self._probe()
                nursery.cancel_scope.cancel()

    async def _time_out(self) -> None:
        for _ in range(TIMEOUT):  # in steps, so that a pause of the whole process counts as one
            await trio.sleep(1)
        self._fail(f"hangs: a small write and read took more than {TIMEOUT} s")

    async def _probe(self) -> None:
        try:
            await self._disk.run(self._write_and_read)
        except (DiskFull, Busy) as e:
            log.debug("the disk responds, but the probe lacks space or descriptors: %s", e)
        except (DfsError, OSError) as e:
            self._fail(f"fails: {e}")
            return
        self._passed += 1
        if self._health.disk_fault and self._passed >= PASSES:
            self._health.disk_fault = ""
            log.warning("the disk of %s works again", self._disk.path())

    def _fail(self, symptom: str) -> None:
        # This logs nothing, because the log may be on the same disk.
        self._passed = 0
        self._health.disk_fault = f"the disk of {self._disk.path()} {symptom}"

    def _write_and_read(self) -> None:
        # The marker comes first, so that nothing is written to the mount point of a missing disk.
        with contextlib.closing(self._disk.open(MARKER)) as marker:
            _read_from_device(marker)
        self._probes += 1
        page = self._probes.to_bytes(8) * (PAGE // 8)
        with contextlib.closing(self._disk.open(FILE, create=True)) as file:
            file.pwrite(page, 0)
            try:
                file.fdatasync()
            except StoreFailed as e:
                if self._disk.usage()[1] < NO_SPACE:
                    raise DiskFull(str(e)) from e
                raise
            if _read_from_device(file) != page:
                raise StoreFailed("it returns other data than was written")


def _read_from_device(file: DiskFile) -> bytes:
    if isinstance(file, RealFile):
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    return file.pread(PAGE, 0)
