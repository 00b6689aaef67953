"""`/metrics` and `/sd`, which Prometheus reads."""

import trio
from starlette.responses import JSONResponse, Response

from dfs.daemon.metrics import MetricsPage, render
from dfs.dashboard.visit import PageVisit
from dfs.monitor.exporter import measure_cluster


async def metrics(visit: PageVisit) -> Response:
    """The metrics of the newest report."""
    page = MetricsPage()
    measure_cluster(page, visit.feed.report)
    body, content_type = await trio.to_thread.run_sync(render, page.families)
    return Response(body, media_type=content_type)


async def targets(visit: PageVisit) -> Response:
    """The metrics ports of the daemons, for HTTP service discovery."""
    return JSONResponse(visit.feed.targets)
