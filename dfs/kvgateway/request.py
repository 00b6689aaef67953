"""A request of the HTTP API, and the parsers of its parts. All of them raise `KvHttpError`.

A *context* is a token from an earlier response for the same key. It tells a write which values the
client has seen, and the write replaces those (`dfs.client.kv.Entry`).
"""

import base64
import contextlib
import json
import math
import re
from dataclasses import dataclass
from urllib.parse import unquote_to_bytes

import h11

from dfs.base import durations
from dfs.base.json_bytes import from_json
from dfs.client.keys.conditions import ANY_VERSION
from dfs.client.keys.key_range import KeyRange
from dfs.client.keys.operations import MAX_PAGE
from dfs.client.kv import BLIND, MAX_KEY, Options
from dfs.client.kv_contexts import from_text
from dfs.cluster.keyspaces import (
    ADD,
    INCREMENT,
    LEVELS,
    REMOVE,
    REQUEST_ID_PATTERN,
    check_increment,
    check_members,
    check_ttl,
)
from dfs.errors import InvalidArgument
from dfs.kvgateway.errors import KvHttpError

KEY_PATH = b"/v1/keys/"
CONTEXT, IF_MATCH, IF_NONE_MATCH = "Dfs-Context", "If-Match", "If-None-Match"
IDEMPOTENCY_KEY = "Idempotency-Key"
BLIND_TEXT = "blind"  # the context that has seen nothing
DEFAULT_PAGE = 100  # entries
ENTITY_TAG = re.compile(r'"([!#-)+-~]+)"')  # without "*", which would match any version
REQUEST_ID = re.compile(f'{REQUEST_ID_PATTERN}|"{REQUEST_ID_PATTERN}"')
_BAD_ESCAPE = re.compile(rb"%(?![0-9A-Fa-f]{2})")


@dataclass(frozen=True, slots=True)
class KvRequest:
    """The head of a request."""

    key: bytes  # empty if the path names none
    query: dict[str, bytes]
    headers: dict[str, str]  # see `header_fields`

    @classmethod
    def parse(cls, target: bytes, headers: dict[str, str]) -> KvRequest:
        """Decode the key and the query."""
        path, _, query_string = target.partition(b"?")
        key = b""
        if path.startswith(KEY_PATH):
            key = _unquote(path[len(KEY_PATH) :], "invalid_key")
            if not 0 < len(key) <= MAX_KEY:
                message = f"A key must have 1 to {MAX_KEY} bytes, not {len(key)}."
                raise KvHttpError("invalid_key", message)
        query: dict[str, bytes] = {}
        for pair in filter(None, query_string.replace(b"+", b" ").split(b"&")):
            raw_name, _, value = pair.partition(b"=")
            name = _unquote(raw_name, "invalid_parameter").decode(errors="replace")
            if name in query:
                raise KvHttpError("invalid_parameter", f"The parameter {name!r:.60} is repeated.")
            query[name] = _unquote(value, "invalid_parameter")
        return cls(key, query, headers)

    def options(self) -> Options:
        """The consistency level."""
        if (level := self._text("level")) is None:
            return {}
        if level not in LEVELS:
            raise _invalid("level", f"one of {', '.join(LEVELS)}", level)
        return {"level": level}

    def ttl(self) -> float | None:
        """The time to live in seconds, `inf` for "never", or None for the keyspace's default."""
        if (text := self._text("ttl")) is None:
            return None
        if text == "never":
            return math.inf
        try:
            check_ttl(seconds := float(durations.parse(text).total()))
        except InvalidArgument as e:
            wanted = "seconds or a duration such as 5m, above 0 and at most 100y, or never"
            raise _invalid("ttl", wanted, text) from e
        return seconds

    def prefix(self) -> bytes:
        """What all keys of a scan begin with."""
        return self.key_range().prefix

    def key_range(self) -> KeyRange:
        """The keys of a scan."""
        if (reverse := self._text("reverse")) not in (None, "true", "false"):
            raise _invalid("reverse", "true or false", reverse)
        get = self.query.get
        try:
            return KeyRange.of(get("prefix", b""), get("start"), get("end"), reverse == "true")
        except InvalidArgument as e:
            raise KvHttpError("invalid_parameter", f"The scan is invalid: {e}.") from e

    def limit(self) -> int:
        """The size of a page."""
        if (text := self._text("limit")) is None:
            return DEFAULT_PAGE
        if not (re.fullmatch("[0-9]{1,9}", text) and 0 < int(text) <= MAX_PAGE):
            raise _invalid("limit", f"1 to {MAX_PAGE}", text)
        return int(text)

    def cursor(self) -> bytes:
        """The reverse of `cursor_text`."""
        text = self._text("cursor") or ""
        with contextlib.suppress(ValueError):
            return base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True)
        raise _invalid("cursor", "the cursor of the previous page", text)

    def context(self) -> bytes | None:
        """The context, or None if the request has none."""
        if (text := self.headers.get(CONTEXT.lower())) is None:
            return None
        context = BLIND if text == BLIND_TEXT else from_text(self.key, text)
        if context is None:
            raise KvHttpError(
                "invalid_context",
                f"{text!r:.60} is not a context of this key: send the {CONTEXT} of a response for"
                " the same key.",
            )
        return context

    def request_id(self) -> str | None:
        """The request ID of an increment. Clients send it with or without quotes."""
        if (text := self.headers.get(IDEMPOTENCY_KEY.lower())) is None:
            return None
        if not REQUEST_ID.fullmatch(text):
            message = f"{IDEMPOTENCY_KEY} must be one request ID, not {text!r:.60}."
            raise KvHttpError("invalid_header", message)
        return text.strip('"')

    def if_version(self) -> str | None:
        """The version that If-Match requires."""
        text = self.headers.get(IF_MATCH.lower())
        if text is None or text == ANY_VERSION:
            return text
        if not (found := ENTITY_TAG.fullmatch(text)):
            raise KvHttpError(
                "unsupported_condition",
                f"{IF_MATCH} must be * or one ETag with its quotes, not {text!r:.60}.",
            )
        return found[1]

    def if_absent(self) -> bool:
        """Whether If-None-Match requires an absent key."""
        text = self.headers.get(IF_NONE_MATCH.lower())
        if text not in (None, "*"):
            message = f"{IF_NONE_MATCH} must be *, not {text!r:.60}."
            raise KvHttpError("unsupported_condition", message)
        return text is not None

    def _text(self, name: str) -> str | None:
        return self.query[name].decode(errors="replace") if name in self.query else None


