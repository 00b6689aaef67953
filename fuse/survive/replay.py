"""Replay of the requests that a dead process had read and not answered.

Most requests are idempotent.  For appends and for changes of names and extended attributes, the
handoff log usually has the outcome (`dfs.fuse.survive.request_log`).  Otherwise the request runs
again.  If it then fails, the volume shows whether the first attempt succeeded: the name has the
inode that was allocated for it, or is gone.  A name that refers to another inode is left alone.
"""

import errno
import logging
import os
from enum import Enum, auto

from dfs.base.codec import Buffer
from dfs.client.posix.namespace import RENAME_EXCHANGE, RENAME_WHITEOUT
from dfs.fuse import protocol as wire
from dfs.fuse.binding import EntryAttributes, FUSEError
from dfs.fuse.callers import Requester
from dfs.fuse.handlers.operations import Operations
from dfs.fuse.kernel import replies
from dfs.fuse.kernel.requests import GID, NODE, OPCODE, PID, UID, Handler, Head, flags_of_write
from dfs.fuse.protocol import Opcode

log = logging.getLogger(__name__)

_CREATES = {  # requests that create a name, with the offset of that name in the body
    Opcode.MKNOD: wire.MKNOD_IN.size,
    Opcode.MKDIR: wire.MKDIR_IN.size,
    Opcode.SYMLINK: 0,
    Opcode.CREATE: wire.CREATE_IN.size,
    Opcode.LINK: wire.LINK_IN.size,
}
_EXISTS = (errno.EEXIST, errno.ESTALE)  # how handlers report an existing name
_GONE = (errno.ENOENT, errno.ESTALE)
REMOVES = {  # the same for requests that remove a name
    Opcode.UNLINK: 0,
    Opcode.RMDIR: 0,
    Opcode.RENAME: wire.RENAME_IN.size,
    Opcode.RENAME2: wire.RENAME2_IN.size,
}
_XATTRS = (Opcode.SETXATTR, Opcode.REMOVEXATTR)
_KEEPS_OLD_NAME = RENAME_EXCHANGE | RENAME_WHITEOUT  # a second rename would move that name again


class RequestOutcome(Enum):
    """Whether the previous process has made a request's namespace change or append."""

    DONE = auto()
    NOT_DONE = auto()
    UNKNOWN = auto()


async def replay_request(
    operations: Operations,
    handler: Handler,
    head: Head,
    body: memoryview,
    ino: int,
    outcome: RequestOutcome,
) -> Buffer | None:
    """Answer an inherited request; `ino` is the inode that it had recorded, or 0.

    The empty reply `b""` reports success.
    """
    opcode = head[OPCODE]
    if outcome is RequestOutcome.DONE:
        if opcode in REMOVES or opcode in _XATTRS:
            return b""
        if opcode in _CREATES:
            return await _answer_created(operations, head, body, ino)
        if opcode == Opcode.WRITE:
            return await _answer_written(operations, body)
    # The first attempt has changed nothing, so the request runs like a new one.
    if outcome is RequestOutcome.NOT_DONE and (opcode == Opcode.WRITE or opcode in REMOVES):
        return await handler(head, body)  # if the name is gone, another client has removed it
    # Two kinds of request would do harm if they ran twice.
    if opcode == Opcode.RENAME2:
        _, rename_flags = wire.RENAME2_IN.unpack_from(body)
        if rename_flags & _KEEPS_OLD_NAME:
            raise _failure(head, "the names may have been exchanged or moved already")
    if opcode == Opcode.WRITE:
        _, _, _, _, _, open_flags, _ = wire.WRITE_IN.unpack_from(body)
        if open_flags & os.O_APPEND:
            raise _failure(head, "the data may have been appended already")
    try:
        if ino and opcode in REMOVES:
            name = bytes(body[REMOVES[Opcode(opcode)] :]).split(b"\0")[0]
            found = await _look_up(operations, head, head[NODE], name)
            if found.st_ino != ino:  # The recorded inode has lost this name already.
                return b""
        return await handler(head, body)
    except FUSEError as e:
        if ino and outcome is RequestOutcome.UNKNOWN:  # the first attempt may be the cause
            if (opcode, e.errno) == (Opcode.REMOVEXATTR, errno.ENODATA):
                return b""
            if (opcode, e.errno) == (Opcode.SETXATTR, errno.EEXIST):
                raise _failure(head, "the request itself may have created the attribute") from None
        if opcode in _CREATES and e.errno in _EXISTS:
            wanted = ino
            if opcode == Opcode.LINK:
                (wanted,) = wire.LINK_IN.unpack_from(body)
            answer = await _answer_if_created(operations, head, body, wanted) if wanted else None
            if answer is not None:
                return answer
        if opcode in (Opcode.UNLINK, Opcode.RMDIR) and e.errno in _GONE:
            return b""
        if opcode in (Opcode.RENAME, Opcode.RENAME2) and e.errno in _GONE:
            # The old name is gone. The rename counts as done if the new name exists.
            layout = wire.RENAME_IN if opcode == Opcode.RENAME else wire.RENAME2_IN
            new_name = bytes(body[layout.size :]).split(b"\0")[1]
            new_parent = layout.unpack_from(body)[0]
            found = await _look_up(operations, head, new_parent, new_name)
            if found.st_ino:  # A lookup returns inode 0 for a missing name.
                return b""
        raise


