"""What `dfs.admin` tells while it works, as lines of a command: on stdout, warnings on stderr."""

import logging

import click

from dfs.cli.context import warn


class _Lines(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        """Print it; errors of printing are those of the command."""
        if record.levelno >= logging.WARNING:
            warn(record.getMessage())
        else:
            click.echo(record.getMessage())


def show_progress() -> None:
    """From now on; harmless to repeat."""
    log = logging.getLogger("dfs.admin")
    log.setLevel(logging.INFO)
    log.propagate = False
    log.handlers = [_Lines()]
