"""Runs a command, and turns each failure into a line on stderr and an exit status."""

import os
import sys

import click

from dfs.base.formatting import printable
from dfs.cli.commands import cli
from dfs.cli.common.invocation import STANDARD_OUTPUT, Interrupted, explain, writing_stdout
from dfs.system.usertext import trim_environment


def run(argv: list[str] | None = None) -> int:
    """Run a command line and return its exit status; raises only `KeyboardInterrupt` and bugs."""
    trim_environment()
    if "_DFS_COMPLETE" in os.environ:
        import dfs.cli.common.bashcompletion  # noqa: F401 - registers itself

    try:
        if "DFS_BACKUP_ENV_DIR" in os.environ:
            from dfs.client.backup.environment import load_variables

            load_variables()
        status = cli.main(argv, prog_name="dfs", standalone_mode=False)
        if sys.stdout is not None:
            with writing_stdout():
                sys.stdout.flush()  # now, while a failure can still be reported
    except click.UsageError as e:
        # The message quotes user input, which may have control characters.
        text = "\n".join(map(printable, e.format_message().split("\n")))
        if text.startswith("Usage: "):  # a group was called without a subcommand
            click.echo(text, err=True)
        else:
            click.UsageError(text, e.ctx).show()
        return 2
    except click.ClickException as e:
        click.echo(f"dfs: {printable(e.format_message())}", err=True)
        return 1
    except click.Abort as e:  # click's translation of an interrupt
        raise KeyboardInterrupt from e
    except SystemExit as e:
        # click itself exits with 1 only after a broken pipe, as with `| head`.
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
    if isinstance(error, OSError) and _is_from_stdout(error):
        error.filename = STANDARD_OUTPUT
        sys.stdout = None  # do not try to write to it again at exit
    lines = explain(error)
    if lines is None:
        raise error
    for line in lines:
        click.echo(f"dfs: {line}", err=True)
    return 1


def _is_from_stdout(error: OSError) -> bool:
    """A failed read or write names no file, so only the code that raised it can tell."""
    import traceback

    if error.filename is not None:
        return bool(error.filename == STANDARD_OUTPUT)
    frames = traceback.walk_tb(error.__traceback__)
    return any(frame.f_code is click.echo.__code__ for frame, _ in frames)


def _number(status: object) -> int:
    return status if isinstance(status, int) else 0
