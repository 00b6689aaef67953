"""The OpenAPI description, derived from the routes, the error codes and the limits."""

from collections.abc import Mapping

from dfs.client.keys.operations import MAX_PAGE
from dfs.client.kv import MAX_KEY
from dfs.cluster.keyspaces import (
    ADD,
    INCREMENT,
    LEVELS,
    MAX_INCREMENT,
    MAX_MEMBER,
    MEMBERS_PER_CALL,
    REMOVE,
    STATE_NAMES,
    TYPES,
)
from dfs.kvgateway import routes
from dfs.kvgateway.errors import STATUS
from dfs.kvgateway.http import MAX_BODY
from dfs.kvgateway.operations import EXPIRES, TYPE
from dfs.kvgateway.read_conditions import ENTITY_TAGS
from dfs.kvgateway.request import (
    BLIND_TEXT,
    CONTEXT,
    DEFAULT_PAGE,
    ENTITY_TAG,
    IDEMPOTENCY_KEY,
    IF_MATCH,
    IF_NONE_MATCH,
    REQUEST_ID,
)
from dfs.kvgateway.responses import BINARY, JSON
from dfs.version import VERSION

_Json = Mapping[str, object]


def _ref(name: str, section: str = "schemas") -> dict[str, object]:
    return {"$ref": f"#/components/{section}/{name}"}


def _object(**properties: _Json) -> dict[str, object]:
    return {"type": "object", "properties": properties, "required": [*properties]}


def _array(items: _Json, **limits: int) -> dict[str, object]:
    return {"type": "array", "items": items, **limits}


def _nullable(kind: str, text: str) -> _Json:
    return {"type": [kind, "null"], "description": text}


def _response(text: str, content: _Json | None = None, headers: tuple[str, ...] = ()) -> _Json:
    response: dict[str, object] = {"description": text}
    if content:
        response["content"] = {kind: {"schema": schema} for kind, schema in content.items()}
    if headers:
        response["headers"] = {name: _ref(name, "headers") for name in headers}
    return response


def _error_content(status: int) -> _Json:
    codes = [code for code, own in STATUS.items() if own == status]
    return {JSON: _object(code={**_TEXT, "enum": codes}, message=_TEXT)}


