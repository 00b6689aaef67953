"""What all commands share: selecting the cluster, running trio, and printing errors and JSON."""

import contextlib
import contextvars
import errno
import functools
import json
import os
import re
import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping
from pathlib import Path
from typing import IO, TYPE_CHECKING, BinaryIO, Literal, TextIO

import click

from dfs.base.formatting import printable
from dfs.cli.common.suggestions import files
from dfs.errors import ConfigError, DfsError, leaves
from dfs.system import inputs
from dfs.system.contexts import chosen_cluster, passed_over
from dfs.system.vfs import pathcheck

if TYPE_CHECKING:
    import trio


# A result that is only printed. A report that code reads is a `TypedDict`, which also fits here.
JsonObject = Mapping[str, object]
DEFAULT_TIMEOUT = 20.0  # seconds a command waits for a quorum, unless --timeout says otherwise
STANDARD_OUTPUT = "standard output"  # the file name in its errors
_EXPLAINED = f"{__name__}.explained"  # in `click.Context.meta`, so that a command warns once
_LINE_BREAK = re.compile(r"\s*\n\s*")


class Interrupted(Exception):
    """A signal ended the command after it had cleaned up."""

    def __init__(self, number: int) -> None:
        super().__init__(number)
        self.number = number


def cluster_option[F: Callable[..., object]](command: F) -> F:
    """Add the option `--cluster` to a command."""
    return click.option(
        "--cluster",
        "cluster_path",
        metavar="FILE|DIR",
        shell_complete=files,
        help="The cluster file (cluster.json or a user's credential file), the cluster "
        "directory, or @CONTEXT.",
    )(command)


def json_option[F: Callable[..., object]](command: F) -> F:
    """Add the option `--json` to a command."""
    return click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")(
        command
    )


def json_result(command: Callable[..., JsonObject]) -> Callable[..., None]:
    """Add `--json` to a command that prints messages as it works, and returns its result.

    With the option, the messages go to stderr, and the result is all that stdout gets.
    """

    @functools.wraps(command)
    def run(*args: object, as_json: bool, **options: object) -> None:
        print_result(functools.partial(command, *args, **options), as_json=as_json)

    return json_option(run)


def print_result(work: Callable[[], object], *, as_json: bool) -> None:
    """Call `work`. With `as_json`, send its messages to stderr and print its result as JSON."""
    with contextlib.redirect_stdout(sys.stderr if as_json else sys.stdout):
        result = work()
    if as_json:
        echo_json(result)


def chosen_cluster_file(choice: str | None) -> Path | None:
    """The cluster file that was chosen, even if it is missing, or the first default that exists.

    A command's own `--cluster` wins over that of `dfs`, which wins over DFS_CLUSTER.
    """
    if choice := choice or click.get_current_context().find_root().params.get("cluster_path"):
        return chosen_cluster(choice)
    path = chosen_cluster()
    ctx = click.get_current_context()
    if not (os.environ.get("DFS_CLUSTER") or ctx.resilient_parsing or _EXPLAINED in ctx.meta):
        ctx.meta[_EXPLAINED] = True
        if reason := passed_over(path):
            warn(reason)
    return path


def cluster_file(choice: str | None) -> Path:
    """Like `chosen_cluster_file`, but raises `ConfigError` unless the file exists."""
    path = chosen_cluster_file(choice)
    if path is None:
        raise ConfigError(
            "no cluster is chosen: give --cluster FILE, set DFS_CLUSTER, or make a cluster here "
            "with `dfs cluster init`"
        )
    if not pathcheck.exists(path):
        raise ConfigError(
            f"there is no cluster file {path}: create a cluster with `dfs cluster init`, or "
            "choose another file with --cluster or DFS_CLUSTER, or with `dfs context`"
        )
    return path


def chosen_timeout() -> float | None:
    """The seconds of `dfs --timeout`, or None if the user has not set it."""
    ctx = click.get_current_context(silent=True)
    chosen = ctx.find_root().params.get("timeout") if ctx is not None else None
    return float(chosen) if chosen else None


def chosen_zone() -> str:
    """The name of `dfs --zone`, or "" if the user has not set it."""
    ctx = click.get_current_context(silent=True)
    return str((ctx and ctx.find_root().params.get("zone")) or "")


def quorum_timeout() -> float:
    """Seconds to wait for a quorum: `dfs --timeout`."""
    return chosen_timeout() or DEFAULT_TIMEOUT


def run_async[*Args, T](fn: Callable[[*Args], Awaitable[T]], *args: *Args) -> T:
    """Run an async function to completion; a group with one error is raised as that error.

    SIGINT and SIGTERM cancel the innermost `interruptible` block.  The command then cleans up and
    raises `Interrupted`.  A second signal cancels the clean-up too.  The log of the client library
    is shown only if DFS_LOG is set, because the command prints each raised error itself.
    """
    import logging

    import trio

    from dfs.system.file_limit import raise_file_limit
    from dfs.system.memory.allocator import trim_heap_periodically

    level = os.environ.get("DFS_LOG", "critical").upper()
    if level not in logging.getLevelNamesMapping():
        raise ConfigError(
            f"DFS_LOG={level.lower()} is not a log level: use debug, info, warning or error"
        )
    logging.basicConfig(level=level)
    raise_file_limit()
    received: list[int] = []
    scopes: list[trio.CancelScope] = []

    async def main() -> T:
        import signal

        async def listen() -> None:
            with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM) as signals:
                nursery.start_soon(work)
                async for number in signals:
                    received.append(number)
                    # A second signal cancels all scopes, which skips the clean-up.
                    for scope in scopes if received[1:] else scopes[-1:]:
                        scope.cancel()

        async def work() -> None:
            with interruptible():
                result.append(await fn(*args))
            nursery.cancel_scope.cancel()

        result: list[T] = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(listen)
            nursery.start_soon(trim_heap_periodically)  # Some commands run for months.
        if not result:
            raise Interrupted(received[0])
        return result[0]

    token = _scopes.set(scopes)
    try:
        return trio.run(main)
    except BaseException as e:
        if received and not isinstance(e, Interrupted):
            raise Interrupted(received[0]) from e
        causes = list(leaves(e))
        if len(causes) == 1 and causes[0] is not e:
            raise causes[0] from None
        raise
    finally:
        _scopes.reset(token)


