"""The errors of the HTTP API, and the translation of the client library's errors into them."""

import logging
from collections.abc import Mapping

from dfs.errors import (
    ConditionFailed,
    Corrupt,
    DfsError,
    DiskFull,
    InvalidArgument,
    KeyspaceChanged,
    QuotaExceeded,
    TooManySiblings,
    caused_by,
    leaves,
)

log = logging.getLogger(__name__)

# Programs branch on these codes, so none may be renamed or get another status.
STATUS = {
    "malformed_request": 400,
    "invalid_key": 400,
    "invalid_parameter": 400,
    "invalid_header": 400,
    "invalid_context": 400,
    "invalid_body": 400,
    "invalid_argument": 400,
    "unsupported_condition": 400,
    "unauthenticated": 401,
    "access_denied": 403,
    "cross_site_request": 403,
    "key_not_found": 404,
    "unknown_path": 404,
    "method_not_allowed": 405,
    "request_timeout": 408,
    "wrong_type": 409,
    "too_many_siblings": 409,
    "keyspace_dropped": 409,
    "condition_failed": 412,
    "body_too_large": 413,
    "head_too_large": 431,
    "internal_error": 500,
    "overloaded": 503,
    "unavailable": 503,
    "outcome_unknown": 504,
    "quota_exceeded": 507,
    "disk_full": 507,
}
_HEADERS = {401: {"WWW-Authenticate": 'Basic realm="dfs"'}, 503: {"Retry-After": "1"}}
# The cluster's `Forbidden` concerns the gateway's credential and not the user, so it is not here.
_CODES = (
    (ConditionFailed, "condition_failed"),
    (TooManySiblings, "too_many_siblings"),
    (KeyspaceChanged, "keyspace_dropped"),
    (QuotaExceeded, "quota_exceeded"),
    (DiskFull, "disk_full"),
    (InvalidArgument, "invalid_argument"),
)


class KvHttpError(Exception):
    """A failure that the client receives as JSON. `code` is a key of `STATUS`."""

    def __init__(self, code: str, message: str, headers: Mapping[str, str] | None = None) -> None:
        super().__init__(f"{code}: {message}")
        self.code = code
        self.message = message
        self.status = STATUS[code]
        self.headers = {**_HEADERS.get(self.status, {}), **(headers or {})}


def as_http_error(error: BaseException) -> KvHttpError:
    """The answer to a failure. An unexpected exception is logged, and its text is withheld."""
    for cause in leaves(error):
        if isinstance(cause, KvHttpError):
            return cause.with_traceback(None)  # The cycle of frames would keep bodies in memory.
        if not isinstance(cause, DfsError):
            continue
        if cause.outcome_unknown:  # Even a refusal can follow an attempt that had no answer.
            return KvHttpError("outcome_unknown", f"{cause}; the write may still take effect")
        if caused_by(cause, Corrupt):
            return KvHttpError("internal_error", str(cause))
        code = next((code for kind, code in _CODES if isinstance(cause, kind)), "unavailable")
        return KvHttpError(code, str(cause))
    log.error("unexpected error", exc_info=error)
    return KvHttpError("internal_error", "The gateway failed unexpectedly; its log has the cause.")
