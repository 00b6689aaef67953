"""The error classes of dfs: one class per cause.

Every class has a `code`, which identifies it on the wire and is never reused, and an `errno`, which
a program on a mount receives. `str(error)` is a message for people, and its wording can change.
Programs should branch on the class, on `errno` or on `details`.
"""

import errno as _errno
import os as _os
from collections.abc import Iterator
from typing import Any, ClassVar

# A daemon that exits passes only text to `dfs cluster up`, which looks for these phrases to advise
# replacing the node.  Messages must use the constants, so that both sides change together.
LOST_DISK = "treat this data directory as a lost disk"
MUST_NOT_VOTE = "this node must not vote"
# How to start daemons, for messages.  A client can only guess how the cluster was installed.
HOW_TO_START = (
    "the help of `kubectl describe pod`, which shows why a daemon's pod is not running"
    if "KUBERNETES_SERVICE_HOST" in _os.environ
    else "`systemctl start` on their machines, or `dfs cluster up` for a test cluster"
)


class DfsError(Exception):
    """An operation of dfs failed.

    This is the base class of all the others.
    """

    code: ClassVar[int] = 1
    errno: int = _errno.EIO
    outcome_unknown: bool = False  # set by the KV client if the failed write may still take effect

    def __init__(self, message: str = "", *details: Any) -> None:
        """Keep the message for people and `details` (msgpack-able) for programs."""
        super().__init__(message or (type(self).__doc__ or "").splitlines()[0])
        self.details = details


class NotFound(DfsError):
    """The requested object does not exist."""

    code = 2
    errno = _errno.ENOENT


class AlreadyExists(DfsError):
    """The object already exists."""

    code = 3
    errno = _errno.EEXIST


class InvalidArgument(DfsError):
    """The request is invalid, and retrying it will not help."""

    code = 4
    errno = _errno.EINVAL


class Corrupt(DfsError):
    """Stored or received bytes do not match their checksum."""

    code = 10


class NoQuorum(DfsError):
    """Too few replicas replied in time."""

    code = 11


class DeadlineExceeded(DfsError):
    """The request timed out, and its outcome may be unknown."""

    code = 12


class Unreachable(DfsError):
    """The peer refused or lost the connection, and the outcome may be unknown."""

    code = 13


class StaleEpoch(DfsError):
    """The request was based on an outdated cluster map."""

    code = 14


class WrongCluster(DfsError):
    """The peer belongs to another cluster.

    After a handshake, `details` holds the cluster IDs of the client and the server.
    """

    code = 15


class WrongVersion(DfsError):
    """The peer uses another protocol version."""

    code = 16


class ProtocolError(DfsError):
    """A message violated the protocol, and the connection was closed."""

    code = 17


class LocalProtocolError(ProtocolError):
    """This process was about to violate the protocol."""

    code = 18


class RemoteProtocolError(ProtocolError):
    """The peer violated the protocol."""

    code = 19


class Busy(DfsError):
    """The server cannot take the request now; retry after a pause."""

    code = 20
    errno = _errno.EAGAIN


class DiskFull(DfsError):
    """The server's disk is full; delete data or add capacity.

    If a chunk was refused to keep space for other clients, `details` holds the seconds to wait
    before a retry.
    """

    code = 21
    errno = _errno.ENOSPC


class NotHome(DfsError):
    """This node is not a replica of the partition or volume.

    `details` holds the node numbers of the replicas.
    """

    code = 22


class Fenced(DfsError):
    """The session or write lease has ended, and its uncommitted changes were discarded."""

    code = 23
    errno = _errno.ESTALE


class VolumeNotFound(NotFound):
    """No volume has this name; `dfs volume list` shows the existing volumes."""

    code = 24


class StoreFailed(DfsError):
    """A disk write or sync failed, and the store accepts no more writes."""

    code = 25


