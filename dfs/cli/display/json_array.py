"""Prints a JSON array item by item, so that its length does not matter for memory."""

import contextlib
import json
from collections.abc import Callable, Iterable, Iterator
from itertools import islice

import click

from dfs.cli.common.invocation import JsonObject

PAGE = 256  # items that are encoded at once


def echo_json_items(items: Iterable[JsonObject], depth: int = 0) -> None:
    """Print what `echo_json` would for a list, which is nested in `depth` other values."""
    left = iter(items)
    newline = "\n" + " " * depth
    begun = False
    while page := [*islice(left, PAGE)]:
        text = json.dumps(page, indent=1).removeprefix("[").removesuffix("\n]")
        click.echo(("," if begun else "[") + text.replace("\n", newline), nl=False)
        begun = True
    click.echo(f"{newline}]" if begun else "[]")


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
