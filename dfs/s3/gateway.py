"""The path of every request: authenticate, route, authorize, run and respond."""

import contextlib
import logging
import secrets
from dataclasses import dataclass

import h11
import trio

from dfs.base.formatting import printable
from dfs.errors import leaves
from dfs.s3 import cors
from dfs.s3.access_log import AccessLog, RequestRecord
from dfs.s3.auth.gate import Gatekeeper
from dfs.s3.auth.request import RequestHead
from dfs.s3.deadline import WaitingClient, current_client
from dfs.s3.documents import XML_TYPE, error_document
from dfs.s3.failures import as_s3_error
from dfs.s3.form import is_form, read_form
from dfs.s3.http import ConnectionTable, S3Connection
from dfs.s3.metrics import GatewayMetrics
from dfs.s3.operations.call import S3Call, S3Response
from dfs.s3.operations.table import route
from dfs.s3.request import S3Request
from dfs.s3.settings import GatewaySettings
from dfs.s3.volumes import GatewayVolumes
from dfs.system.network.http_connection import ClientGone

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class S3Gateway:
    """Answers S3 requests. All state that outlives a request is in the cluster."""

    gate: Gatekeeper
    volumes: GatewayVolumes
    connections: ConnectionTable
    metrics: GatewayMetrics
    settings: GatewaySettings
    access_log: AccessLog | None = None

    async def handle(self, connection: S3Connection, http: h11.Request) -> None:
        """Answer one request. A failure after the status was sent truncates the response."""
        method = http.method.decode()
        fields = list(http.headers)
        began = trio.current_time()
        record = RequestRecord(secrets.token_hex(8), method)
        headers = {"x-amz-request-id": record.id, "X-Content-Type-Options": "nosniff"}
        origin = {k.decode(): v.decode("latin-1") for k, v in fields if k == b"origin"}
        headers |= cors.response_headers(self.settings.cors_origins, origin)  # also for a bad URL
        problem = ""
        level = logging.DEBUG
        record.error = "Interrupted"  # remains if the gateway stops before the request has ended
        try:
            request = S3Request.parse(method, http.target, fields, self.settings)
            record.bucket, record.key = request.bucket, request.key
            head = RequestHead(method, http.target, fields, connection.peer)
            async with contextlib.AsyncExitStack() as stack:
                response = await self._run(connection, head, request, record, stack)
                await connection.respond(response.status, headers | response.headers, response.body)
                record.error = None
        except Exception as e:
            if any(isinstance(cause, ClientGone) for cause in leaves(e)):
                record.error = "ClientGone"
                raise
            error = as_s3_error(e)
            problem, record.error = printable(str(error)), error.code
            if connection.status or error.status in (500, 503, 507):
                level = logging.WARNING
            if not connection.status:
                headers |= XML_TYPE | error.headers
                await connection.respond(error.status, headers, error_document(error, record.id))
        finally:
            seconds = trio.current_time() - began
            self.metrics.observe(record.operation, connection, seconds)
            if self.access_log is not None:
                self.access_log.write(record, connection, seconds)
            path = http.target.partition(b"?")[0].decode()  # the query may contain a signature
            who = record.id, connection.peer, record.user or "-"
            line = *who, record.operation, path, connection.status, problem
            log.log(level, "%s %s %s %s %s %d %s", *line)

    async def _run(
        self,
        connection: S3Connection,
        head: RequestHead,
        request: S3Request,
        record: RequestRecord,
        stack: contextlib.AsyncExitStack,
    ) -> S3Response:
        """Compute the response, which may read from resources on `stack`."""
        if request.method == "OPTIONS":  # browsers never sign it
            record.operation = "Preflight"
            return S3Response(
                200, cors.preflight_headers(self.settings.cors_origins, request.headers)
            )
        received = await stack.enter_async_context(contextlib.aclosing(connection.body()))
        if is_form(request):
            form = await read_form(request, received)
            caller = await self.gate.authenticate_form(form.fields, connection.peer)
            request = form.as_request(request)
            body = form.file
        else:
            caller = await self.gate.authenticate(head)
            body = received
        record.user, record.key = caller.user, request.key
        operation = route(request)
        record.operation = operation.name
        self.connections.admit(connection)
        call = S3Call(operation.name, request, caller, body, self.volumes, self.settings, stack)
        await call.authorize(operation.grant)
        encryption = call.encryption_headers()
        if request.method not in ("GET", "HEAD"):
            await connection.require_waiting()
        token = current_client.set(WaitingClient(connection, operation.copies_data))
        stack.callback(current_client.reset, token)
        response = await operation.run(call)
        response.headers.update(encryption)
        return response
