"""The conditions of a GET, as in section 13 of RFC 9110."""

import re
from typing import NamedTuple

from dfs.client.keys.conditions import ANY_VERSION
from dfs.client.kv import Entry
from dfs.cluster.keyspaces import STRICT
from dfs.kvgateway.errors import KvHttpError
from dfs.kvgateway.request import IF_MATCH, IF_NONE_MATCH, KvRequest

_TAG = r'(?:W/)?"[^\x00-\x20"\x7f]*"'
ENTITY_TAGS = re.compile(rf"[ \t,]*{_TAG}(?:[ \t]*,[ \t,]*{_TAG})*[ \t,]*")


class ReadCondition(NamedTuple):
    """The ETags of each header as they were sent, or `*`. A missing header has none."""

    match: tuple[str, ...]
    none_match: tuple[str, ...]

    @classmethod
    def of(cls, request: KvRequest) -> ReadCondition:
        """Raises `KvHttpError` for a malformed header."""
        return cls(_tags(request, IF_MATCH), _tags(request, IF_NONE_MATCH))

    def is_unchanged(self, entry: Entry) -> bool:
        """Whether the answer is 304. Raises `KvHttpError` for 400 and 412."""
        if (self.match or self.none_match) and entry.type != STRICT:
            message = "Only the keys of a strict keyspace have an ETag: omit the condition."
            raise KvHttpError("unsupported_condition", message)
        if not entry.values:  # A 404 takes precedence over the conditions.
            return False
        tag = f'"{entry.version}"'
        if self.match and {ANY_VERSION, tag}.isdisjoint(self.match):
            raise KvHttpError("condition_failed", "The key has another ETag.", {"ETag": tag})
        # A proxy that compresses the response makes its ETag weak.
        return not {ANY_VERSION, tag, f"W/{tag}"}.isdisjoint(self.none_match)


def _tags(request: KvRequest, header: str) -> tuple[str, ...]:
    text = request.headers.get(header.lower())
    if text is None:
        return ()
    if text == ANY_VERSION:
        return (text,)
    if not ENTITY_TAGS.fullmatch(text):
        message = f"{header} must be * or a list of ETags with their quotes, not {text!r:.60}."
        raise KvHttpError("unsupported_condition", message)
    return tuple(re.findall(_TAG, text))
