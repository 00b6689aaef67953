"""Errors with single operands or files: each is told at once, in a line, and the rest goes on."""

import contextlib
from collections.abc import Callable, Iterator

import click
import trio

from dfs.cli.context import STANDARD_OUTPUT, explain, quorum_timeout, warn
from dfs.cli.location import VolumeLocation
from dfs.cli.lookup import prefix_errors
from dfs.client.diagnosis import VolumeSilent
from dfs.errors import (
    AlreadyExists,
    DeadlineExceeded,
    FsError,
    InvalidArgument,
    NoQuorum,
    Unreachable,
    VolumeNotFound,
    caused_by,
)


class ErrorReporter:
    """What went wrong so far; a command that met any ends with status 1."""

    def __init__(self) -> None:
        """None yet."""
        self.count = 0
        self._silent_since: float | None = None  # since then nobody answered, and nothing went well

    @contextlib.contextmanager
    def reporting(self) -> Iterator[None]:
        """Tell an error of the block instead of raising it, unless it ends the rest as well."""
        try:
            yield
        except (FsError, AlreadyExists, InvalidArgument, VolumeNotFound, OSError) as e:
            if _ends_all(e):
                raise
            if (
                caused_by(e, NoQuorum, Unreachable, DeadlineExceeded)
                and trio.lowlevel.in_trio_run()
            ):
                self._check_patience(e)
            self.report(e)

    def note_progress(self) -> None:
        """Something was copied, so there is hope for the rest."""
        self._silent_since = None

    def _check_patience(self, error: Exception) -> None:
        """Give up when one after the other only waited: all that follow would, too."""
        now = trio.current_time()
        if self._silent_since is None:
            self._silent_since = now
        elif now - self._silent_since > quorum_timeout():
            waited = now - self._silent_since
            raise FsError(
                f"gave up after {waited:.0f} s without progress; last error: {error}"
            ) from error

    def report(self, error: Exception) -> None:
        """Say on stderr what is wrong."""
        self.count += 1
        for line in explain(error) or [repr(error)]:
            warn(line)

    def below(self, place: VolumeLocation) -> Callable[[bytes, FsError], None]:
        """For walks that start at a place: tells of a path and what is wrong with it."""

        def tell(path: bytes, error: FsError) -> None:
            with self.reporting(), prefix_errors(place._replace(path=path)):
                raise error

        return tell

    def finish(self) -> None:
        """End the command with status 1 if anything was told."""
        if self.count:
            click.get_current_context().exit(1)


def _ends_all(error: Exception) -> bool:
    """Whether nobody answers any more, or takes what we write: true of all that would follow."""
    if isinstance(error, OSError):
        return isinstance(error, BrokenPipeError) or error.filename == STANDARD_OUTPUT
    return caused_by(error, VolumeSilent)
