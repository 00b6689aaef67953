"""Detects that an object of the client library is used in a forked child process.

A child inherits the parent's sockets but none of its threads.  A call in the child would wait for
ever for a thread that does not exist, or would mix its messages into the parent's connections.
"""

import os

from dfs.errors import ConfigError


class ForkGuard:
    """Remembers the process that created an object, to detect its use after a fork."""

    __slots__ = ("_pid",)

    def __init__(self) -> None:
        self._pid = os.getpid()

    @property
    def forked(self) -> bool:
        """Whether the current process is not the owner."""
        return os.getpid() != self._pid

    def check(self) -> None:
        """Raise `ConfigError` in any process but the owner."""
        if self.forked:
            raise ConfigError(
                f"this volume, file or key-value client was opened by process {self._pid} and "
                "cannot be used after a fork: open it again in the child process"
            )
