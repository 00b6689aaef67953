"""The bound on the memory that slow clients can occupy."""

import contextlib
from collections.abc import Callable, Iterator

from dfs.kvgateway.errors import KvHttpError

MAX_BUFFERED = 128 << 20  # bytes of all request and response bodies together
SMALL_RESPONSE = 4096  # bytes; not counted, so that the result of a write is never refused


class BodyMemory:
    """Counts the bodies that the gateway holds."""

    def __init__(self) -> None:
        self.used = 0

    @contextlib.contextmanager
    def account(self) -> Iterator[Callable[[int], None]]:
        """Give a request a function that reserves bytes until the block ends.

        The function raises `KvHttpError` at the limit. Waiting there could deadlock uploads.
        """
        own = 0

        def reserve(size: int) -> None:
            nonlocal own
            if self.used + size > MAX_BUFFERED:
                raise KvHttpError(
                    "overloaded",
                    f"The gateway is at its limit of {MAX_BUFFERED} bytes of bodies: retry.",
                )
            own += size
            self.used += size

        try:
            yield reserve
        finally:
            self.used -= own
