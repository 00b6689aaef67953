"""`dfs site`, which manages active-active volumes."""

from typing import TYPE_CHECKING

import click

from dfs.cli.common.invocation import (
    JsonObject,
    cluster_option,
    echo_json,
    json_option,
    json_result,
    warn,
)
from dfs.cli.common.registry import with_registry
from dfs.cli.common.spellings import CommandGroup
from dfs.cli.display.progress_line import ProgressLine
from dfs.cli.replication import geo

if TYPE_CHECKING:
    from dfs.client.registry import Registry
    from dfs.client.volumes.links import VolumeLinks


@click.group(cls=CommandGroup, commands=[geo.status, geo.pause, geo.resume])
def site() -> None:
    """Let several clusters read and write one volume.

    Each site is a cluster with a complete copy of the volume. It works at local speed, also
    when it cannot reach the others, and exchanges changes with them in the background. If two
    sites change the same file, both versions are kept; see `dfs conflicts`. Locks hold only
    within a site, so use `dfs mirror` for databases.
    """


@site.command()
@cluster_option
@json_result
@geo.other_cluster_options("--to")
@geo.own_name_option
@geo.volume_argument
@click.argument("name")
def add(
    cluster_path: str | None,
    other_path: str,
    remote_volume: str,
    own_name: str,
    volume: str,
    name: str,
) -> JsonObject:
    """Make another cluster the site NAME of VOLUME.

    The command creates the volume there and links the two sites. The files follow in the
    background, and the volume can stay mounted. If the command is interrupted, repeat it.

    \b
    Example:
      dfs site add photos busan --to busan.dfs --as seoul
    """
    from dfs.admin.geo import add_peer
    from dfs.geo.linking import LinkEnd
    from dfs.wire.geo_report import SITE

    async def work(here: "Registry", there: "Registry") -> "VolumeLinks":
        ends = LinkEnd(here, volume, own_name), LinkEnd(there, remote_volume or volume, name)
        return await add_peer(*ends, SITE)

    links = geo.with_both(cluster_path, other_path, work)
    click.echo(f"{name} is a site of volume {volume}, and linked to {links.site}")
    return {"volume": volume, "peer": name}


@site.command()
@cluster_option
@json_result
@geo.other_cluster_options("--with")
@geo.volume_argument
def link(cluster_path: str | None, other_path: str, remote_volume: str, volume: str) -> JsonObject:
    """Link this site to another existing site of VOLUME.

    Sites pass changes on, so more links are needed only to bypass a site that is down. For two
    linked sites, the command renews their credentials and addresses.
    """
    from dfs.admin.geo import link_sites
    from dfs.geo.linking import LinkEnd

    async def work(here: "Registry", there: "Registry") -> str:
        return await link_sites(LinkEnd(here, volume), LinkEnd(there, remote_volume or volume))

    peer = geo.with_both(cluster_path, other_path, work)
    click.echo(f"volume {volume} is linked to {peer}")
    return {"volume": volume, "peer": peer}


@site.command()
@cluster_option
@json_result
@geo.timeout_option
@geo.volume_argument
def sync(cluster_path: str | None, timeout: float, volume: str) -> JsonObject:
    """Exchange all changes with the directly linked sites.

    If replication is paused here, it runs until the command ends.
    """
    from dfs.geo.control import synchronize

    with ProgressLine(f"synchronizing {volume}") as line:
        names = with_registry(
            cluster_path, lambda volumes: synchronize(volumes, volume, timeout, line.update)
        )
    click.echo(f"volume {volume} is in sync with {', '.join(names)}")
    return {"volume": volume, "peers": names}


@site.command()
@cluster_option
@json_result
@click.option(
    "--sites",
    type=click.IntRange(1),
    metavar="N",
    help="Wait for only N other sites. [default: all]",
)
@geo.timeout_option
@geo.volume_argument
def wait(cluster_path: str | None, sites: int | None, timeout: float, volume: str) -> JsonObject:
    """Wait until other sites have all that was written here.

    The data then survives the loss of this site.
    """
    from dfs.wire.geo_report import SITE

    return geo.wait(cluster_path, volume, SITE, sites, timeout)


@site.command()
@cluster_option
@json_option
@geo.volume_argument
@click.argument("rules", nargs=-1, metavar="[PATTERN=ACTION]...")
def policy(cluster_path: str | None, as_json: bool, volume: str, rules: tuple[str, ...]) -> None:
    """Show or replace the rules for future conflicts.

    The first matching rule applies, at all sites. ACTION is `both` (the default), `newest` (the
    other version stays in a snapshot for 30 days) or `union` (the lines of both). A PATTERN
    without a slash matches file names, and any other matches whole paths.

    \b
    Examples:
      dfs site policy photos '*.log=union' '/cache/*=newest'
      dfs site policy photos '*=both'
    """
    from dfs.geo.control import require_site, set_policy

    async def work(volumes: "Registry") -> "VolumeLinks":
        if rules:
            return await set_policy(volumes, volume, rules)
        return require_site(await volumes.find(volume))

    _, current = with_registry(cluster_path, work).policy
    if as_json:
        echo_json([{"pattern": pattern, "action": action} for pattern, action in current])
    else:
        click.echo("\n".join(map("=".join, current)) or "*=both")


@site.command()
@cluster_option
@json_result
@click.option(
    "-f",
    "--force",
    is_flag=True,
    help="Do not wait for changes, and allow other sites to be separated.",
)
@geo.volume_argument
@click.argument("name")
def remove(cluster_path: str | None, volume: str, name: str, force: bool = False) -> JsonObject:
    """End the link to the site NAME, and revoke its access.

    Run the command at each site that is linked to NAME; NAME need not be reachable. With this
    site's own name, the volume keeps its files and becomes an ordinary volume for good.

    The command first exchanges the last changes with a reachable site. It fails if they do not
    arrive within 30 seconds, or if the remaining sites would no longer reach each other.
    """
    from dfs.admin.geo import remove_site
    from dfs.wire.geo_report import SITE

    async def work(volumes: "Registry") -> "VolumeLinks":
        return await remove_site(volumes, volume, name, force=force, warn=warn)

    links = with_registry(cluster_path, work)
    if links.group:
        click.echo(f"volume {volume} is no longer linked to {name}")
        if not links.named(SITE):
            click.echo(f"it remains a site until you run `dfs site remove {volume} {links.site}`")
    else:
        click.echo(f"volume {volume} is no longer a site, and keeps its files")
    return {"volume": volume, "peer": name, "is_site": bool(links.group)}
