"""The decorator of FUSE handlers, which maps errors.

Only `FUSEError` may leave a handler; any other exception would end pyfuse3's main loop and the
mount. A cancelled handler must reply too, or its caller would hang in the kernel.

An open file can disappear when the session is lost. Requests on its handle then get EIO instead of
ENOENT or ESTALE, because the kernel retries only paths and programs do not expect those errors.
"""

import errno
import functools
import logging
import types
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterator, Sequence
from contextlib import contextmanager
from typing import cast

import trio

from dfs.errors import DfsError
from dfs.fuse.binding import FUSEError

log = logging.getLogger(__name__)

# The handlers whose requests name an open file.
HANDLE_OPERATIONS = frozenset(
    ("read", "write", "flush", "fsync", "fallocate", "lseek", "copy_file_range"),
)
_GONE = (errno.ENOENT, errno.ESTALE)


def errno_through_handle(error: int) -> int:
    """Return the errno for a failed request on an open file: EIO if the file is gone."""
    if error not in _GONE:
        return error
    log.warning("an open file no longer exists (%s): its request gets EIO", errno.errorcode[error])
    return errno.EIO


@contextmanager
def through_handle() -> Iterator[None]:
    """Apply `errno_through_handle` to a `FUSEError` from the block."""
    try:
        yield
    except FUSEError as e:
        raise FUSEError(errno_through_handle(e.errno)) from None


@types.coroutine
def first_wait[T](
    coroutine: Coroutine[object, object, T], before_wait: Callable[[], None]
) -> Generator[object, object, T]:
    """COMPAT(0.4): await a coroutine, and call `before_wait` when it first blocks."""
    try:
        message = coroutine.send(None)
    except StopIteration as e:
        result: T = e.value
        return result
    before_wait()
    return (yield from resume(coroutine, message))


@types.coroutine
def resume[T](
    coroutine: Coroutine[object, object, T], message: object
) -> Generator[object, object, T]:
    """Await a coroutine that has already yielded `message` for the event loop (PEP 380)."""
    result: T
    while True:
        try:
            answer = yield message
        except BaseException as error:
            try:
                message = coroutine.throw(error)
            except StopIteration as e:
                result = e.value
                return result
        else:
            try:
                message = coroutine.send(answer)
            except StopIteration as e:
                result = e.value
                return result


def fuse_handler[H: Callable[..., Awaitable[object]]](handler: H) -> H:
    """Mark a method of `Operations`, or an override of one, as the handler of a request."""
    opened = handler.__name__ in HANDLE_OPERATIONS

    @functools.wraps(handler)
    async def answer(*args: object) -> object:
        try:
            return await handler(*args)
        except FUSEError:
            raise
        except DfsError as e:
            if e.errno == errno.EIO:
                log.warning("%s: %s", handler.__name__, e)
            raise FUSEError(errno_through_handle(e.errno) if opened else e.errno) from None
        except trio.Cancelled:  # the worker's next checkpoint raises it again
            log.warning("%s was cancelled and gets EIO", handler.__name__)
            raise FUSEError(errno.EIO) from None
        except Exception:
            log.exception("%s%r failed", handler.__name__, _short(args[1:]))
            raise FUSEError(errno.EIO) from None

    return cast("H", answer)


def _short(args: Sequence[object]) -> tuple[object, ...]:
    return tuple(a if not isinstance(a, bytes) or len(a) < 300 else f"{len(a)} bytes" for a in args)