_TEXT, _INTEGER, _BYTES = {"type": "string"}, {"type": "integer"}, _ref("Bytes")
_VALUE = {"type": "string", "format": "binary"}
_BOUND = {**_TEXT, "maxLength": MAX_KEY}
_MEMBERS = _array(_BYTES, minItems=1, maxItems=MEMBERS_PER_CALL)
_UPDATES = {
    INCREMENT: {**_INTEGER, "format": "int64", "minimum": -MAX_INCREMENT, "maximum": MAX_INCREMENT},
    ADD: _MEMBERS,
    REMOVE: _MEMBERS,
}
_SCHEMAS = {
    "Bytes": {
        "description": "Text if the bytes are UTF-8, and otherwise their hexadecimal digits.",
        "oneOf": [_TEXT, _object(hex={**_TEXT, "pattern": "^([0-9a-fA-F]{2})*$"})],
    },
    "Update": {
        "description": f"One operation. A member of a set has at most {MAX_MEMBER} bytes.",
        "oneOf": [
            _object(**{name: operand}) | {"additionalProperties": False}
            for name, operand in _UPDATES.items()
        ],
    },
    "Entry": _object(
        key=_BYTES,
        type=_nullable("string", "The type of the keyspace, or null for a plain key."),
        values=_array({"oneOf": [_BYTES, _INTEGER]}),
        expires=_array(_nullable("number", "When each value expires, in seconds since 1970.")),
        context=_TEXT,
        etag=_nullable("string", "The ETag of a strict key."),
    ),
    "Keyspace": _object(
        prefix=_BYTES,
        type={**_TEXT, "enum": TYPES},
        state={**_TEXT, "enum": STATE_NAMES},
        level=_nullable("string", "The default consistency level."),
        ttl=_nullable("number", "The default time to live, in seconds."),
        quota=_nullable("integer", "The limit, in bytes."),
        separator={
            "description": "Ends the group of a key; null unless the keyspace is ordered.",
            "oneOf": [_BYTES, {"type": "null"}],
        },
        used=_nullable("integer", "Bytes; null if unknown, or if the grant covers only a part."),
        entries=_nullable("integer", "The estimated number of keys; null as for `used`."),
    ),
}
_PARAMETERS: dict[str, tuple[str, _Json]] = {
    "key": (
        f"1 to {MAX_KEY} bytes, percent-encoded. Slashes need no encoding.",
        {**_TEXT, "minLength": 1, "maxLength": MAX_KEY},
    ),
    "level": ("The consistency level. The default is the keyspace's.", {**_TEXT, "enum": LEVELS}),
    "ttl": (
        "The time to live: seconds, a duration such as `5m`, or `never`. It needs a keyspace.",
        {**_TEXT, "examples": ["90", "5m", "never"]},
    ),
    "prefix": (
        "A grant must cover all keys with this prefix, or with what `start` and `end` share.",
        _BOUND,
    ),
    "start": ("Omit the keys below this whole key. Only within a group.", _BOUND),
    "end": ("Omit this whole key and those above it. Only within a group.", _BOUND),
    "reverse": (
        "Begin with the greatest key. Only within a group.",
        {"type": "boolean", "default": False},
    ),
    "cursor": ("The cursor of the previous page.", _TEXT),
    "limit": (
        "The maximum number of entries.",
        {**_INTEGER, "minimum": 1, "maximum": MAX_PAGE, "default": DEFAULT_PAGE},
    ),
    CONTEXT: (
        "From an earlier response for this key: the write replaces only the values that it covers."
        f" `{BLIND_TEXT}` replaces nothing. Without the header, the write replaces what a read"
        " returns now. In a strict keyspace, a context is a condition.",
        {**_TEXT, "pattern": "^[A-Za-z0-9_-]+$"},
    ),
    IDEMPOTENCY_KEY: (
        "A unique ID of an increment. All requests with this ID and key count once.",
        {**_TEXT, "pattern": f"^(?:{REQUEST_ID.pattern})$"},
    ),
    IF_MATCH: (
        "Require this ETag, or with `*` any value. Only for strict keyspaces.",
        {**_TEXT, "pattern": rf"^(\*|{ENTITY_TAG.pattern})$"},
    ),
    IF_NONE_MATCH: ("Require an absent key. Only for strict keyspaces.", {**_TEXT, "enum": ["*"]}),
}
_ETAGS = {**_TEXT, "pattern": rf"^(\*|{ENTITY_TAGS.pattern})$"}
_READ_CONDITIONS = {
    IF_MATCH: ("Answer 412 unless the key has one of these ETags. Only for strict keys.", _ETAGS),
    IF_NONE_MATCH: ("Answer 304 if the key has one of these ETags. Only for strict keys.", _ETAGS),
}
_HEADERS = {
    CONTEXT: "Send it with the write that replaces these values.",
    TYPE: "The type of the key's keyspace. A plain key has none.",
    EXPIRES: "When the last value expires, in seconds since 1970. Absent if one never does.",
    "ETag": "The version of a strict key.",
}
_ERRORS = {
    400: "The request is invalid, or has a part that cannot be honored.",
    401: "The access key is missing, wrong or revoked.",
    403: "The user lacks the grant, or a web page of another origin sent the request.",
    404: "The key has no value, or the path is unknown.",
    408: "The body did not arrive in time.",
    409: "The keyspace's type lacks this operation, or the key has too many siblings.",
    412: "The condition is false. Nothing was written.",
    413: f"The body has more than {MAX_BODY} bytes.",
    431: "The URL and the headers are too long.",
    500: "Stored data is damaged, or the gateway has a fault. A write may have been applied.",
    503: "The gateway is overloaded, or the cluster is unavailable. Nothing was written.",
    504: f"The write may or may not take effect. To repeat an increment, use {IDEMPOTENCY_KEY}.",
    507: "The keyspace is at its quota, or the disks are full. Nothing was written.",
}
_WRITE_ERRORS = (409, 412, 504)
_WRITTEN = _response("The write is durable.", None, (CONTEXT, TYPE, "ETag"))
_OPERATIONS: dict[routes.KvRoute, tuple[str, dict[int, _Json]]] = {
    routes.GET: (
        "Read a key.",
        {
            200: _response(
                "The value. A counter is a JSON number, and a set is a JSON list.",
                {BINARY: _VALUE, JSON: {"oneOf": [_INTEGER, _array(_BYTES)]}},
                (*_HEADERS,),
            ),
            300: _response(
                "Siblings, newest first. Merge them, and put the result with the context.",
                {JSON: _array(_BYTES)},
                (*_HEADERS,),
            ),
            304: _response(f"The key has an ETag of {IF_NONE_MATCH}.", None, (*_HEADERS,)),
            412: _response(f"The key has no ETag of {IF_MATCH}.", _error_content(412), ("ETag",)),
        },
    ),
    routes.PUT: ("Write a value.", {204: _WRITTEN}),
    routes.DELETE: ("Delete a key of any type. An absent key is no error.", {204: _WRITTEN}),
    routes.UPDATE: (
        "Change a counter or a set. Only `remove` takes a context, and it takes no `ttl`. Only"
        f" `increment` takes an {IDEMPOTENCY_KEY}, and the counter expires at the latest after"
        " its `ttl`.",
        {
            200: _response("The counter's sum, as far as its coordinator knows.", {JSON: _INTEGER}),
            204: _response("The change of the set is durable."),
        },
    ),
    routes.SCAN: (
        "List the keys with a prefix and their values. They are in key order only within one group"
        " of an ordered keyspace.",
        {
            200: _response(
                "A page. It can be empty before the end.",
                {
                    JSON: _object(
                        entries=_array(_ref("Entry")),
                        cursor=_nullable("string", "Continues the scan; null at the end."),
                    )
                },
            )
        },
    ),
    routes.KEYSPACES: (
        "List the keyspaces that overlap the user's grants.",
        {200: _response("The keyspaces.", {JSON: _object(keyspaces=_array(_ref("Keyspace")))})},
    ),
    routes.DESCRIBE: (
        "Get this description.",
        {200: _response("An OpenAPI document.", {JSON: {"type": "object"}})},
    ),
}
_BODIES = {
    routes.PUT: {BINARY: {"schema": _VALUE}},
    routes.UPDATE: {JSON: {"schema": _ref("Update")}},
}


