"""`dfs cluster set`, which changes and shows the cluster-wide settings."""

from functools import partial
from typing import TYPE_CHECKING

import click

from dfs.base.durations import format_duration
from dfs.base.formatting import human_size
from dfs.base.sizes import parse_bytes
from dfs.cli.common.invocation import (
    cluster_file,
    cluster_option,
    echo_json,
    json_option,
    quorum_timeout,
    run_async,
)
from dfs.cli.common.units import duration
from dfs.errors import InvalidArgument

if TYPE_CHECKING:
    from dfs.client.membership import SettingChanges


def _repair_rate(text: str) -> int:
    """Parse bytes per second; `auto` is 0. A tiny rate is most likely a forgotten unit."""
    if text == "auto":
        return 0
    advice = f"{text!r} is not a repair rate: write a size of at least 64K, such as 200M, or auto"
    try:
        rate = parse_bytes(text.removesuffix("/s"))
    except InvalidArgument as e:
        raise click.BadParameter(advice) from e
    if rate < 64 << 10:
        raise click.BadParameter(advice)
    return rate


def _check_period(
    _ctx: click.Context, _param: click.Parameter, value: float | None
) -> float | None:
    if value and value < 3600:  # probably a number without its unit
        raise click.BadParameter("the period must be at least 1h, or `never`")
    return value


@click.command("set")
@cluster_option
@json_option
@click.option(
    "--out-after",
    type=duration,
    metavar="TIME",
    help="How long a node may be down before it is marked out and its data is re-replicated "
    "on other nodes, such as 90s, 15m or 2h. With `never`, data moves only when you "
    "change the members.",
)
@click.option(
    "--repair-rate",
    type=_repair_rate,
    metavar="RATE",
    help="How much file data each chunkserver may transfer per second to repair and move chunks, "
    "such as 20M or 1G. With `auto`, the rate is 128 MiB/s and grows with the backlog. Running "
    "chunkservers apply a change within about 10 seconds.",
)
@click.option(
    "--scrub-period",
    type=duration,
    callback=_check_period,
    metavar="TIME",
    help="How often each chunkserver reads and verifies all its data, such as 7d, 30d or `never`.",
)
def set_(
    cluster_path: str | None,
    as_json: bool,
    out_after: float | None,
    repair_rate: int | None,
    scrub_period: float | None,
) -> None:
    """Change cluster-wide settings, or show them.

    Without an option, the command prints the current settings.

    \b
    Example, before long maintenance:
      dfs cluster set --out-after never
    """
    from dfs.admin.membership.members import settings

    changes: SettingChanges = {}
    if out_after is not None:
        changes["out_after"] = out_after
    if repair_rate is not None:
        changes["repair_rate"] = repair_rate
    if scrub_period is not None:
        changes["scrub_period"] = scrub_period
    found = run_async(partial(settings, cluster_file(cluster_path), quorum_timeout(), **changes))
    if as_json:
        echo_json(
            {
                "out_after": found.out_after,
                "repair_rate": int(found.repair_rate) or None,
                "scrub_period": found.scrub_period,
            }
        )
    else:
        when = f"after {format_duration(found.out_after)}" if found.out_after else "never"
        click.echo(f"a node that is down is marked out and its data is re-replicated: {when}")
        rate = f"{human_size(found.repair_rate)}/s" if found.repair_rate else "auto"
        click.echo(f"repair rate of each chunkserver: {rate}")
        period = format_duration(found.scrub_period) if found.scrub_period else "never"
        click.echo(f"scrub period: {period}")
