"""The nursery in which the data path runs its background tasks."""

from collections.abc import Awaitable, Callable
from typing import Any

import trio


class BackgroundTasks:
    """Lets components be constructed before their nursery exists; `Files.run` opens it."""

    def __init__(self) -> None:
        self._nursery: trio.Nursery | None = None

    def attach(self, nursery: trio.Nursery) -> None:
        """Start all further tasks in this nursery."""
        self._nursery = nursery

    def start_soon(self, function: Callable[..., Awaitable[None]], *args: Any) -> None:
        """Start a task that outlives the request that needs it."""
        if self._nursery is None:
            raise RuntimeError("Files.run is not running")
        self._nursery.start_soon(function, *args)
