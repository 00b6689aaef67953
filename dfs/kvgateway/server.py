"""Assembles the key-value gateway."""

import contextlib
import logging
from collections.abc import AsyncIterator
from pathlib import Path

from dfs.auth.audit import AuditLog
from dfs.client.keys.store import open_store
from dfs.gateway.process import accepting_requests, operator_access
from dfs.gateway.settings import ListenSettings
from dfs.kvgateway.gateway import KvGateway
from dfs.kvgateway.http import KvConnectionTable

log = logging.getLogger(__name__)

TITLE = "the key-value gateway"
CLIENT_NAME = "dfs kv serve"


@contextlib.asynccontextmanager
async def serving(file: Path, settings: ListenSettings, zone: str = "") -> AsyncIterator[str]:
    """Serve during the block, which gets the URL. Leaving it lets running requests finish."""
    async with (
        operator_access(TITLE, file, CLIENT_NAME) as cluster,
        open_store(cluster, timeout=settings.timeout, zone=zone) as store,
    ):
        log.info("the gateway's zone is %s", store.zone or "not set")
        audit = AuditLog(settings.audit_log, cluster.clock) if settings.audit_log else None
        connections = KvConnectionTable(settings.tls, settings.max_requests)
        gateway = KvGateway(store, connections, audit)
        async with accepting_requests(
            TITLE, settings, connections, gateway.handle, gateway.metrics.fill, gateway.refresh_keys
        ) as url:
            yield url
