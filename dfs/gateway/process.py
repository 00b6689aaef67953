"""A gateway process: its start-up and its graceful shutdown."""

import contextlib
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from pathlib import Path

import trio

from dfs.admin.nodes import reach
from dfs.client.connect import Cluster
from dfs.client.opening import granted_volumes
from dfs.daemon.listening import listen
from dfs.daemon.metrics import MetricsPage, MetricsServer
from dfs.errors import Forbidden
from dfs.gateway.connections import GatewayConnections, RequestHandler
from dfs.gateway.metrics import SummedMetrics
from dfs.gateway.settings import ListenSettings
from dfs.gateway.workers import WorkerGroup
from dfs.system import systemd
from dfs.system.file_limit import raise_file_limit
from dfs.system.memory import allocator, python_gc
from dfs.system.network.http_connection import HttpConnection
from dfs.system.shutdown_phase import ShutdownPhase, current_phase

log = logging.getLogger(__name__)

DRAIN_TIMEOUT = 20.0  # seconds for running requests; Kubernetes kills a pod after 30
SHUTDOWN_DRAIN_TIMEOUT = 120.0  # when the machine shuts down, and no new gateway waits for the port


@contextlib.asynccontextmanager
async def operator_access(title: str, file: Path, client_name: str) -> AsyncIterator[Cluster]:
    """Prepare the process, and connect. `title` names the gateway in messages.

    Raises `Forbidden` for the credential of a restricted user.
    """
    _tune_process()
    async with reach(file, name=client_name) as cluster:
        if await granted_volumes(cluster) is not None:
            raise Forbidden(
                f"running {title} requires operator access: use the operator's cluster file,"
                " or the credential of a user with --admin"
            )
        yield cluster


@contextlib.asynccontextmanager
async def accepting_requests[C: HttpConnection](
    title: str,
    settings: ListenSettings,
    connections: GatewayConnections[C],
    handler: RequestHandler[C],
    fill_metrics: Callable[[MetricsPage], None],
    *background: Callable[[], Awaitable[object]],
    workers: WorkerGroup | None = None,
) -> AsyncIterator[str]:
    """Serve during the block, which gets the URL. Leaving it lets running requests finish.

    The block is cancelled if another of the `workers` ends.
    """
    workers = workers or WorkerGroup()
    metrics = SummedMetrics(fill_metrics, workers)
    listeners = await workers.share_listeners(partial(listen, title, settings.host, settings.port))
    port = listeners[0].socket.getsockname()[1]
    async with workers.cooperating(), trio.open_nursery() as requests:
        async with trio.open_nursery() as accepting:
            if settings.metrics and workers.is_main:
                exporter = MetricsServer(metrics.fill, health=workers.health)
                address = await accepting.start(exporter.run, *settings.metrics)
                log.info("metrics are at http://%s/metrics", address)
            accept = partial(trio.serve_listeners, handler_nursery=requests)
            accepting.start_soon(accept, partial(connections.serve, handler), listeners)
            for task in background:
                accepting.start_soon(task)
            workers.watch(accepting)
            systemd.notify(systemd.READY)
            yield f"{'https' if settings.tls else 'http'}://{settings.host}:{port}"
            accepting.cancel_scope.cancel()
        systemd.notify(systemd.STOPPING)
        at_shutdown = current_phase() == ShutdownPhase.DONE
        timeout = SHUTDOWN_DRAIN_TIMEOUT if at_shutdown else DRAIN_TIMEOUT
        workers.stop_others(timeout)
        log.info("stopping; requests in progress: %d", len(connections.admitted))
        connections.drain()
        requests.cancel_scope.deadline = trio.current_time() + timeout


def _tune_process() -> None:
    raise_file_limit()
    allocator.tune_allocator()
    python_gc.freeze_startup_objects()
