"""docs/reference/cli.md: the help screen of every command."""

import re

import click
from manual.reference.markdown import fenced, table

from dfs.cli.commands import cli

WIDTH = 110
COMMON = ("--cluster", "--json", "--help")
INTRODUCTION = """
# Command reference

This page contains the `--help` text of every command. [JSON output and exit codes](json.md) and
[Configuration](configuration.md) describe the output for scripts, `dfs.toml` and the environment variables.
"""
CONVENTIONS = """
## Conventions

- **Paths.** `VOLUME:/PATH` names a file or directory in a volume.
- **Timeouts.** A command fails after 20 seconds without a quorum, and names the nodes that did not reply. Change this with
  `dfs --timeout SECONDS` or `DFS_TIMEOUT`. A client that was killed while writing can delay others for up to 15 seconds.
- **Durations** are written `90s`, `15m`, `1h30m`, `2d`, `2w`, `6mo` or `1y`, or in words. A month has 30 days and a year
  has 365, except in `--at "... ago"`, which follows the calendar. `6M` is refused as ambiguous.
- **Several operands.** If one operand or one file below it fails, the command reports it, continues, and exits with 1.
- **Ctrl-C** removes incomplete files and ends the command. During the first moments of interpreter start-up, Python may
  print a traceback or ignore the signal; press Ctrl-C again.
- **Logging.** Set `DFS_LOG=info` or `DFS_LOG=debug` to see the log of the client library.
- **Shell completion** covers commands, options, volumes, paths in volumes and nodes. Add
  `eval "$(_DFS_COMPLETE=bash_source dfs)"` to `~/.bashrc`. Other shells use `zsh_source` or `fish_source`.
"""


def contexts(command=cli, name="dfs", parent=None):
    """A click context for each visible command, parents first."""
    # click caches the help option of a command's first context. If a test has called the command
    # without its parents, that option lacks `-h`.
    command._help_option = None
    ctx = click.Context(command, parent, name, terminal_width=WIDTH, **command.context_settings)
    yield ctx
    if isinstance(command, click.Group):
        for child in command.list_commands(ctx):
            if not (found := command.get_command(ctx, child)).hidden:
                yield from contexts(found, child, ctx)


def help_record(ctx, flag):
    """The spelling and the description of an option, or None if the command lacks it."""
    options = (option for option in ctx.command.get_params(ctx) if flag in option.opts)
    return next((option.get_help_record(ctx) for option in options), None)


def link(ctx):
    return f"[{ctx.command_path.removeprefix('dfs ')}](#{ctx.command_path.replace(' ', '-')})"


def contents(commands):
    for top in commands:
        if top.parent.parent is None:
            below = (ctx for ctx in commands if ctx.parent is top)
            links = (link(ctx).replace(f"[{top.info_name} ", "[") for ctx in below)
            yield link(top), ", ".join(links)


def common_options(commands, usual):
    runnable = [ctx for ctx in commands if getattr(ctx.command, "invoke_without_command", True)]
    for flag, (spelling, text) in usual.items():
        lacking = (link(ctx) for ctx in runnable if not help_record(ctx, flag))
        yield f"`{spelling}`", text, ", ".join(lacking)


def short_help(ctx, usual):
    """The help screen without the options that have their usual spelling and description."""
    screen = ctx.get_help()
    for record in usual.values():
        words = r"\s+".join(map(re.escape, " ".join(record).split()))
        screen = re.sub(rf"\n  {words}(?!.|\n   )", "", screen)
    return re.sub(r"\n\nOptions:(?!\n )", "", screen)


def sections():
    root, *commands = contexts()
    typical = next(ctx for ctx in commands if ctx.command_path == "dfs cluster status")
    usual = {flag: help_record(typical, flag) for flag in COMMON}
    yield from (INTRODUCTION, "## Contents", table(("Command", "Subcommands"), contents(commands)))
    yield "## Common options\n\nThe sections below show these options only where they differ."
    yield table(("Option", "Meaning", "Commands without it"), common_options(commands, usual))
    yield from (CONVENTIONS, "## dfs", fenced(root.get_help()))
    for ctx in commands:
        yield f"{'##' if ctx.parent is root else '###'} {ctx.command_path}"
        yield fenced(short_help(ctx, usual))
