"""`dfs help`, which prints the same text as `--help`."""

from collections.abc import Iterable
from typing import TYPE_CHECKING

import click

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem


def _context_of(root: click.Context, words: Iterable[str]) -> click.Context:
    """Return a context of the command that the words name. Raises `click.UsageError`."""
    ctx = root
    for word in words:
        command = None
        if isinstance(ctx.command, click.Group) and not word.startswith("-"):
            _, command, _ = ctx.command.resolve_command(ctx, [word])
        if command is None:
            ctx.fail(f"`{ctx.command_path}` has no subcommand {word!r}.")
        ctx = click.Context(command, ctx, info_name=word, **command.context_settings)
    return ctx


def _complete(ctx: click.Context, _: click.Parameter, incomplete: str) -> "list[CompletionItem]":
    try:
        named = _context_of(ctx.find_root(), ctx.params["words"] or ())
    except click.UsageError:  # An unknown command has no subcommands.
        return []
    return named.command.shell_complete(named, incomplete)


@click.command()
@click.argument("words", nargs=-1, metavar="[COMMAND [SUBCOMMAND]...]", shell_complete=_complete)
@click.pass_context
def help(ctx: click.Context, words: tuple[str, ...]) -> None:  # noqa: A001 - the command's name
    """Describe a command, or list all commands.

    \b
    Example:
      dfs help volume create
    """
    click.echo(_context_of(ctx.find_root(), words).get_help())
