"""Shell completion that needs no cluster: local files, and the form of all suggestions."""

import contextlib
import os
from collections.abc import Iterable
from typing import TYPE_CHECKING

import click

from dfs.base.formatting import printable

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

    Items = list[CompletionItem]


def files(_: click.Context, __: click.Parameter, incomplete: str) -> "Items":
    """Let the shell complete a local file."""
    return suggest([incomplete], "file")


def directories(_: click.Context, __: click.Parameter, incomplete: str) -> "Items":
    """Let the shell complete a local directory."""
    return suggest([incomplete], "dir")


def local_names(incomplete: str) -> list[str]:
    """List matching local files, for mixed suggestions to which the shell adds none."""
    prefix = incomplete.rpartition("/")[2]
    start = incomplete[: len(incomplete) - len(prefix)]
    with contextlib.suppress(OSError), os.scandir(start or ".") as entries:
        return sorted(
            start + entry.name + ("/" if entry.is_dir() else "")
            for entry in entries
            if entry.name.startswith(prefix) and (prefix or not entry.name.startswith("."))
        )
    return []


def suggest(names: Iterable[str], kind: str = "plain") -> "Items":
    """Wrap names as suggestions, omitting those that a terminal cannot show."""
    from click.shell_completion import CompletionItem  # only completion needs this module

    return [CompletionItem(name, type=kind) for name in names if printable(name) == name]
