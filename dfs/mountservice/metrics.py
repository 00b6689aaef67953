"""Collects the Prometheus metrics of all mounts of the service on one page.

The page needs no login, so its labels contain neither volume names nor paths.
"""

import logging
from collections.abc import Callable
from pathlib import Path

import trio

from dfs.daemon.metrics import MetricFamily, MetricsPage
from dfs.daemon.metrics_socket import fetch_metrics
from dfs.errors import RemoteProtocolError
from dfs.mountservice.manager import MountCondition

log = logging.getLogger(__name__)

TIMEOUT = 3.0  # seconds for all mounts to answer; Prometheus waits for 10
LABEL_LENGTH = 12  # characters of the socket's name, which is a hash of the target


class MountMetrics:
    """Asks all mounts at once, so that one that hangs costs only its own metrics."""

    def __init__(
        self, conditions: Callable[[], dict[str, MountCondition]], socket_of: Callable[[str], Path]
    ) -> None:
        """`conditions` lists the mounts by target, and `socket_of` finds a target's socket."""
        self._conditions = conditions
        self._socket_of = socket_of
        self._volume_ids: dict[str, str] = {}  # by target, to label a mount that stops answering

    async def gather(self, page: MetricsPage) -> None:
        """Add the current metrics of every mount to `page`."""
        conditions = self._conditions()
        self._volume_ids = {t: known for t, known in self._volume_ids.items() if t in conditions}
        async with trio.open_nursery() as nursery:
            for target, condition in conditions.items():
                nursery.start_soon(self._measure, page, target, condition)

    async def _measure(self, page: MetricsPage, target: str, condition: MountCondition) -> None:
        families = await self._fetch(target)
        labels = {
            "mount": self._socket_of(target).name[:LABEL_LENGTH],
            "volume_id": self._volume_ids.get(target, ""),
        }
        text = "1 if the mount answered this scrape and the service's last probe"
        page.gauge("mount_up", text, families is not None and not condition.problem, **labels)
        text = "Unix time at which this service last found the mount dead; 0 if never"
        page.gauge("mount_died_timestamp_seconds", text, condition.died, **labels)
        if condition.fenced and "mount_fenced" not in (families or {}):
            # An exclusive mount exits when it is fenced, so it cannot report that itself.
            text = (
                "1 if every call fails, because the mount has lost changes or locks"
                " to another client"
            )
            page.gauge("mount_fenced", text, 1, **labels)
        page.include(families or {}, labels)

    async def _fetch(self, target: str) -> dict[str, MetricFamily] | None:
        try:
            with trio.fail_after(TIMEOUT):
                self._volume_ids[target], families = await fetch_metrics(self._socket_of(target))
        except FileNotFoundError:  # COMPAT(0.3): its mounts work, but have no socket
            return {}
        except (OSError, RemoteProtocolError, trio.TooSlowError) as e:
            log.warning("%s: the mount process sent no metrics: %r", target, e)
            return None
        return families
