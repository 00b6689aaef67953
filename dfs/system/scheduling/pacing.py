"""Long loops that let other tasks run, so that sessions stay alive and Ctrl-C works."""

from collections.abc import Iterable
from typing import Self

import trio

STEP = 256  # values between two checkpoints


class Paced[T]:
    """An iterable for `async for`. Unlike an asynchronous generator, it need not be closed."""

    def __init__(self, values: Iterable[T]) -> None:
        self._values = iter(values)
        self._count = 0

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        self._count += 1
        if not self._count % STEP:
            await trio.lowlevel.checkpoint()
        for value in self._values:
            return value
        raise StopAsyncIteration
