"""The waits for the cluster that keep a kernel from handing over its dirty pages."""

from collections.abc import Iterator
from contextlib import contextmanager

import trio


class PageWaits:
    """Ends those waits before a mount saves its changes, so that the pages are saved too.

    A page that is being written waits for a lease or for memory, and can be buffered without
    either. A page that is being read is locked, and holds up all dirty pages behind it.
    """

    def __init__(self) -> None:
        self._scopes: set[trio.CancelScope] = set()
        self._have_ended = False

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Cancel the block at `end`."""
        with trio.CancelScope() as scope:
            if self._have_ended:
                scope.cancel()
            self._scopes.add(scope)
            try:
                yield
            finally:
                self._scopes.remove(scope)

    def end(self) -> None:
        """End all current and future waits."""
        self._have_ended = True
        for scope in self._scopes:
            scope.cancel()
