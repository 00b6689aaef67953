"""The one poller that serves all browsers: the newest report, and an hour of load samples."""

import logging
from collections import deque
from collections.abc import Awaitable, Callable

import trio

from dfs.base.clock import Clock
from dfs.dashboard.charts import SPANS, LoadSample
from dfs.monitor.exporter import scrape_targets
from dfs.monitor.load import DaemonLoad, LoadMeter
from dfs.monitor.poller import ClusterMonitor
from dfs.monitor.report import CheckEvent, ClusterReport

log = logging.getLogger(__name__)

INTERVAL = 2.0  # seconds between polls
STALE = 60.0  # seconds after which a report no longer counts as current


class ReportFeed:
    """Polls a cluster in the background. Pages read its attributes and never wait for a node."""

    def __init__(
        self, monitor: ClusterMonitor, meter: LoadMeter, clock: Clock, first: ClusterReport
    ) -> None:
        self.report = first
        self.targets = scrape_targets(first)
        self.loads: list[DaemonLoad] = []
        self.samples: deque[LoadSample] = deque(maxlen=int(max(SPANS.values()) / INTERVAL))
        self._monitor = monitor
        self._meter = meter
        self._clock = clock
        self._polled = clock.monotonic()
        self._polling = trio.Lock()

    @property
    def age(self) -> float:
        """The seconds since `report` arrived."""
        return self._clock.monotonic() - self._polled

    @property
    def events(self) -> list[CheckEvent]:
        """The checks that began or ended, newest first."""
        return [*reversed(self._monitor.events)]

    async def run(self) -> None:
        """Poll until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_repeat, self.refresh)
            nursery.start_soon(_repeat, self._sample)

    async def refresh(self) -> None:
        """Poll now, so that `report` shows a change that was just made."""
        async with self._polling:
            self.report = await self._monitor.poll()
            self.targets = scrape_targets(self.report, self.targets)
            self._polled = self._clock.monotonic()

    async def _sample(self) -> None:
        self.loads = [load for load in await self._meter.read() if load.interval]
        if self.loads:  # an outage is a gap in the charts, not a load of zero
            self.samples.append(LoadSample.of(self._clock.monotonic(), self.loads))


async def _repeat(step: Callable[[], Awaitable[None]]) -> None:
    while True:
        try:
            await step()
        except Exception:  # a restart would end all logins, possibly in the middle of an outage
            log.exception("a poll has failed, so the pages show older data")
        await trio.sleep(INTERVAL)
