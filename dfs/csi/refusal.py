"""Why a call is refused: gRPC's codes, as the specification has them for each cause."""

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
    """A call that cannot be done as it is asked; `code` is the name of one of gRPC's."""

    def __init__(self, code: str, message: str) -> None:
        """`message`: the thing, the cause and the next step; it is logged, so without secrets."""
        super().__init__(message)
        self.code = code


def invalid(message: str) -> Refused:
    """The call itself is wrong."""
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


_DEAD = (errno.ENOTCONN, errno.ECONNABORTED, errno.EIO)  # a mount that is about to be replaced


def as_refusal(error: BaseException) -> Refused | None:
    """What a caller is told of an error; None if it is a defect of ours."""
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
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return Refused("RESOURCE_EXHAUSTED", str(error))
    return Refused("UNAVAILABLE" if error.errno == errno.EIO else "INTERNAL", str(error))