_scopes: "contextvars.ContextVar[list[trio.CancelScope]]" = contextvars.ContextVar("scopes")


@contextlib.contextmanager
def interruptible() -> Iterator[None]:
    """Mark the block that a signal cancels; raises `Interrupted` if that happens.

    The code around the block is not cancelled, so it can use its sessions to clean up.
    """
    import trio

    scopes = _scopes.get()
    with trio.CancelScope() as scope:
        scopes.append(scope)
        try:
            yield
        finally:
            scopes.remove(scope)
    if scope.cancelled_caught:
        raise Interrupted(0)


def standard_stream(name: Literal["stdin", "stdout"]) -> BinaryIO:
    """The binary stream of `stdin` or `stdout`; raises `ConfigError` when it is closed."""
    stream: TextIO | None = sys.stdin if name == "stdin" else sys.stdout
    if stream is None:
        raise ConfigError(f"standard {name.removeprefix('std')}put is closed: redirect it")
    return stream.buffer


class InputFileType(click.File):
    """A binary file to read, or `-` for standard input, which may be closed."""

    def __init__(self) -> None:
        super().__init__("rb")

    def convert(
        self,
        value: str | os.PathLike[str] | IO[bytes],
        param: click.Parameter | None,
        ctx: click.Context | None,
    ) -> IO[bytes]:
        """See `click.ParamType`."""
        return standard_stream("stdin") if value == "-" else super().convert(value, param, ctx)


@contextlib.contextmanager
def writing_stdout() -> Iterator[None]:
    """Attribute the block's `OSError`s to standard output, unless they name another file."""
    try:
        yield
    except BrokenPipeError:
        raise
    except OSError as e:
        if e.filename is not None:
            raise
        raise OSError(e.errno, e.strerror, STANDARD_OUTPUT) from e


def explain(error: BaseException) -> list[str] | None:
    """Return the lines to print for an expected error, or None if the error is a bug."""
    lines: list[str] = []
    for leaf in leaves(error):
        if isinstance(leaf, DfsError):
            text = str(leaf)
        elif isinstance(leaf, OSError) and leaf.errno:
            names = [os.fspath(n) for n in (leaf.filename, leaf.filename2) if n is not None]
            shown = " -> ".join(printable(os.fsdecode(n)) for n in names)
            reason = os.strerror(leaf.errno)
            text = f"{shown}: {reason}" if shown else _with_advice(leaf.errno)
        else:
            return None
        line = printable(_LINE_BREAK.sub(" ", text.strip()))
        if line not in lines:
            lines.append(line)
    return lines


def _with_advice(number: int) -> str:
    """The message for an error that names no file, as that of a write to a temporary one."""
    reason = os.strerror(number)
    places = "$TMPDIR and the local files that the command uses"
    match number:
        case errno.ENOSPC | errno.EDQUOT:
            return f"cannot write a local file: {reason}; make room for {places}"
        case errno.EFBIG:
            return f"cannot write a local file: {reason}; check `ulimit -f`"
        case errno.EIO | errno.EROFS | errno.ESTALE:
            return f"cannot use a local file: {reason}; check `dmesg` for the disks of {places}"
        case errno.EMFILE:
            return f"cannot open a file or connection: {reason}; raise `ulimit -n`"
    return reason


def say(text: str) -> None:
    """Print a line on the current `sys.stdout`, which a progress line may have replaced."""
    click.echo(text, file=sys.stdout)


def warn(text: str) -> None:
    """Print a warning on the current `sys.stderr`, which a progress bar may have replaced."""
    click.echo(f"dfs: {text}", file=sys.stderr, err=True)


def confirm(question: str) -> bool:
    """Ask a yes-or-no question.  A pipe or a file answers with one line, and no line means no."""
    stdin = standard_stream("stdin")
    if not stdin.isatty():  # click would read a line of any length, and ask again without end.
        click.echo(f"{question} [y/N]: ", err=True)
        answer = inputs.read_line(stdin, "the line on standard input", inputs.ANSWER)
        return answer.strip().lower() in (b"y", b"yes")
    try:
        return click.confirm(question, err=True)
    except click.Abort:
        click.echo(err=True)
        return False


def echo_json(value: object, stream: TextIO | None = None) -> None:
    """Print a value as JSON, with bytes as hex.  The default stream is stdout."""
    click.echo(json.dumps(value, indent=1, default=_jsonable), file=stream)


def _jsonable(value: object) -> str:
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value).hex()
    raise TypeError(f"no JSON for {type(value).__name__}")
