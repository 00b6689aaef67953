"""Creates files under temporary names, so that an incomplete file never has the final name."""

import contextlib
import errno
import os
import secrets
from collections.abc import AsyncIterator, Callable, Iterator

import trio

from dfs.client.filesystem import FileSystem
from dfs.client.posix.attributes import Attr
from dfs.client.posix.namespace import RENAME_NOREPLACE, Caller
from dfs.errors import FsError

CLEANUP_TIMEOUT = 5.0  # seconds


@contextlib.contextmanager
def staged_locally(path: bytes, prefix: bytes) -> Iterator[bytes]:
    """Yield a path for the block to create. Rename it to `path`, or remove it after an error."""
    temporary = os.path.join(os.path.dirname(path), prefix + secrets.token_hex(8).encode())
    try:
        yield temporary
        os.rename(temporary, path)
    except BaseException as e:
        if os.path.lexists(temporary):
            os.unlink(temporary)
        if isinstance(e, OSError) and e.filename in (None, temporary):
            raise OSError(e.errno, e.strerror, path) from e
        raise


@contextlib.asynccontextmanager
async def staged_in_volume(
    fs: FileSystem,
    parent: int,
    name: bytes,
    prefix: bytes,
    *,
    replace: bool,
    warn: Callable[[str], None],
) -> AsyncIterator[bytes]:
    """Like `staged_locally`, for a name in a directory. Raises EEXIST unless `replace` is set."""
    temporary = b"%s%016x" % (prefix, fs.session.cluster.random.getrandbits(64))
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
