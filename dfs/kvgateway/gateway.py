"""The path of every request: route, authenticate, authorize, run and respond."""

import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import h11
import trio

from dfs.auth.audit import AuditLog
from dfs.base.formatting import printable
from dfs.client.keys.store import KeyStore
from dfs.errors import leaves
from dfs.kvgateway.auth import BasicAuthenticator, refuse_cross_site
from dfs.kvgateway.departures import AwaitedChange
from dfs.kvgateway.errors import as_http_error
from dfs.kvgateway.http import KvConnection, KvConnectionTable
from dfs.kvgateway.memory import SMALL_RESPONSE, BodyMemory
from dfs.kvgateway.metrics import KvGatewayMetrics
from dfs.kvgateway.openapi import description
from dfs.kvgateway.operations import KvHttpCall, KvOperations
from dfs.kvgateway.request import KvRequest, header_fields
from dfs.kvgateway.responses import KvResponse, error_response, json_response
from dfs.kvgateway.routes import DESCRIBE, find_route
from dfs.system.network.http_connection import ClientGone

log = logging.getLogger(__name__)


@dataclass(slots=True)
class _Outcome:
    """What the log and the metrics say about a request, as far as it got."""

    operation: str = "unknown"
    user: str = "-"
    problem: str = ""


class KvGateway:
    """Answers the requests of the HTTP API. It keeps nothing but access keys in memory."""

    def __init__(
        self, store: KeyStore, connections: KvConnectionTable, audit: AuditLog | None = None
    ) -> None:
        """`store` must be connected with operator access."""
        self._connections = connections
        self._authenticator = BasicAuthenticator(store.cluster, store.timeout, audit)
        self._rpc = store.cluster.rpc
        self._operations = KvOperations(store)
        self._memory = BodyMemory()
        self._description = json_response(description())
        self.metrics = KvGatewayMetrics(connections, self._memory)

    async def refresh_keys(self) -> None:
        """Keep the known access keys current and record their use, until cancelled."""
        await self._authenticator.run()

    async def handle(self, connection: KvConnection, http: h11.Request) -> None:
        """Answer one request."""
        began = trio.current_time()
        path = http.target.partition(b"?")[0]
        outcome = _Outcome()
        try:
            with self._memory.account() as reserve:
                response = await self._response(connection, http, path, outcome, reserve)
                await connection.respond(*response)
        finally:
            self.metrics.observe(outcome.operation, connection, trio.current_time() - began)
            level = logging.WARNING if connection.status >= 500 else logging.DEBUG
            line = connection.peer, outcome.user, outcome.operation, path.decode()
            log.log(level, "%s %s %s %s %d %s", *line, connection.status, outcome.problem)

    async def _response(
        self,
        connection: KvConnection,
        http: h11.Request,
        path: bytes,
        outcome: _Outcome,
        reserve: Callable[[int], None],
    ) -> KvResponse:
        try:
            route = find_route(http.method.decode(), path)
            headers = header_fields(http)
            outcome.operation = route.name
            if route is DESCRIBE:
                route.check(KvRequest.parse(http.target, headers))
                return self._description
            if route.writes:
                refuse_cross_site(headers)
            caller = await self._authenticator.authenticate(headers, connection.peer)
            outcome.user = caller.access_key.user
            self._connections.admit(connection)
            route.check(request := KvRequest.parse(http.target, headers))
            length = int(headers.get("content-length", 0))  # h11 has validated it

            change = AwaitedChange(connection, self._rpc) if route.writes else None

            async def read_body() -> bytes:
                """Each operation calls this just before its request to the cluster."""
                body = await connection.whole_body(length, reserve)
                if change is not None:
                    await change.begin()
                return body

            run = partial(self._operations.run, route, KvHttpCall(request, caller, read_body))
            response = await (run() if change is None else change.run(run))
            if len(response.body) > SMALL_RESPONSE:
                reserve(len(response.body))
        except Exception as e:
            if any(isinstance(cause, ClientGone) for cause in leaves(e)):
                raise
            error = as_http_error(e)
            outcome.problem = printable(str(error))
            return error_response(error)
        return response
