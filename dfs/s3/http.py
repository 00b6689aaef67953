"""The gateway's HTTP connections, which refuse requests with the errors of S3."""

import h11
import trio

from dfs.gateway.connections import GatewayConnections
from dfs.s3.documents import XML_TYPE, error_document
from dfs.s3.errors import S3Error
from dfs.system.network import http_connection


class S3Connection(http_connection.HttpConnection):
    """A connection that raises `S3Error` for a bad request."""

    def _refusal(self, status: int, reason: str, *, in_body: bool = False) -> Exception:
        if in_body:
            return S3Error("RequestTimeout" if status == 408 else "IncompleteBody", reason)
        code = "RequestHeaderSectionTooLarge" if status == 431 else "InvalidRequest"
        return S3Error(code, reason)


class ConnectionTable(GatewayConnections[S3Connection]):
    """The connections of an S3 gateway."""

    def _connection(self, stream: trio.abc.Stream, peer: str) -> S3Connection:
        return S3Connection(stream, peer)

    async def _next_request(self, connection: S3Connection) -> h11.Request | None:
        try:
            return await connection.next_request()
        except S3Error as e:
            connection.keep_alive = False
            await connection.respond(e.status, XML_TYPE, error_document(e))
            return None

    def _is_probe(self, request: h11.Request) -> bool:
        # With the bucket in the host name, the path of the health check is a possible key.
        return super()._is_probe(request) and b"x-amz-content-sha256" not in dict(request.headers)

    def _overloaded(self, message: str) -> Exception:
        return S3Error("SlowDown", message, {"Retry-After": "1"})
