"""The path of every request: authenticate, route, authorize, run and respond."""

import contextlib
import logging
import secrets
from dataclasses import dataclass

import h11
import trio

from dfs.base.formatting import printable
from dfs.errors import leaves
from dfs.s3.auth.gate import Gatekeeper
from dfs.s3.auth.request import RequestHead
from dfs.s3.documents import XML_TYPE, error_document
from dfs.s3.failures import as_s3_error
from dfs.s3.http import ConnectionTable, S3Connection
from dfs.s3.metrics import GatewayMetrics
from dfs.s3.operations.call import S3Call
from dfs.s3.operations.table import route
from dfs.s3.request import S3Request
from dfs.s3.volumes import GatewayVolumes
from dfs.system.http_connection import ClientGone

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class S3Gateway:
    """Answers S3 requests. All state that outlives a request is in the cluster."""

    gate: Gatekeeper
    volumes: GatewayVolumes
    connections: ConnectionTable
    metrics: GatewayMetrics
    region: str

    async def handle(self, connection: S3Connection, http: h11.Request) -> None:
        """Answer one request. A failure after the status was sent truncates the response."""
        method, fields = http.method.decode(), list(http.headers)
        began, request_id = trio.current_time(), secrets.token_hex(8)
        headers = {"x-amz-request-id": request_id, "X-Content-Type-Options": "nosniff"}
        name, user, problem, level = "Unknown", "-", "", logging.DEBUG
        try:
            request = S3Request.parse(method, http.target, fields)
            head = RequestHead(method, http.target, fields, connection.peer)
            caller = await self.gate.authenticate(head)
            user = caller.user
            operation = route(request)
            name = operation.name
            self.connections.admit(connection)
            async with contextlib.AsyncExitStack() as stack:
                body = await stack.enter_async_context(contextlib.aclosing(connection.body()))
                call = S3Call(name, request, caller, body, self.volumes, self.region, stack)
                await call.authorize(operation.grant)
                response = await operation.run(call)
                await connection.respond(response.status, headers | response.headers, response.body)
        except Exception as e:
            if any(isinstance(cause, ClientGone) for cause in leaves(e)):
                raise
            error = as_s3_error(e)
            problem = printable(str(error))
            if connection.status or error.status in (500, 503, 507):
                level = logging.WARNING
            if not connection.status:
                headers |= XML_TYPE | error.headers
                await connection.respond(error.status, headers, error_document(error, request_id))
        finally:
            self.metrics.observe(name, connection, trio.current_time() - began)
            path = http.target.partition(b"?")[0].decode()  # the query may contain a signature
            line = request_id, connection.peer, user, name, path, connection.status, problem
            log.log(level, "%s %s %s %s %s %d %s", *line)
