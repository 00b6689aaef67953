"""The responses of the HTTP API."""

import json
from collections.abc import Mapping
from typing import NamedTuple

from dfs.kvgateway.errors import KvHttpError

JSON, BINARY = "application/json", "application/octet-stream"
# Values come from users, so a browser must not render or run them, and no cache may keep them.
_ALWAYS = {
    "Cache-Control": "no-store",
    "Cross-Origin-Resource-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
}


class KvResponse(NamedTuple):
    """A complete response."""

    status: int
    headers: Mapping[str, str]
    body: bytes


def empty_response(headers: Mapping[str, str], status: int = 204) -> KvResponse:
    """The response to a write without a result, or to a read of an unchanged key."""
    return KvResponse(status, {**_ALWAYS, **headers}, b"")


def value_response(value: bytes, headers: Mapping[str, str]) -> KvResponse:
    """A stored value."""
    return KvResponse(200, {**_ALWAYS, **headers, "Content-Type": BINARY}, value)


def json_response(
    content: object, headers: Mapping[str, str] | None = None, status: int = 200
) -> KvResponse:
    """A JSON document in one line."""
    body = json.dumps(content, ensure_ascii=False).encode(errors="replace") + b"\n"
    return KvResponse(status, {**_ALWAYS, **(headers or {}), "Content-Type": JSON}, body)


def error_response(error: KvHttpError) -> KvResponse:
    """The response to a failure."""
    content = {"code": error.code, "message": error.message}
    return json_response(content, error.headers, error.status)
