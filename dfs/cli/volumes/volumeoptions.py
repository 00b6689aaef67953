"""The options that `dfs volume create` and `dfs volume set` share."""

from collections.abc import Callable

import click

from dfs.base.ids import Scheme
from dfs.cli.common.units import parse_value
from dfs.volume.block import DEFAULT_FS_TYPE, FS_TYPES
from dfs.volume.parameters import PARAMETERS
from dfs.volume.redundancy import parse_scheme


def _option[F: Callable[..., object]](key: str, metavar: str) -> Callable[[F], F]:
    row = PARAMETERS[key]

    def parse(_ctx: click.Context, _option: click.Parameter, text: str | None) -> object:
        return None if text is None else parse_value(row.parse, text)

    text = f"{row.help} [default for a new volume: {row.default}]"
    return click.option(row.flag, callback=parse, metavar=metavar, help=text)


def quota_options[F: Callable[..., object]](command: F) -> F:
    """Add `--quota-bytes` and `--quota-files`, the limits of a volume, to a command."""
    return _option("quota_bytes", "SIZE")(_option("quota_inodes", "N")(command))


def block_options[F: Callable[..., object]](command: F) -> F:
    """Add `--block` and `--fs-type`, which make a block volume, to a command."""

    def parse(_ctx: click.Context, _option: click.Parameter, text: str | None) -> object:
        return None if text is None else parse_value(PARAMETERS["quota_bytes"].parse, text)

    size = click.option(
        "--block",
        callback=parse,
        metavar="SIZE",
        help="Make a block volume of this size: a disk with a local file system, which one machine"
        " mounts at a time. `dfs volume set --quota-bytes` enlarges it.",
    )
    fs_type = click.option(
        "--fs-type",
        type=click.Choice(FS_TYPES),
        help="The file system of a block volume, or `raw` for a bare device."
        f" [default: {DEFAULT_FS_TYPE}]",
    )
    return size(fs_type(command))


history_option = _option("history", "none|POLICY")
history_minimum_option = _option("history_minimum", "none|SPAN")
history_budget_option = _option("history_budget", "auto|none|SIZE")
copies_option = _option("copies", "N")
erasure_option = _option("erasure", "K+M")


def check_scheme(_ctx: click.Context, _option: click.Parameter, text: str | None) -> Scheme | None:
    """Parse the value of an option that names an erasure coding scheme."""
    return None if text is None else parse_value(parse_scheme, text)


def check_one_redundancy(copies: int | None, erasure: Scheme | None) -> None:
    """Raise a usage error if `--copies` is `none`, or is given together with `--erasure`."""
    if copies == 0:  # `none` would silently convert the data to the factor of the cluster
        raise click.UsageError("--copies needs a number, such as 3")
    if copies and erasure:
        raise click.UsageError("--copies and --erasure cannot be used together")
