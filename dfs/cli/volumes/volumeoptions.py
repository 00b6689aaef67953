"""The options that `dfs volume create` and `dfs volume set` share."""

import click

from dfs.base.ids import MAX_COPIES, Scheme
from dfs.cli.common.invocation import F
from dfs.cli.common.units import limit_of_bytes, limit_of_files, parse_value


def quota_options(command: F) -> F:
    """Add `--quota-bytes` and `--quota-files`, the limits of a volume, to a command."""
    size = click.option(
        "--quota-bytes",
        type=limit_of_bytes,
        metavar="SIZE",
        help="Limit on the sum of all file sizes, such as 500M or 10GiB (units are powers of "
        "1024), or `none`.",
    )
    files = click.option(
        "--quota-files",
        type=limit_of_files,
        metavar="N",
        help="Limit on the number of files, directories and symbolic links, including the "
        "root directory, or `none`.",
    )
    return size(files(command))


def _policy(_ctx: click.Context, _option: click.Parameter, text: str | None) -> str | None:
    from dfs.volume.retention import storable

    return None if text is None else parse_value(storable, text)


history_option = click.option(
    "--history",
    callback=_policy,
    metavar="none|POLICY",
    help="Retention policy for automatic restore points: `none`, or a space-separated list of "
    "STEP:SPAN rules. Each rule keeps one restore point per STEP for the last SPAN, so "
    "1h:7d keeps one per hour for seven days. The units are s, m, h, d, w, mo and y. "
    "Restore points expire early when disks fill up. [default for a new volume: 1m:1h "
    "1h:1d 1d:30d]",
)


copies_option = click.option(
    "--copies",
    type=click.IntRange(1, MAX_COPIES),
    metavar="N",
    help="Replication factor of file data: the number of chunkservers that store each chunk.  "
    "[default for a new volume: that of the cluster]",
)


def check_scheme(_ctx: click.Context, _option: click.Parameter, text: str | None) -> Scheme | None:
    """Parse the value of an option that names an erasure coding scheme."""
    from dfs.volume.redundancy import parse_scheme

    return None if text is None else parse_value(parse_scheme, text)


erasure_option = click.option(
    "--erasure",
    callback=check_scheme,
    metavar="K+M",
    help="Erasure-code file data instead of replicating it: store each large chunk as K data and "
    "M parity fragments, of which any M may be lost. 4+2 needs six chunkservers on at least three "
    "hosts. Afterwards, releases before 0.3 cannot use the cluster.",
)


def check_one_redundancy(copies: int | None, erasure: Scheme | None) -> None:
    """Raise a usage error if both `--copies` and `--erasure` are given."""
    if copies and erasure:
        raise click.UsageError("--copies and --erasure cannot be used together")
