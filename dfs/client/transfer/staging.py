"""Creates files under temporary names, so that an incomplete file never has the final name."""

import contextlib
import errno
import os
import secrets
import stat
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractContextManager

import trio

from dfs.client.filesystem import FileSystem
from dfs.client.posix.attributes import Attr
from dfs.client.posix.namespace import RENAME_NOREPLACE, Caller
from dfs.client.transfer.temporary_names import reserved_name
from dfs.errors import FsError

CLEANUP_TIMEOUT = 5.0  # seconds


@contextlib.contextmanager
def staged_locally(path: bytes, prefix: bytes, place: bytes | None = None) -> Iterator[bytes]:
    """Yield a path for the block to create. Rename it to `path`, or remove it after an error.

    `place` identifies `path` for a later run, which then removes what a killed run has left.
    """
    directory = os.path.dirname(path)
    with _reserved(prefix, place) as name:
        if name is None or not _vacate(temporary := os.path.join(directory, name)):
            temporary = os.path.join(directory, prefix + secrets.token_hex(8).encode())
        try:
            yield temporary
            os.rename(temporary, path)
        except BaseException as e:
            _remove_locally(temporary)
            if isinstance(e, OSError) and e.filename in (None, temporary):
                raise OSError(e.errno, e.strerror, path) from e
            raise


def _reserved(prefix: bytes, place: bytes | None) -> AbstractContextManager[bytes | None]:
    return contextlib.nullcontext() if place is None else reserved_name(prefix, place)


def _vacate(temporary: bytes) -> bool:
    """Remove a leftover, and return whether its name is free. Another user's may have to stay."""
    try:
        _remove_locally(temporary)
    except OSError:
        return False
    return True


def _remove_locally(temporary: bytes) -> None:
    if os.path.lexists(temporary):
        (os.rmdir if stat.S_ISDIR(os.lstat(temporary).st_mode) else os.unlink)(temporary)


@contextlib.asynccontextmanager
async def staged_in_volume(
    fs: FileSystem,
    parent: int,
    name: bytes,
    prefix: bytes,
    *,
    replace: bool,
    warn: Callable[[str], None],
    place: bytes | None = None,
) -> AsyncIterator[bytes]:
    """Like `staged_locally`, for a name in a directory. Raises EEXIST unless `replace` is set."""
    with _reserved(prefix, place) as reserved:
        temporary = reserved or b"%s%016x" % (prefix, fs.session.cluster.random.getrandbits(64))
        if reserved and await fs.find(parent, temporary) is not None:
            await fs.unlink(parent, temporary)
        try:
            yield temporary
            await fs.rename(parent, temporary, parent, name, 0 if replace else RENAME_NOREPLACE)
        except BaseException:
            try:
                with _shielded():
                    await fs.unlink(parent, temporary)
            except FsError as e:
                if e.errno != errno.ENOENT:
                    warn(f"could not remove the incomplete file {os.fsdecode(temporary)}: {e}")
            raise


async def create_staged(
    stack: contextlib.AsyncExitStack,
    fs: FileSystem,
    parent: int,
    temporary: bytes,
    mode: int,
    owner: Caller,
) -> tuple[Attr, int]:
    """Create a file that `stack` closes, and return (attributes, handle).

    The stack should outlive `staged_in_volume`, so that a failed file is removed before closing it
    waits for its data.
    """

    async def release() -> None:
        with _shielded():
            await fs.release(handle)

    created = None
    with _shielded():  # or the clean-up could overtake a cancelled creation
        created = await fs.create(parent, temporary, mode, owner)
    # If the volume is slow, keep waiting, but let the user interrupt that.
    attr, handle = created or await fs.create(parent, temporary, mode, owner, exclusive=False)
    stack.push_async_callback(release)
    return attr, handle


def _shielded() -> trio.CancelScope:
    """Shield a clean-up step from cancellation for a limited time."""
    return trio.CancelScope(deadline=trio.current_time() + CLEANUP_TIMEOUT, shield=True)
