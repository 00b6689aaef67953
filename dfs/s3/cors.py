"""Cross-origin resource sharing: which web pages a browser lets use the gateway.

CORS grants no access, because every request still needs a signature. The gateway uses no cookies,
so it never allows credentials.
"""

import re
from collections.abc import Collection, Mapping

from dfs.errors import ConfigError
from dfs.s3.errors import S3Error

ANY_ORIGIN = "*"
METHODS = ("GET", "HEAD", "PUT", "POST", "DELETE")
MAX_AGE = 3600  # seconds for which a browser may reuse the answer to a preflight request
_ORIGIN = re.compile(r"[a-z][a-z0-9+.-]*://([a-z0-9._-]+|\[[0-9a-f:.]+\])(:[0-9]{1,5})?")
_DEFAULT_PORTS = {"http": ":80", "https": ":443"}


def parse_origin(text: str) -> str:
    """Return an origin in the form that browsers send. Raises `ConfigError`."""
    origin = text.lower().removesuffix("/")
    if origin != ANY_ORIGIN and not _ORIGIN.fullmatch(origin):
        raise ConfigError(
            f"--cors-origin {text!r} is not an origin: write SCHEME://HOST[:PORT] without a path,"
            " or * for all origins"
        )
    return origin.removesuffix(_DEFAULT_PORTS.get(origin.partition(":")[0], ""))


def response_headers(origins: Collection[str], request: Mapping[str, str]) -> dict[str, str]:
    """The headers that let a page read the response to a request with these headers."""
    headers = {"Vary": "Origin"} if origins else {}
    if _is_allowed(origins, request):
        headers["Access-Control-Allow-Origin"] = request["origin"]
        headers["Access-Control-Expose-Headers"] = "*"
    return headers


def preflight_headers(origins: Collection[str], request: Mapping[str, str]) -> dict[str, str]:
    """The further headers that answer an OPTIONS request. Raises `S3Error`."""
    if not {"origin", "access-control-request-method"} <= request.keys():
        raise S3Error("InvalidRequest", "OPTIONS needs Origin and Access-Control-Request-Method.")
    if not _is_allowed(origins, request):
        raise S3Error(
            "AccessDenied",
            f"Pages from {request['origin']:.200} may not use this gateway. An operator can allow"
            " them with --cors-origin.",
        )
    headers = {
        "Access-Control-Allow-Methods": ", ".join(METHODS),
        "Access-Control-Max-Age": str(MAX_AGE),
    }
    if wanted := request.get("access-control-request-headers"):
        headers["Access-Control-Allow-Headers"] = wanted
    return headers


def _is_allowed(origins: Collection[str], request: Mapping[str, str]) -> bool:
    return "origin" in request and (ANY_ORIGIN in origins or request["origin"] in origins)
