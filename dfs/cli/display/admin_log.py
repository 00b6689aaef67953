"""Prints the logs that are meant for a command's user: warnings on stderr, the rest on stdout."""

import logging

from dfs.cli.common.invocation import say, warn


class _Lines(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        """Print a record.  Unlike in other handlers, an output error fails the command."""
        if record.levelno >= logging.WARNING:
            warn(record.getMessage())
        else:
            say(record.getMessage())


def show_progress() -> None:
    """Install the handler.  Idempotent."""
    for name in ("dfs.admin", "dfs.mounts", "dfs.client.cluster.zones"):
        log = logging.getLogger(name)
        log.setLevel(logging.INFO)
        log.propagate = False
        log.handlers = [_Lines()]
