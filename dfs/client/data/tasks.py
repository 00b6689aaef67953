"""The nursery in which the data path runs its background tasks."""

import errno
import logging
from collections.abc import Awaitable, Callable
from typing import cast

import trio

from dfs.errors import DfsError, FsError
from dfs.system.scheduling.future import ResultWaiter

log = logging.getLogger(__name__)

_STOPPED = "the file system has stopped"


class WaitingCaller(ResultWaiter[tuple[object, Exception | None]]):
    """The caller of `BackgroundTasks.run_for_caller`, which may be cancelled at any time."""

    __slots__ = ()

    def require_waiting(self) -> None:
        """Raise `FsError` EINTR if the caller was cancelled."""
        if self.abandoned:
            raise FsError("the caller was cancelled", errno.EINTR)


type Work[T] = Callable[[WaitingCaller], Awaitable[T]]


class BackgroundTasks:
    """Lets components be constructed before their nursery exists; `Files.run` opens it."""

    def __init__(self) -> None:
        self._nursery: trio.Nursery | None = None

    def attach(self, nursery: trio.Nursery) -> None:
        """Start all further tasks in this nursery."""
        self._nursery = nursery

    def start_soon[*Args](self, function: Callable[[*Args], Awaitable[None]], *args: *Args) -> None:
        """Start a task that outlives the request that needs it."""
        if self._nursery is None:
            raise RuntimeError("Files.run is not running")
        self._nursery.start_soon(function, *args)

    async def run_for_caller[T](self, work: Work[T], then: Callable[[], None] | None = None) -> T:
        """Run `work` in a task, and return its result. A cancellation ends only the wait.

        `then` is called when the work has ended, or cannot start. Raises `FsError` EIO if the file
        system stops first.
        """
        caller = WaitingCaller()
        try:
            self.start_soon(_serve, work, caller, then)
        except RuntimeError:
            if then is not None:
                then()
            raise FsError(_STOPPED, errno.EIO) from None
        result, error = await caller.wait()
        if error is not None:
            raise error
        return cast("T", result)


async def _serve(
    work: Work[object], caller: WaitingCaller, then: Callable[[], None] | None
) -> None:
    try:
        caller.resolve((await work(caller), None))
    except trio.Cancelled:
        caller.resolve(FsError(_STOPPED, errno.EIO))  # The caller may be shielded.
        raise
    except Exception as error:
        if not caller.abandoned:
            caller.resolve((None, error))
        elif isinstance(error, DfsError):  # Failed writes stay buffered, and are tried again.
            log.debug("the change of a cancelled caller has failed: %s", error)
        else:
            raise
    finally:
        if then is not None:
            then()