def _failure(head: Head, reason: str) -> FUSEError:
    """Log why a request cannot be replayed, and return the error for its program."""
    log.warning(
        "%s on inode %x was interrupted by the end of the previous mount process and gets EIO: %s",
        Opcode(head[OPCODE]).name,
        head[NODE],
        reason,
    )
    return FUSEError(errno.EIO)


def _caller(head: Head) -> Requester:
    return Requester(head[UID], head[GID], head[PID], 0)


async def _look_up(operations: Operations, head: Head, parent: int, name: bytes) -> EntryAttributes:
    """Look up a name, and raise the error that a LOOKUP of the kernel would defer."""
    caller = _caller(head)
    found = await operations.lookup(parent, name, caller)
    operations.cache.failed_lookups.raise_deferred(caller.pid, found.st_ino)
    return found


async def _answer_written(operations: Operations, body: memoryview) -> Buffer:
    """The earlier process has buffered the data, but may have died before it synced them."""
    handle, _, length, how, _, flags, _ = wire.WRITE_IN.unpack_from(body)
    if operations.cache.direct_writes.must_sync(handle, flags_of_write(how, flags), length):
        await operations.fsync(handle, False)
    return wire.WRITE_OUT.pack(len(body) - wire.WRITE_IN.size)


async def _answer_created(operations: Operations, head: Head, body: memoryview, ino: int) -> Buffer:
    """The answer to a completed creation, even if another client has moved or removed the name."""
    opcode = head[OPCODE]
    name = bytes(body[_CREATES[Opcode(opcode)] :]).split(b"\0")[0]
    if opcode == Opcode.CREATE:
        operations.cache.pins.pin(ino)
    try:
        found = await operations.replayed_entry(head[NODE], name, ino)
        if opcode != Opcode.CREATE:
            return replies.entry(found)
        return replies.entry(found) + await _open_created(operations, head, body, ino)
    except FUSEError as e:
        if e.errno in _GONE:
            raise _failure(head, f"inode {ino:x}, which it created, no longer exists") from None
        raise


async def _open_created(operations: Operations, head: Head, body: memoryview, ino: int) -> bytes:
    caller = _caller(head)
    operations.cache.sizes.trust(caller.pid)  # a retry would find the name taken
    flags, _, _, _ = wire.CREATE_IN.unpack_from(body)
    flags &= ~(os.O_CREAT | os.O_EXCL | os.O_TRUNC)
    return replies.opened(await operations.open(ino, flags, caller))


async def _answer_if_created(
    operations: Operations, head: Head, body: memoryview, wanted: int
) -> Buffer | None:
    """The answer to a creation if the name refers to the `wanted` inode, otherwise None."""
    opcode = head[OPCODE]
    name = bytes(body[_CREATES[Opcode(opcode)] :]).split(b"\0")[0]
    found = await _look_up(operations, head, head[NODE], name)
    if found.st_ino != wanted:
        return None
    if opcode != Opcode.CREATE:
        return replies.entry(found)
    return replies.entry(found) + await _open_created(operations, head, body, wanted)
