"""`dfs cluster erasure`, which lists, enables and disables erasure coding schemes."""

from typing import TYPE_CHECKING

import click

from dfs.base.ids import Scheme
from dfs.cli.common.invocation import (
    cluster_file,
    cluster_option,
    echo_json,
    json_option,
    quorum_timeout,
    run_async,
)
from dfs.cli.volumes.volumeoptions import check_scheme

if TYPE_CHECKING:
    from dfs.admin.status_report import StatusScheme


@click.command()
@cluster_option
@json_option
@click.option(
    "--enable", callback=check_scheme, metavar="K+M", help="Enable a scheme, such as 4+2."
)
@click.option(
    "--disable", callback=check_scheme, metavar="K+M", help="Disable a scheme that has no data."
)
def erasure(
    cluster_path: str | None, as_json: bool, enable: Scheme | None, disable: Scheme | None
) -> None:
    """Show the erasure coding schemes and what they survive.

    The first volume that uses a scheme enables it. From then on, the cluster refuses changes that
    would leave too few hosts or disks for the scheme, until you disable it.

    \b
    Example, after the last 4+2 volume is gone:
      dfs cluster erasure --disable 4+2
    """
    from dfs.admin.membership.members import membership
    from dfs.admin.nodes import statuses
    from dfs.admin.storage.schemes import describe_scheme, disable_scheme, scheme_states
    from dfs.client.cluster.schemes import enable_scheme

    if enable and disable:
        raise click.UsageError("give either --enable or --disable")
    file = cluster_file(cluster_path)
    timeout = quorum_timeout()

    async def run() -> "list[StatusScheme]":
        async with membership(file, timeout) as (cluster, members):
            if enable:
                await enable_scheme(cluster, enable, timeout=timeout)
            if disable:
                await disable_scheme(cluster, disable, timeout=timeout)
            newest = await members.newest()
            return scheme_states(newest, await statuses(cluster.rpc, newest))

    states = run_async(run)
    if as_json:
        echo_json({"erasure": states})
    else:
        lines = [f"{state['scheme']}: {describe_scheme(state)}" for state in states]
        click.echo("\n".join(lines) or "no erasure coding scheme is enabled")