def header_fields(http: h11.Request) -> dict[str, str]:
    """The headers, by lower-case name. Repeated ones are joined, which makes them invalid."""
    headers: dict[str, str] = {}
    for raw_name, raw_value in http.headers:
        name = raw_name.decode()
        value = raw_value.decode("latin-1")
        headers[name] = f"{headers[name]}, {value}" if name in headers else value
    return headers


def cursor_text(cursor: bytes) -> str:
    """A cursor in a form that needs no escaping in a URL."""
    return base64.urlsafe_b64encode(cursor).decode().rstrip("=")


def parse_update(body: bytes) -> tuple[str, int | tuple[bytes, ...]]:
    """The operation in the body of a POST, and its amount or its tuple of members."""
    try:
        document = json.loads(body.decode(), object_pairs_hook=_unique_fields)
        match list(document.items()) if isinstance(document, dict) else None:
            case [(name, amount)] if name == INCREMENT:
                check_increment(amount)
                return name, amount
            case [(name, list(listed))] if name in (ADD, REMOVE):
                check_members(members := tuple(map(from_json, listed)))
                return name, members
    except (ValueError, RecursionError, InvalidArgument) as e:
        raise KvHttpError("invalid_body", f"The JSON body is invalid: {e!s:.200}.") from e
    raise KvHttpError(
        "invalid_body",
        'The body must be one of {"increment": N}, {"add": [...]} and {"remove": [...]}.',
    )


def _unique_fields(pairs: list[tuple[str, object]]) -> dict[str, object]:
    if len(fields := dict(pairs)) < len(pairs):
        raise ValueError("a field is repeated")
    return fields


def _unquote(text: bytes, code: str) -> bytes:
    if _BAD_ESCAPE.search(text):
        raise KvHttpError(code, "A % in the URL lacks its two hexadecimal digits: write it as %25.")
    return unquote_to_bytes(text)


def _invalid(name: str, wanted: str, given: object) -> KvHttpError:
    message = f"The parameter {name} must be {wanted}, not {given!r:.60}."
    return KvHttpError("invalid_parameter", message)
