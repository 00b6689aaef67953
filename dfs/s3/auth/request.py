"""The part of an HTTP request that a signature covers."""

from collections.abc import Sequence
from urllib.parse import parse_qsl

WIRE = "latin-1"  # maps each byte to one character, so text can be turned back into the same bytes


class RequestHead:
    """A request's method, path, query and headers, as text in the encoding `WIRE`."""

    __slots__ = ("headers", "method", "path", "peer", "query")

    def __init__(
        self, method: str, target: bytes, headers: Sequence[tuple[bytes, bytes]], peer: str = ""
    ) -> None:
        """Take the target as it was sent, and lower-case header names. `peer` is for audit logs."""
        self.method = method
        self.peer = peer
        self.path, _, query = target.decode(WIRE).partition("?")
        self.query = parse_qsl(query, keep_blank_values=True, encoding=WIRE)
        self.headers: dict[str, str] = {}  # repeated headers are joined with commas
        for raw_name, raw_value in headers:
            name = raw_name.decode(WIRE)
            value = raw_value.decode(WIRE)
            self.headers[name] = f"{self.headers[name]},{value}" if name in self.headers else value
