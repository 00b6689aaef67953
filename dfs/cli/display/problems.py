"""Reports errors with single operands or files at once, and lets the command continue."""

import contextlib
from collections.abc import Callable, Iterator

import click
import trio

from dfs.cli.common.invocation import STANDARD_OUTPUT, explain, quorum_timeout, warn
from dfs.cli.common.location import VolumeLocation
from dfs.cli.common.lookup import prefix_errors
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
    """Prints and counts errors.  A command that has reported any exits with status 1."""

    def __init__(self) -> None:
        self.count = 0
        self._stalled_since: float | None = None  # the first timeout after the last success

    @contextlib.contextmanager
    def reporting(self) -> Iterator[None]:
        """Report an error of the block instead of raising it, unless it affects all the work."""
        try:
            yield
        except (FsError, AlreadyExists, InvalidArgument, VolumeNotFound, OSError) as e:
            if _is_fatal(e):
                raise
            if (
                caused_by(e, NoQuorum, Unreachable, DeadlineExceeded)
                and trio.lowlevel.in_trio_run()
            ):
                self._check_stalled(e)
            self.report(e)

    def note_progress(self) -> None:
        """Record a success, which shows that the cluster responds."""
        self._stalled_since = None

    def _check_stalled(self, error: Exception) -> None:
        """Fail the command if only timeouts have occurred for longer than the quorum timeout."""
        now = trio.current_time()
        if self._stalled_since is None:
            self._stalled_since = now
        elif now - self._stalled_since > quorum_timeout():
            waited = now - self._stalled_since
            raise FsError(
                f"gave up after {waited:.0f} s without progress; last error: {error}"
            ) from error

    def report(self, error: Exception) -> None:
        """Print an error on stderr, and count it."""
        self.count += 1
        for line in explain(error) or [repr(error)]:
            warn(line)

    def below(self, place: VolumeLocation) -> Callable[[bytes, FsError], None]:
        """Return the error callback for a tree walk that starts at `place`."""

        def on_error(path: bytes, error: FsError) -> None:
            with self.reporting(), prefix_errors(place._replace(path=path)):
                raise error

        return on_error

    def finish(self) -> None:
        """Exit with status 1 if any error was reported."""
        if self.count:
            click.get_current_context().exit(1)


def _is_fatal(error: Exception) -> bool:
    """Whether all further work would fail too, because the volume or the output is gone."""
    if isinstance(error, OSError):
        return isinstance(error, BrokenPipeError) or error.filename == STANDARD_OUTPUT
    return caused_by(error, VolumeSilent)
