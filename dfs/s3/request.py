"""An S3 request, decoded from HTTP."""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from urllib.parse import parse_qsl, quote_from_bytes, unquote_to_bytes

from dfs.s3.errors import S3Error
from dfs.s3.settings import GatewaySettings

MAX_PARAMETERS = 100
HEADER_NAME = re.compile(r"[-!#$%&'*+.^_`|~0-9a-z]+")
HEADER_VALUE = re.compile(r"[\t\x20-\x7e\x80-\xff]*")
_SIGNATURE = re.compile("x-amz-(algorithm|credential|date|expires|signature|signedheaders)")
# A presigned URL may carry headers as parameters. The body's framing must be in real headers.
_HEADER_IN_QUERY = re.compile("x-amz-(?!trailer).+")


@dataclass(frozen=True, slots=True)
class S3Request:
    """The head of a request. `bucket` and `key` are empty if the URL lacks them."""

    method: str
    bucket: str
    key: bytes
    query: dict[str, str]
    headers: dict[str, str]  # lower-case names, Latin-1 values
    bucket_url: str = ""  # as the client addresses the bucket
    form: bool = False  # whether the key, the query and the headers are the fields of a form

    @classmethod
    def parse(
        cls,
        method: str,
        target: bytes,
        fields: Iterable[tuple[bytes, bytes]],
        settings: GatewaySettings | None = None,
    ) -> S3Request:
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
        host = headers.get("host", "")
        url = f"{_scheme(headers, settings)}://{host}"
        if bucket := _bucket_in_host(host, settings.domains if settings else ()):
            return cls(method, bucket, _decode(path[1:]).encode(), query, headers, url)
        bucket, key = _split(path)
        return cls(method, bucket, key, query, headers, f"{url}/{bucket}")

    @property
    def object_url(self) -> str:
        """The URL of the object, in the style of this request."""
        return f"{self.bucket_url}/{quote_from_bytes(self.key)}"

    def number(self, name: str, default: int) -> int:
        """A parameter that is a non-negative integer."""
        return parse_number(name, self.query[name]) if name in self.query else default

    def key_parameter(self, name: str) -> bytes:
        """A parameter that is compared with keys; empty if it is missing."""
        return self.query.get(name, "").encode()

    def copy_source(self, plus: bytes = b" ") -> tuple[str, bytes]:
        """The bucket and the key in `x-amz-copy-source`. Amazon S3 reads `+` there as a space."""
        path, _, version = self.headers["x-amz-copy-source"].partition("?")
        if version not in ("", "versionId=null"):
            raise S3Error("NotImplemented", "Object versions are not supported.")
        bucket, key = _split(path.encode("latin-1").replace(b"+", plus))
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


def _scheme(headers: dict[str, str], settings: GatewaySettings | None) -> str:
    forwarded = settings and settings.behind_proxy and headers.get("x-forwarded-proto") == "https"
    return "https" if forwarded or (settings and settings.tls) else "http"


def _bucket_in_host(host: str, domains: tuple[str, ...]) -> str:
    """The part of a host name before the longest of the domains, or "" for a path-style request.

    The part keeps its case, because `Photos` and `photos` are different volumes.
    """
    name = "." + host.partition(":")[0].removesuffix(".")
    found = [name[: -len(domain) - 1] for domain in domains if name.lower().endswith(f".{domain}")]
    return min(found, key=len, default="")[1:]


def _split(path: bytes) -> tuple[str, bytes]:
    bucket, _, key = _decode(path).removeprefix("/").partition("/")
    return bucket, key.encode()


def _decode(path: bytes) -> str:
    try:
        return unquote_to_bytes(path).decode()
    except UnicodeDecodeError as e:
        raise S3Error("InvalidURI", "The bucket and the key must be UTF-8.") from e
