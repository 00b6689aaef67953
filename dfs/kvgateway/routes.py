"""The routes of the HTTP API, and what each of them accepts."""

from typing import NamedTuple

from dfs.kvgateway.errors import KvHttpError
from dfs.kvgateway.request import (
    CONTEXT,
    IDEMPOTENCY_KEY,
    IF_MATCH,
    IF_NONE_MATCH,
    KEY_PATH,
    KvRequest,
)

_OPTION_HEADERS = ("dfs-", "content-range", "content-encoding", IDEMPOTENCY_KEY.lower())


class KvRoute(NamedTuple):
    """An operation. `name` is its ID in the OpenAPI description, the metrics and the audit log."""

    name: str
    parameters: tuple[str, ...] = ()
    headers: tuple[str, ...] = ()
    writes: bool = False
    has_body: bool = False

    def check(self, request: KvRequest) -> None:
        """Raise `KvHttpError` for any part of a request that the operation would ignore."""
        for name in request.query:
            if name not in self.parameters:
                raise KvHttpError(
                    "invalid_parameter",
                    f"The operation {self.name} has no parameter {name!r:.60}; it takes"
                    f" {', '.join(self.parameters) or 'none'}.",
                )
        accepted = [name.lower() for name in self.headers]
        for name, value in request.headers.items():
            if name in accepted or (name, value) == ("content-encoding", "identity"):
                continue
            is_condition = name == "if" or name.startswith("if-")
            if is_condition or name.startswith(_OPTION_HEADERS):
                raise KvHttpError(
                    "unsupported_condition" if is_condition else "invalid_header",
                    f"The operation {self.name} does not support the header {name:.60}.",
                )


GET = KvRoute("get", ("level",), (IF_MATCH, IF_NONE_MATCH))
PUT = KvRoute("put", ("level", "ttl"), (CONTEXT, IF_MATCH, IF_NONE_MATCH), True, True)
DELETE = KvRoute("delete", ("level",), (CONTEXT, IF_MATCH), True)
UPDATE = KvRoute("update", ("level", "ttl"), (CONTEXT, IDEMPOTENCY_KEY), True, True)
SCAN = KvRoute("scan", ("prefix", "start", "end", "reverse", "cursor", "limit", "level"))
KEYSPACES = KvRoute("keyspaces")
DESCRIBE = KvRoute("describe")

KEY_TEMPLATE = KEY_PATH.decode() + "{key}"
ROUTES = {
    KEY_TEMPLATE: {"GET": GET, "HEAD": GET, "PUT": PUT, "DELETE": DELETE, "POST": UPDATE},
    "/v1/keys": {"GET": SCAN},
    "/v1/keyspaces": {"GET": KEYSPACES},
    "/v1/openapi.json": {"GET": DESCRIBE},
}


def find_route(method: str, path: bytes) -> KvRoute:
    """The operation of a request. Raises `KvHttpError`."""
    methods = ROUTES.get(KEY_TEMPLATE if path.startswith(KEY_PATH) else path.decode())
    if methods is None:
        raise KvHttpError("unknown_path", f"The paths of this API are {', '.join(ROUTES)}.")
    if method not in methods:
        allowed = ", ".join(methods)
        message = f"This path supports {allowed}, but not {method:.60}."
        raise KvHttpError("method_not_allowed", message, {"Allow": allowed})
    return methods[method]
