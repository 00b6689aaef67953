"""`dfs cluster upgrade`."""

from dataclasses import asdict
from typing import TYPE_CHECKING

import click

from dfs.base.formatting import printable
from dfs.cli.common.invocation import (
    JsonObject,
    cluster_file,
    cluster_option,
    echo_json,
    json_option,
    run_async,
    warn,
)
from dfs.cli.display.tables import print_table
from dfs.cluster.formats import NEWEST
from dfs.version import VERSION, release_name

if TYPE_CHECKING:
    from dfs.admin.upgrade import UpgradeProgress

force_option = click.option(
    "-f",
    "--force",
    is_flag=True,
    help="Switch the format although connected clients could no longer open volumes.",
)


@click.command()
@force_option
@click.option("--dry-run", is_flag=True, help="Show the releases, and switch nothing.")
@cluster_option
@json_option
@click.pass_context
def upgrade(
    ctx: click.Context, force: bool, dry_run: bool, cluster_path: str | None, as_json: bool
) -> None:
    """Show the progress of an upgrade, and finish it.

    The command lists the release of each daemon, connected client, mirror and site, and the next
    step. It switches the cluster to the newest format once all daemons run this release, and no
    connected client would break. Afterwards you cannot downgrade below 0.6, and clients before 0.6
    cannot open volumes. The exit status is 1 while a step is left in this cluster.

    \b
    Examples:
      dfs cluster upgrade --dry-run
      dfs cluster upgrade
    """
    from dfs.admin.nodes import reach
    from dfs.admin.upgrade import CLIENT_NAME, finish_upgrade

    async def work() -> "UpgradeProgress":
        async with reach(cluster_file(cluster_path), name=CLIENT_NAME) as cluster:
            return await finish_upgrade(cluster, force=force, dry_run=dry_run)

    progress = run_async(work)
    if as_json:
        echo_json(_as_json(progress))
    else:
        _show(progress)
    ctx.exit(1 if progress.next_step() else 0)


def _as_json(progress: "UpgradeProgress") -> JsonObject:
    return {
        "finished": not progress.next_step(),
        "next_step": progress.next_step(),
        "release": VERSION,
        "format": progress.format,
        "newest_format": NEWEST,
        "daemons": [asdict(daemon) for daemon in progress.daemons],
        "clients": [
            client._asdict() | {"needs_older_format": client.needs_older_format}
            for client in progress.clients
        ],
        "peers": [asdict(peer) for peer in progress.peers],
        "unknown": progress.unknown,
    }


def _show(progress: "UpgradeProgress") -> None:
    rows = [
        (daemon.program, daemon.node, daemon.release or "unknown", "" if daemon.release else "down")
        for daemon in progress.daemons
    ]
    for client in progress.clients:
        name = f"{client.name} at {client.host}" if client.host else client.name
        note = f"cannot open volumes in format {NEWEST}" if client.needs_older_format else ""
        rows.append(("client", name, release_name(client.release), note))
    for peer in progress.peers:
        note = "finish the upgrade of that cluster" if peer.is_behind else ""
        name = f"{peer.name} of volume {peer.volume}"
        rows.append(("peer", name, peer.release or "unknown", peer.error or note))
    print_table([("KIND", "NAME", "RELEASE", "NOTE"), *([*map(printable, row)] for row in rows)])
    for reason in progress.unknown:
        warn(f"the list may be incomplete: {reason}")
    if progress.format is not None:
        newest = "the newest" if progress.format == NEWEST else f"and the newest is {NEWEST}"
        click.echo(f"the cluster uses format {progress.format}, {newest}")
    step = progress.next_step()
    click.echo(f"next step: {step}" if step else "the upgrade of this cluster is finished")
