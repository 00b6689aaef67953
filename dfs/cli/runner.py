"""How a command ends: its exit status, and one line on stderr for every failure."""

import os
import sys

import click

from dfs.base.formatting import printable
from dfs.cli.commands import cli
from dfs.cli.context import STANDARD_OUTPUT, Interrupted, explain, writing_stdout
from dfs.system.usertext import trim_environment


def run(argv: list[str] | None = None) -> int:
    """Run a command line; returns the exit status.

    Raises `KeyboardInterrupt`, and what is a defect of ours.
    """
    trim_environment()
    if "_DFS_COMPLETE" in os.environ:
        import dfs.cli.bashcompletion  # noqa: F401 - registers itself

    try:
        status = cli.main(argv, prog_name="dfs", standalone_mode=False)
        if sys.stdout is not None:
            with writing_stdout():
                sys.stdout.flush()  # here, where a failure is still told
    except click.UsageError as e:
        # it repeats what was typed
        text = "\n".join(map(printable, e.format_message().split("\n")))
        if text.startswith("Usage: "):  # the help of a group of commands, without any
            click.echo(text, err=True)
        else:
            click.UsageError(text, e.ctx).show()
        return 2
    except click.ClickException as e:
        click.echo(f"dfs: {printable(e.format_message())}", err=True)
        return 1
    except click.Abort as e:  # what click makes of an interrupt
        raise KeyboardInterrupt from e
    except SystemExit as e:
        # click itself exits with 1 only when whoever read our output went away, as `| head` does
        return 141 if e.code == 1 else _number(e.code)
    except BrokenPipeError:
        sys.stdout = None  # the interpreter does not flush None
        return 141
    except Exception as e:
        return _failed(e)
    return _number(status)


def _failed(error: Exception) -> int:
    if isinstance(error, Interrupted):
        click.echo("dfs: interrupted", err=True)
        return 128 + error.number
    if isinstance(error, OSError) and error.filename in (None, STANDARD_OUTPUT):
        error.filename = STANDARD_OUTPUT  # all other files are named where they are used
        sys.stdout = None  # do not try to write to it again at exit
    lines = explain(error)
    if lines is None:
        raise error
    for line in lines:
        click.echo(f"dfs: {line}", err=True)
    return 1


def _number(status: object) -> int:
    return status if isinstance(status, int) else 0