class UnknownMethod(DfsError):
    """The server does not know the method, because it runs another release."""

    code = 26
    errno = _errno.ENOSYS


class ConfigError(DfsError):
    """A configuration file, option or data directory is not usable."""

    code = 27
    errno = _errno.EINVAL


# 31: `dfs.metadata.journal.handle.Trimmed`


class TooManySiblings(DfsError):
    """The key has too many concurrent values; read it, then write with the returned context."""

    code = 32


class ForkedMap(DfsError):
    """Two different cluster maps have the same epoch; writes stop until this is resolved."""

    code = 33


class InUse(DfsError):
    """Another session has the volume open in a conflicting mode.

    `details` holds the ID of that session and the seconds since its last message, or None.
    """

    code = 34
    errno = _errno.EBUSY


class VolumeDeleted(NotFound):
    """The volume was deleted, and its sessions have ended."""

    code = 35
    errno = _errno.ESTALE


SENDER_REMOVED = "sender removed"  # a detail of `Forbidden`: the refused peer is a removed node


class Forbidden(DfsError):
    """Authentication or authorization failed."""

    code = 36
    errno = _errno.EACCES


class Outdated(DfsError):
    """A commit refers to chunks that may soon be collected; renew them and commit again.

    `details` holds the oldest GC cycle that the volume accepts.
    """

    code = 37
    errno = _errno.EAGAIN


class QuotaExceeded(DiskFull):
    """The keyspace has reached its quota; delete keys or raise the quota."""

    code = 38
    errno = _errno.EDQUOT


class ConditionFailed(DfsError):
    """The key does not have the version that a conditional write requires; nothing was written."""

    code = 39
    errno = _errno.ECANCELED


class WrongKeyspace(DfsError):
    """The key belongs to another keyspace than the request names.

    `details` holds the fields of the key's keyspace, or nothing if it has none.
    """

    code = 40
    errno = _errno.EINVAL


class KeyspaceChanged(DfsError):
    """A keyspace was dropped or created during a scan or a copy, which is therefore incomplete."""

    code = 41
    errno = _errno.ESTALE


class FsError(DfsError):
    """A file system operation failed.

    `errno` and `details[0]` hold the POSIX error number.
    """

    code = 30

    def __init__(self, message: str, *details: object) -> None:
        """Build from `(message, errno)`."""
        super().__init__(message, *details)
        self.errno = int(self.details[0]) if details else _errno.EIO


def leaves(error: BaseException) -> Iterator[BaseException]:
    """The errors in a tree of exception groups, in order; of a single error, itself."""
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            yield from leaves(inner)
    else:
        yield error


def causes(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error and those that it was raised from, each once even if they form a cycle."""
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__


def caused_by(error: BaseException | None, *kinds: type[DfsError]) -> bool:
    """Whether an error, or one that it was raised from, is of one of these classes."""
    return any(isinstance(cause, kinds) for cause in causes(error))


def _tree(cls: type[DfsError]) -> dict[int, type[DfsError]]:
    # A class without a code of its own (local to some module) travels as its parent.
    found = {cls.code: cls} if "code" in vars(cls) else {}
    for sub in cls.__subclasses__():
        found.update(_tree(sub))
    return found


def to_wire(error: BaseException) -> tuple[int, str, tuple[object, ...]]:
    """Encode an error for a reply; an unexpected exception becomes a plain `DfsError`.

    Of a group that is around a single error, as a nursery makes it, that error is encoded.
    """
    found = [*leaves(error)]
    if len(found) == 1:
        error = found[0]
    if isinstance(error, DfsError):
        return error.code, str(error), tuple(error.details)
    return DfsError.code, f"internal error: {type(error).__name__}: {error}", ()


def from_wire(code: int, message: str, details: tuple[object, ...]) -> DfsError:
    """Rebuild an error from a reply; an unknown code becomes a plain `DfsError`."""
    return _tree(DfsError).get(code, DfsError)(message, *details)
