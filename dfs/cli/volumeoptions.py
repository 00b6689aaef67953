"""Options that `dfs volume create` and `set` share: quota, history and copies."""

from collections.abc import Callable
from typing import Any, TypeVar

import click

from dfs.cli.sizes import limit_of_bytes, limit_of_files
from dfs.ids import MAX_COPIES

F = TypeVar("F", bound=Callable[..., Any])


def quota_options(command: F) -> F:
    """Add `--quota-bytes` and `--quota-files`, the limits of a volume, to a command."""
    size = click.option(
        "--quota-bytes",
        type=limit_of_bytes,
        metavar="SIZE",
        help="What the sizes of all files may add up to, such as 10GiB; none: no limit.",
    )
    files = click.option(
        "--quota-files",
        type=limit_of_files,
        metavar="N",
        help="How many files, directories and links there may be, the root among them.",
    )
    return size(files(command))


def _policy(_ctx: click.Context, _option: click.Parameter, text: str | None) -> str | None:
    from dfs.errors import InvalidArgument
    from dfs.volume.history import storable

    try:
        return None if text is None else storable(text)
    except InvalidArgument as e:
        raise click.BadParameter(str(e)) from e


history_option = click.option(
    "--history",
    callback=_policy,
    metavar="none|POLICY",
    help="Past states to keep while there is room: steps and for how long."
    " [default: 1m:1h 1h:1d 1d:30d]",
)


copies_option = click.option(
    "--copies",
    type=click.IntRange(1, MAX_COPIES),
    metavar="N",
    help="How many chunkservers have each piece of file data.  [default: as the cluster keeps]",
)
