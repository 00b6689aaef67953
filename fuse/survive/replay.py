"""Requests that a dead process had read: whether they were done is not always known.

To do most of them again changes nothing. Of an append the slate says whether its data is kept. Of
those that change names the volume's home mostly says whether they were done
(`dfs.fuse.survive.recovery`). Else, where it does not work a second time, what is there tells: the
file has the inode number that was meant for it, or the name is gone. Others may have given that
name to another file since, which is left alone. Changes of extended attributes are traced like
those of names.
"""

import errno
import logging
import os
from typing import TYPE_CHECKING

from dfs.base.codec import Buffer
from dfs.fuse import protocol as wire
from dfs.fuse.binding import FUSEError
from dfs.fuse.callers import Requester
from dfs.fuse.kernel import replies
from dfs.fuse.protocol import Opcode

if TYPE_CHECKING:
    from dfs.fuse.handlers.operations import Operations
    from dfs.fuse.kernel.requests import Handler, Head

log = logging.getLogger(__name__)

_CREATES = {  # where the name begins
    Opcode.MKNOD: wire.MKNOD_IN.size,
    Opcode.MKDIR: wire.MKDIR_IN.size,
    Opcode.SYMLINK: 0,
    Opcode.CREATE: wire.CREATE_IN.size,
    Opcode.LINK: wire.LINK_IN.size,
}
_THERE = (errno.EEXIST, errno.ESTALE)  # another one, as far as a handler can tell
_GONE = (errno.ENOENT, errno.ESTALE)
_REMOVES = {  # the same, for those that take a name away
    Opcode.UNLINK: 0,
    Opcode.RMDIR: 0,
    Opcode.RENAME: wire.RENAME_IN.size,
    Opcode.RENAME2: wire.RENAME2_IN.size,
}
_XATTRS = (Opcode.SETXATTR, Opcode.REMOVEXATTR)
_EXCHANGE = 2  # flag of RENAME2: done twice it is undone


async def replay_request(
    operations: "Operations",
    handler: "Handler",
    head: "Head",
    body: memoryview,
    minted: int,
    *,
    done: bool | None = None,
) -> Buffer | None:
    """Handle such a request; `minted`: the inode that it was to make, 0 if it had come to none.

    `done`: whether it has changed the names that it was to change, or appended its data; None if
    nobody knows.
    """
    opcode = head[1]
    if done and (opcode in _REMOVES or opcode in _XATTRS):
        return b""
    if done and opcode in _CREATES:
        return await _made_for_sure(operations, head, body, minted)
    if done and opcode == Opcode.WRITE:
        return wire.WRITE_OUT.pack(len(body) - wire.WRITE_IN.size)
    if done is False and opcode == Opcode.WRITE:
        return await handler(head, body)
    if done is False and opcode in _REMOVES:  # whoever has taken the name since was somebody else
        return await handler(head, body)
    if opcode == Opcode.RENAME2 and wire.RENAME2_IN.unpack_from(body)[1] & _EXCHANGE:
        raise _failure(head, "the names may have been exchanged already")
    if opcode == Opcode.WRITE and wire.WRITE_IN.unpack_from(body)[5] & os.O_APPEND:
        raise _failure(head, "the data may have been appended already")
    try:
        if minted and opcode in _REMOVES:
            name = bytes(body[_REMOVES[Opcode(opcode)] :]).split(b"\0")[0]
            if (await operations.lookup(head[3], name, _caller(head))).st_ino != minted:
                return b""
        return await handler(head, body)
    except FUSEError as e:
        if minted and done is None:  # the first attempt may be the cause of the error
            if (opcode, e.errno) == (Opcode.REMOVEXATTR, errno.ENODATA):
                return b""
            if (opcode, e.errno) == (Opcode.SETXATTR, errno.EEXIST):
                raise _failure(head, "the request itself may have created the attribute") from None
        if opcode in _CREATES and e.errno in _THERE:
            wanted = wire.LINK_IN.unpack_from(body)[0] if opcode == Opcode.LINK else minted
            answer = await _made(operations, head, body, wanted) if wanted else None
            if answer is not None:
                return answer
        if opcode in (Opcode.UNLINK, Opcode.RMDIR) and e.errno in _GONE:
            return b""
        if opcode in (Opcode.RENAME, Opcode.RENAME2) and e.errno in _GONE:
            form = wire.RENAME_IN if opcode == Opcode.RENAME else wire.RENAME2_IN
            name = bytes(body[form.size :]).split(b"\0")[1]
            if (await operations.lookup(form.unpack_from(body)[0], name, _caller(head))).st_ino:
                return b""
        raise


def _failure(head: "Head", reason: str) -> FUSEError:
    """Log why a request cannot be replayed, and return the error for its program."""
    log.warning(
        "%s on inode %x was interrupted by the end of the previous mount process and gets EIO: %s",
        Opcode(head[1]).name,
        head[3],
        reason,
    )
    return FUSEError(errno.EIO)


def _caller(head: "Head") -> Requester:
    return Requester(head[4], head[5], head[6], 0)


async def _made_for_sure(
    operations: "Operations", head: "Head", body: memoryview, ino: int
) -> Buffer:
    """The answer with what was made, though others may have moved or removed it since."""
    opcode = head[1]
    name = bytes(body[_CREATES[Opcode(opcode)] :]).split(b"\0")[0]
    if opcode == Opcode.CREATE:
        operations.cache.pins.pin(ino)
    try:
        found = await operations.replayed_entry(head[3], name, ino)
        if opcode != Opcode.CREATE:
            return replies.entry(found)
        return replies.entry(found) + await _opened(operations, head, body, ino)
    except FUSEError as e:
        if e.errno in _GONE:
            raise _failure(head, f"inode {ino:x}, which it created, no longer exists") from None
        raise


async def _opened(operations: "Operations", head: "Head", body: memoryview, ino: int) -> bytes:
    """Open what CREATE has made."""
    who = _caller(head)
    operations.cache.sizes.trust(who.pid)  # it would not find a new name a second time
    flags = wire.CREATE_IN.unpack_from(body)[0] & ~(os.O_CREAT | os.O_EXCL | os.O_TRUNC)
    return replies.opened(await operations.open(ino, flags, who))


async def _made(
    operations: "Operations", head: "Head", body: memoryview, wanted: int
) -> Buffer | None:
    """The answer if the name stands for the inode that is `wanted`."""
    opcode = head[1]
    name, who = bytes(body[_CREATES[Opcode(opcode)] :]).split(b"\0")[0], _caller(head)
    found = await operations.lookup(head[3], name, who)
    if found.st_ino != wanted:
        return None
    if opcode != Opcode.CREATE:
        return replies.entry(found)
    return replies.entry(found) + await _opened(operations, head, body, wanted)
