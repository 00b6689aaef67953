"""Maps errors to the gRPC status codes that the CSI specification prescribes."""

import errno

from dfs.errors import (
    AlreadyExists,
    Busy,
    ConfigError,
    DeadlineExceeded,
    DfsError,
    DiskFull,
    Forbidden,
    InUse,
    InvalidArgument,
    NoQuorum,
    NotFound,
    Unreachable,
    leaves,
)


class Refused(Exception):
    """A call has failed with the gRPC status whose name is `code`."""

    def __init__(self, code: str, message: str) -> None:
        """`message` is logged, so it must not contain secrets."""
        super().__init__(message)
        self.code = code


def invalid(message: str) -> Refused:
    """Return the error for a malformed request."""
    return Refused("INVALID_ARGUMENT", message)


_CODES: tuple[tuple[type[DfsError], str], ...] = (
    (NotFound, "NOT_FOUND"),
    (AlreadyExists, "ALREADY_EXISTS"),
    (InvalidArgument, "INVALID_ARGUMENT"),
    (InUse, "FAILED_PRECONDITION"),
    (ConfigError, "FAILED_PRECONDITION"),
    (Forbidden, "PERMISSION_DENIED"),
    (DiskFull, "RESOURCE_EXHAUSTED"),
    (DeadlineExceeded, "DEADLINE_EXCEEDED"),
    (NoQuorum, "UNAVAILABLE"),
    (Unreachable, "UNAVAILABLE"),
    (Busy, "UNAVAILABLE"),
)
_ERRNO_CODES = {
    errno.ENOSPC: "RESOURCE_EXHAUSTED",
    errno.EDQUOT: "RESOURCE_EXHAUSTED",
    errno.EROFS: "FAILED_PRECONDITION",  # a mirror
    errno.EIO: "UNAVAILABLE",
}
_DEAD = (errno.ENOTCONN, errno.ECONNABORTED, errno.EIO)  # a mount that is about to be replaced


def as_refusal(error: BaseException) -> Refused | None:
    """Translate an error for the caller; returns None if the error is a bug in the driver."""
    found = list(leaves(error))
    if len(found) != 1:
        return None
    error = found[0]
    if isinstance(error, Refused):
        return error
    if isinstance(error, OSError) and error.errno:
        code = "UNAVAILABLE" if error.errno in _DEAD else "INTERNAL"
        return Refused(code, f"{error.filename or 'the system'}: {error.strerror}")
    if not isinstance(error, DfsError):
        return None
    for kind, code in _CODES:
        if isinstance(error, kind):
            return Refused(code, str(error))
    return Refused(_ERRNO_CODES.get(error.errno, "INTERNAL"), str(error))
