"""Prints a JSON array item by item, so that its length does not matter for memory."""

import contextlib
import json
from collections.abc import Callable, Iterator

import click

from dfs.cli.common.invocation import JsonObject


@contextlib.contextmanager
def json_array(*, enabled: bool) -> Iterator[Callable[[JsonObject], None]]:
    """Yield a function that appends an item. An error leaves the array visibly unfinished."""
    begun = False

    def append(item: JsonObject) -> None:
        nonlocal begun
        click.echo(f"{',' if begun else '['}\n {json.dumps(item)}", nl=False)
        begun = True

    yield append
    if enabled:
        click.echo("\n]" if begun else "[]")
