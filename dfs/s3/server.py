"""Assembles the S3 gateway."""

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import trio

from dfs.auth.audit import AuditLog
from dfs.gateway.process import accepting_requests, operator_access
from dfs.s3.auth.gate import Gatekeeper
from dfs.s3.gateway import S3Gateway
from dfs.s3.http import ConnectionTable
from dfs.s3.metrics import GatewayMetrics
from dfs.s3.settings import GatewaySettings
from dfs.s3.volumes import CLIENT_NAME, GatewayVolumes

TITLE = "the S3 gateway"
CLOSE_TIMEOUT = 5.0  # seconds for the sessions


@contextlib.asynccontextmanager
async def serving(file: Path, settings: GatewaySettings) -> AsyncIterator[str]:
    """Serve during the block, which gets the URL. Leaving it lets running requests finish."""
    async with (
        operator_access(TITLE, file, CLIENT_NAME) as cluster,
        trio.open_nursery() as sessions,
    ):
        audit = AuditLog(settings.audit_log, cluster.clock) if settings.audit_log else None
        volumes = GatewayVolumes(cluster, sessions, settings.timeout)
        connections = ConnectionTable(settings.tls, settings.max_requests)
        metrics = GatewayMetrics(connections, volumes)
        gate = Gatekeeper(cluster, audit)
        gateway = S3Gateway(gate, volumes, connections, metrics, settings.region)
        async with accepting_requests(
            TITLE, settings, connections, gateway.handle, metrics.fill, volumes.budget.run
        ) as url:
            yield url
        volumes.close()
        sessions.cancel_scope.deadline = trio.current_time() + CLOSE_TIMEOUT
