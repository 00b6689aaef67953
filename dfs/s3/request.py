"""A path-style S3 request, decoded from HTTP."""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from urllib.parse import parse_qsl, unquote_to_bytes

from dfs.s3.errors import S3Error

MAX_PARAMETERS = 100
HEADER_NAME = re.compile(r"[-!#$%&'*+.^_`|~0-9a-z]+")
HEADER_VALUE = re.compile(r"[\t\x20-\x7e\x80-\xff]*")
_SIGNATURE = re.compile("x-amz-(algorithm|credential|date|expires|signature|signedheaders)")
# A presigned URL may carry headers as parameters. Checksums are verified only as real headers.
_HEADER_IN_QUERY = re.compile("x-amz-(?!checksum-(?!mode)|trailer).+")


@dataclass(frozen=True, slots=True)
class S3Request:
    """The head of a request. `bucket` and `key` are empty if the path lacks them."""

    method: str
    bucket: str
    key: bytes
    query: dict[str, str]
    headers: dict[str, str]  # lower-case names, Latin-1 values

    @classmethod
    def parse(
        cls, method: str, target: bytes, fields: Iterable[tuple[bytes, bytes]]
    ) -> "S3Request":
        """Decode a request line and its headers. Raises `S3Error`."""
        path, _, query_string = target.partition(b"?")
        if not path.startswith(b"/") or path.startswith(b"//"):
            raise S3Error("InvalidURI", "The path must have the form /BUCKET/KEY.")
        try:
            parameters = parse_qsl(
                query_string.decode(), True, errors="strict", max_num_fields=MAX_PARAMETERS
            )
        except ValueError as e:
            raise S3Error(
                "InvalidURI", f"The query must be UTF-8, with at most {MAX_PARAMETERS} parameters."
            ) from e
        pairs = [(name.decode(), value.decode("latin-1")) for name, value in fields]
        query: dict[str, str] = {}
        for name, value in parameters:
            if name in query:
                raise S3Error("InvalidArgument", f"The parameter {name!r} is repeated.")
            if not _HEADER_IN_QUERY.fullmatch(name.lower()):
                query[name] = value
            elif not _SIGNATURE.fullmatch(name.lower()):
                pairs.append((name.lower(), header_value(name, value)))
        headers: dict[str, str] = {}
        for name, value in pairs:
            if not (HEADER_NAME.fullmatch(name) and HEADER_VALUE.fullmatch(value)):
                raise S3Error("InvalidArgument", f"The header {name!r} has an invalid character.")
            headers[name] = f"{headers[name]},{value}" if name in headers else value
        return cls(method, *_split(path), query, headers)

    def number(self, name: str, default: int) -> int:
        """A parameter that is a non-negative integer."""
        return parse_number(name, self.query[name]) if name in self.query else default

    def key_parameter(self, name: str) -> bytes:
        """A parameter that is compared with keys; empty if it is missing."""
        return self.query.get(name, "").encode()

    def copy_source(self) -> tuple[str, bytes]:
        """The bucket and the key in `x-amz-copy-source`."""
        path, _, version = self.headers["x-amz-copy-source"].partition("?")
        if version not in ("", "versionId=null"):
            raise S3Error("NotImplemented", "Object versions are not supported.")
        bucket, key = _split(path.encode("latin-1"))
        if not key:
            raise S3Error("InvalidArgument", "x-amz-copy-source must have the form BUCKET/KEY.")
        return bucket, key


def parse_number(name: str, text: str) -> int:
    """A non-negative decimal integer. Raises `S3Error`, which mentions `name`."""
    if not re.fullmatch("[0-9]{1,19}", text):
        raise S3Error("InvalidArgument", f"{name} must be a non-negative integer.")
    return int(text)


def header_value(name: str, text: str) -> str:
    """The text of the parameter `name`, as the value of a header. Raises `S3Error`."""
    value = text.encode().decode("latin-1").strip(" \t")
    if not HEADER_VALUE.fullmatch(value):
        raise S3Error("InvalidArgument", f"The parameter {name!r} has a control character.")
    return value


def _split(path: bytes) -> tuple[str, bytes]:
    try:
        bucket, _, key = unquote_to_bytes(path).decode().removeprefix("/").partition("/")
    except UnicodeDecodeError as e:
        raise S3Error("InvalidURI", "The bucket and the key must be UTF-8.") from e
    return bucket, key.encode()
