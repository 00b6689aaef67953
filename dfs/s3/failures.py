"""Translates the errors of the client library into those of S3."""

import errno
import logging

from dfs.errors import (
    Corrupt,
    DfsError,
    VolumeDeleted,
    VolumeNotFound,
    caused_by,
    leaves,
)
from dfs.s3.errors import S3Error
from dfs.volume.grants.evictions import eviction_behind

log = logging.getLogger(__name__)

# Clients retry 500 and 503, so only failures that may pass by themselves get those.
_CODES = {
    errno.EACCES: "AccessDenied",
    errno.EPERM: "AccessDenied",
    errno.EROFS: "AccessDenied",
    errno.EDQUOT: "QuotaExceeded",
    errno.ENOSPC: "InsufficientStorage",
    errno.EFBIG: "EntityTooLarge",
    errno.EBUSY: "InvalidBucketState",
    errno.EINVAL: "InvalidRequest",
    errno.EAGAIN: "SlowDown",
}


def as_s3_error(error: BaseException) -> S3Error:
    """The answer to a failure. An unexpected exception is logged, and its text is withheld."""
    for cause in leaves(error):
        if isinstance(cause, S3Error):
            return cause
        if caused_by(cause, VolumeDeleted, VolumeNotFound):
            return S3Error("NoSuchBucket", str(cause))
        if eviction_behind(cause):  # behind a load balancer, a retry can reach another gateway
            return S3Error(
                "ServiceUnavailable",
                "An operator has evicted this gateway from the volume. Use another gateway, or ask"
                " the operator to restart this one.",
            )
        if caused_by(cause, Corrupt):
            return S3Error("InternalError", str(cause))
        if isinstance(cause, DfsError):
            return S3Error(_CODES.get(cause.errno, "ServiceUnavailable"), str(cause))
    log.error("unexpected error", exc_info=error)
    return S3Error("InternalError", "The gateway failed unexpectedly; its log has the details.")
