"""The output of the copy commands: changes, errors, progress and totals."""

import dataclasses
import json

import click

from dfs.base.formatting import count, human_size, printable
from dfs.cli.common.invocation import STANDARD_OUTPUT, echo_json, say, warn, writing_stdout
from dfs.cli.common.lookup import prefix_errors
from dfs.cli.display.json_array import echo_json_items
from dfs.cli.display.problems import ErrorReporter
from dfs.cli.display.progress import ProgressMeter
from dfs.client.transfer.job import Action, SyncTotals
from dfs.errors import AlreadyExists, FsError
from dfs.system.scratch_list import ScratchList


def describe_savings(totals: SyncTotals) -> str:
    """Return a remark on the bytes that needed no transfer, if there were any."""
    if totals.bytes_reused:
        fetched = human_size(totals.bytes_fetched)
        return f" ({fetched} fetched, {human_size(totals.bytes_reused)} reused)"
    return f" ({human_size(totals.bytes_shared)} by reference)" if totals.bytes_shared else ""


class SyncPrinter:
    """A `SyncObserver` for the command line."""

    def __init__(
        self,
        verb: str,
        *,
        verbose: bool,
        as_json: bool,
        problems: ErrorReporter | None = None,
        quiet: bool = False,
    ) -> None:
        self.meter = ProgressMeter(verb, quiet=quiet)
        self.problems = problems or ErrorReporter()
        self.totals = SyncTotals()
        self._verbose = verbose
        self._quiet = quiet
        self._as_json = as_json
        self._changes = ScratchList[dict[str, str]]()

    def changed(self, action: Action, path: str) -> None:
        """List the change if the user has asked for that."""
        self.problems.note_progress()
        self.meter.done(0)
        if self._verbose and self._as_json:
            self._changes.append({"action": action, "path": path})
        elif self._verbose:
            with writing_stdout():
                say(f"{action:6} {printable(path)}")

    def failed(self, path: str, error: FsError | OSError) -> None:
        """Print the error, or raise it if all further work would fail too."""
        with self.problems.reporting():
            if isinstance(error.__cause__, AlreadyExists):
                raise AlreadyExists(f"{printable(path)} exists already: -f replaces it")
            if isinstance(error, FsError):
                with prefix_errors(printable(path), always=True):
                    raise error
            if error.filename == STANDARD_OUTPUT:
                raise error
            raise OSError(error.errno, error.strerror, path) from error

    def notice(self, text: str) -> None:
        """Print a warning."""
        warn(printable(text))

    def progress(self, expected: int, done: int) -> None:
        """Move the progress bar."""
        self.meter.expect(expected)
        self.meter.done(done)

    def finish(self, details: str = "", *, dry_run: bool = False) -> None:
        """Print the totals, and exit with status 1 if there were errors."""
        totals = dataclasses.replace(self.totals, errors=self.problems.count)
        if self._as_json and self._verbose:
            head = json.dumps(dataclasses.asdict(totals), indent=1).removesuffix("\n}")
            click.echo(f'{head},\n "changes": ', nl=False)
            echo_json_items(self._changes, depth=1)
            click.echo("}")
        elif self._as_json:
            echo_json(dataclasses.asdict(totals))
        elif not self._quiet and (not totals.errors or totals != SyncTotals(errors=totals.errors)):
            click.echo(
                f"{'dry run: ' if dry_run else ''}copied {count(totals.files, 'file')}, "
                f"{human_size(totals.bytes)}{describe_savings(totals)}{details}"
            )
        self.problems.finish()
