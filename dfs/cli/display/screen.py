"""Output that a command refreshes, as `dfs top` and `dfs cluster status --watch` do."""

import contextlib
import sys
from collections.abc import Callable, Iterable, Iterator

import click


@contextlib.contextmanager
def refreshed_screen() -> Iterator[Callable[[Iterable[str]], None]]:
    """Yield a function that replaces the lines on a terminal, or appends them to a pipe."""
    if not sys.stdout.isatty():
        yield lambda lines: click.echo("\n".join(lines) + "\n")
        return
    from rich.live import Live
    from rich.text import Text

    with Live(auto_refresh=False, redirect_stdout=False) as live:
        yield lambda lines: live.update(Text.from_ansi("\n".join(lines)), refresh=True)
