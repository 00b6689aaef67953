"""The gateway process: its start-up and its graceful shutdown."""

import contextlib
import logging
import resource
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import trio

from dfs.admin.nodes import reach
from dfs.auth.audit import AuditLog
from dfs.client.opening import granted_volumes
from dfs.daemon.listening import listen
from dfs.daemon.metrics import MetricsServer
from dfs.errors import Forbidden
from dfs.s3.auth.gate import Gatekeeper
from dfs.s3.gateway import S3Gateway
from dfs.s3.http import ConnectionTable
from dfs.s3.metrics import GatewayMetrics
from dfs.s3.settings import GatewaySettings
from dfs.s3.volumes import CLIENT_NAME, GatewayVolumes
from dfs.system import allocator, python_gc, systemd
from dfs.system.shutdown_phase import ShutdownPhase, current_phase

log = logging.getLogger(__name__)

DRAIN_TIMEOUT = 20.0  # seconds for running requests; Kubernetes kills a pod after 30
SHUTDOWN_DRAIN_TIMEOUT = 120.0  # when the machine shuts down, and no new gateway waits for the port
CLOSE_TIMEOUT = 5.0  # seconds for the sessions


@contextlib.asynccontextmanager
async def serving(file: Path, settings: GatewaySettings) -> AsyncIterator[str]:
    """Serve during the block, which gets the URL. Leaving it lets running requests finish."""
    _tune_process()
    async with reach(file, name=CLIENT_NAME) as cluster, trio.open_nursery() as sessions:
        if await granted_volumes(cluster) is not None:
            raise Forbidden(
                "running an S3 gateway requires operator access: use the operator's cluster file,"
                " or the credential of a user with --admin"
            )
        audit = AuditLog(settings.audit_log, cluster.clock) if settings.audit_log else None
        volumes = GatewayVolumes(cluster, sessions, settings.timeout)
        connections = ConnectionTable(settings.tls, settings.max_requests)
        metrics = GatewayMetrics(connections, volumes)
        gate = Gatekeeper(cluster, audit)
        gateway = S3Gateway(gate, volumes, connections, metrics, settings.region)
        listeners = await listen("the S3 gateway", settings.host, settings.port)
        port = listeners[0].socket.getsockname()[1]
        async with trio.open_nursery() as requests:
            async with trio.open_nursery() as accepting:
                if settings.metrics:
                    exporter = MetricsServer(metrics.fill, health=lambda: "")
                    address = await accepting.start(exporter.run, *settings.metrics)
                    log.info("metrics are at http://%s/metrics", address)
                accept = partial(trio.serve_listeners, handler_nursery=requests)
                accepting.start_soon(accept, partial(connections.serve, gateway.handle), listeners)
                accepting.start_soon(volumes.budget.run)
                systemd.notify(systemd.READY)
                yield f"{'https' if settings.tls else 'http'}://{settings.host}:{port}"
                accepting.cancel_scope.cancel()
            systemd.notify(systemd.STOPPING)
            log.info("stopping; requests in progress: %d", len(connections.admitted))
            connections.drain()
            at_shutdown = current_phase() == ShutdownPhase.DONE
            timeout = SHUTDOWN_DRAIN_TIMEOUT if at_shutdown else DRAIN_TIMEOUT
            requests.cancel_scope.deadline = trio.current_time() + timeout
        volumes.close()
        sessions.cancel_scope.deadline = trio.current_time() + CLOSE_TIMEOUT


def _tune_process() -> None:
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    allocator.tune_allocator()
    python_gc.freeze_startup_objects()
