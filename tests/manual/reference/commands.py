"""docs/reference/cli.md: the help screen of every command."""

import click
from manual.reference.markdown import fenced

from dfs.cli.commands import cli

WIDTH = 110
INTRODUCTION = """
# Command reference

This page contains the `--help` text of every command. [JSON output and exit codes](json.md) and
[Configuration](configuration.md) describe the output for scripts, `dfs.toml` and the environment variables.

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
    ctx = click.Context(command, parent, name, terminal_width=WIDTH, **command.context_settings)
    yield ctx
    if isinstance(command, click.Group):
        for child in command.list_commands(ctx):
            if not (found := command.get_command(ctx, child)).hidden:
                yield from contexts(found, child, ctx)


def sections():
    yield INTRODUCTION
    for ctx in contexts():
        yield f"{'##' if ctx.command_path.count(' ') < 2 else '###'} {ctx.command_path}"
        yield fenced(ctx.get_help())
