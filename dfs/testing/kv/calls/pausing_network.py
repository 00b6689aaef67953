"""A simulated network whose processes can stand still, as under SIGSTOP or heavy swapping."""

from collections.abc import Callable
from random import Random
from typing import Any

import trio

from dfs.base.clock import Clock
from dfs.testing.simulator.network import SimEndpoint, SimNetwork

_DEADLINE = 5  # its position among the arguments of `SimEndpoint._serve_one`


class PausingNetwork(SimNetwork):
    """Holds all messages from and to a paused endpoint.

    A real server starts a request's deadline when it reads the request. A held request is therefore
    served in full, however long ago its sender gave up.
    """

    def __init__(self, random: Random, clock: Clock, **options: Any) -> None:
        super().__init__(random, clock, **options)
        self._paused_until: dict[str, float] = {}

    def pause(self, name: str, seconds: float) -> None:
        """Pause an endpoint from now on."""
        self._paused_until[name] = trio.current_time() + seconds

    def _arrive(
        self,
        source: SimEndpoint,
        target: SimEndpoint,
        label: str,
        fn: Callable[..., None],
        args: tuple[Any, ...],
    ) -> None:
        until = max(self._paused_until.get(end.name, 0.0) for end in (source, target))
        held = until - trio.current_time()
        if held <= 0:
            super()._arrive(source, target, label, fn, args)
            return
        if fn == target._serve_one:
            args = (*args[:_DEADLINE], args[_DEADLINE] + held, *args[_DEADLINE + 1 :])
        self.timers.at(until + self._travel(), self._arrive, source, target, label, fn, args)
