"""What may leave a handler: an answer, or `FUSEError`.

Who has a file open that is gone, since the session was lost, is told EIO, whatever he does with it:
the kernel looks no path up again for him, and programs have never heard of ESTALE.
"""

import errno
import functools
import logging
import types
from collections.abc import Callable, Coroutine, Generator, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, TypeVar, cast

import trio

from dfs.errors import DfsError
from dfs.fuse.binding import FUSEError

log = logging.getLogger(__name__)

H = TypeVar("H", bound=Callable[..., Coroutine[Any, Any, Any]])
# What is done with an open file, by its handle.
HANDLE_OPERATIONS = frozenset(
    ("read", "write", "flush", "fsync", "fallocate", "lseek", "copy_file_range"),
)
_GONE = (errno.ENOENT, errno.ESTALE)


def errno_through_handle(error: int) -> int:
    """What is told of an error to who does something with an open file: EIO if that is gone."""
    if error not in _GONE:
        return error
    log.warning("an open file no longer exists (%s): its request gets EIO", errno.errorcode[error])
    return errno.EIO


@contextmanager
def through_handle() -> Iterator[None]:
    """Something is done with an open file."""
    try:
        yield
    except FUSEError as e:
        raise FUSEError(errno_through_handle(e.errno)) from None


@types.coroutine
def first_wait(
    coroutine: Coroutine[Any, Any, Any], before_wait: Callable[[], None]
) -> Generator[Any, Any, Any]:
    """Run a coroutine (PEP 380), and call `waits` when it waits for the first time."""
    try:
        message = coroutine.send(None)
    except StopIteration as e:
        return e.value
    before_wait()
    while True:
        try:
            answer = yield message
        except BaseException as error:
            try:
                message = coroutine.throw(error)
            except StopIteration as e:
                return e.value
        else:
            try:
                message = coroutine.send(answer)
            except StopIteration as e:
                return e.value


def fuse_handler(handler: H) -> H:
    """Let only `FUSEError` out of a handler; tell when it waits."""
    opened = handler.__name__ in HANDLE_OPERATIONS

    @functools.wraps(handler)
    async def answer(self: Any, *args: Any) -> Any:
        try:
            return await first_wait(handler(self, *args), self.before_wait)
        except FUSEError:
            raise
        except DfsError as e:
            if e.errno == errno.EIO:
                log.warning("%s: %s", handler.__name__, e)
            raise FUSEError(errno_through_handle(e.errno) if opened else e.errno) from None
        except trio.Cancelled:  # pyfuse3 is being cancelled; its next checkpoint says so again
            log.warning("%s was cancelled and gets EIO", handler.__name__)
            raise FUSEError(errno.EIO) from None
        except Exception:
            log.exception("%s%r failed", handler.__name__, _short(args))
            raise FUSEError(errno.EIO) from None

    return cast("H", answer)


def _short(args: Sequence[Any]) -> tuple[Any, ...]:
    return tuple(a if not isinstance(a, bytes) or len(a) < 300 else f"{len(a)} bytes" for a in args)
