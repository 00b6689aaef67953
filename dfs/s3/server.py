"""Assembles the S3 gateway."""

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import trio

from dfs.auth.audit import AuditLog
from dfs.gateway.process import accepting_requests, operator_access
from dfs.gateway.workers import WorkerGroup
from dfs.s3.access_log import AccessLog
from dfs.s3.auth.gate import Gatekeeper
from dfs.s3.gateway import S3Gateway
from dfs.s3.http import ConnectionTable
from dfs.s3.metrics import GatewayMetrics
from dfs.s3.settings import GatewaySettings
from dfs.s3.volumes import CLIENT_NAME, GatewayVolumes

TITLE = "the S3 gateway"
CLOSE_TIMEOUT = 5.0  # seconds for the sessions


@contextlib.asynccontextmanager
async def serving(
    file: Path, settings: GatewaySettings, workers: WorkerGroup | None = None
) -> AsyncIterator[str]:
    """Serve during the block, which gets the URL. Leaving it lets running requests finish.

    The order of the shutdown is: listeners, idle connections, running requests, sessions.
    """
    workers = workers or WorkerGroup()
    access_log = AccessLog(settings.access_log) if settings.access_log else None
    async with (
        operator_access(TITLE, file, CLIENT_NAME) as cluster,
        trio.open_nursery() as sessions,
    ):
        audit = AuditLog(settings.audit_log, cluster.clock) if settings.audit_log else None
        volumes = GatewayVolumes(
            cluster,
            sessions,
            settings.timeout,
            owner=settings.owner,
            umask=settings.umask,
            cache_size=settings.cache_size,
            workers=workers,
        )
        connections = ConnectionTable(settings.tls, settings.max_requests, workers)
        metrics = GatewayMetrics(connections, volumes)
        gate = Gatekeeper(cluster, audit)
        gateway = S3Gateway(gate, volumes, connections, metrics, settings, access_log)
        async with accepting_requests(
            TITLE,
            settings,
            connections,
            gateway.handle,
            metrics.fill,
            volumes.budget.run,
            gate.key_use.run,
            workers=workers,
        ) as url:
            yield url
        volumes.close()
        sessions.cancel_scope.deadline = trio.current_time() + CLOSE_TIMEOUT
