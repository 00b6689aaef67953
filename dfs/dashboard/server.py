"""The dashboard process: connects to the cluster, then runs the poller and the web server."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import trio

from dfs.admin.nodes import reach
from dfs.client.opening import granted_volumes
from dfs.daemon.listening import listen
from dfs.dashboard.app import DashboardApp
from dfs.dashboard.feed import ReportFeed
from dfs.dashboard.listener import serve
from dfs.dashboard.logins import DashboardLogins
from dfs.dashboard.settings import DashboardSettings
from dfs.errors import Forbidden
from dfs.monitor.load import LoadMeter
from dfs.monitor.poller import ClusterMonitor
from dfs.system import systemd
from dfs.system.memory import python_gc


async def run(
    file: Path, settings: DashboardSettings, announce: Callable[[str, bytes], None]
) -> None:
    """Serve until cancelled. `announce` gets the URL and an operator's ticket once that works."""
    async with reach(file, name="dfs dashboard") as cluster, trio.open_nursery() as nursery:
        if await granted_volumes(cluster) is not None:
            raise Forbidden(
                "running a dashboard requires operator access: to use one that is running, get a"
                " link with `dfs dashboard login`"
            )
        python_gc.freeze_startup_objects()
        monitor = ClusterMonitor(cluster, file)
        feed = ReportFeed(monitor, LoadMeter(cluster), cluster.clock, await monitor.poll())
        # The first poll can take a minute, and an open port tells probes that requests are served.
        log_in = "run `dfs dashboard login` if a dashboard is running there"
        listeners = await listen("the dashboard", settings.host, settings.port, log_in)
        settings = replace(settings, port=listeners[0].socket.getsockname()[1])
        logins = DashboardLogins(cluster)
        app = DashboardApp(cluster, settings, feed, logins)
        nursery.start_soon(feed.run)
        nursery.start_soon(logins.run)
        nursery.start_soon(app.budget.run)
        nursery.start_soon(serve, app, listeners, settings.tls)
        announce(settings.url, logins.tickets.issue(""))
        systemd.notify(systemd.READY)