def description() -> _Json:
    """The document that `/v1/openapi.json` serves."""
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "dfs key-value store",
            "version": VERSION,
            "description": "Unknown parameters and unsupported conditions are refused with 400.",
        },
        "security": [{"accessKey": []}],
        "paths": {
            path: {method.lower(): _operation(path, method, r) for method, r in methods.items()}
            for path, methods in routes.ROUTES.items()
        },
        "components": {
            "securitySchemes": {
                "accessKey": {
                    "type": "http",
                    "scheme": "basic",
                    "description": "The ID and the secret that `dfs user key add` prints.",
                }
            },
            "schemas": _SCHEMAS,
            "headers": {n: {"description": text, "schema": _TEXT} for n, text in _HEADERS.items()},
            "responses": {f"Error{status}": _error(status) for status in _ERRORS},
        },
    }


def _operation(path: str, method: str, route: routes.KvRoute) -> _Json:
    summary, successes = _OPERATIONS[route]
    errors = [status for status in _ERRORS if route.writes or status not in _WRITE_ERRORS]
    if route is routes.DESCRIBE:
        errors = [400, 431]
    responses = successes | {status: _ref(f"Error{status}", "responses") for status in errors}
    if method == "HEAD":
        bare = successes | {status: _error(status) for status in errors}
        responses = {s: {k: v for k, v in r.items() if k != "content"} for s, r in bare.items()}
    described = _READ_CONDITIONS if route is routes.GET else _PARAMETERS
    operation: dict[str, object] = {
        "operationId": "head" if method == "HEAD" else route.name,
        "summary": summary,
        "parameters": [
            *([_parameter("key", "path")] if path == routes.KEY_TEMPLATE else []),
            *(_parameter(name, "query") for name in route.parameters),
            *(_parameter(name, "header", described) for name in route.headers),
        ],
        "responses": {str(status): response for status, response in responses.items()},
    }
    if route.has_body:
        operation["requestBody"] = {"required": route is routes.UPDATE, "content": _BODIES[route]}
    if route is routes.DESCRIBE:
        operation["security"] = []
    return operation


def _parameter(
    name: str, place: str, described: Mapping[str, tuple[str, _Json]] = _PARAMETERS
) -> _Json:
    text, schema = described[name]
    required = place == "path"
    return {"name": name, "in": place, "required": required, "description": text, "schema": schema}


def _error(status: int) -> _Json:
    return _response(_ERRORS[status], _error_content(status), (CONTEXT,) if status == 404 else ())
