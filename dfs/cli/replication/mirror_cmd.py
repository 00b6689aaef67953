"""`dfs mirror`, which manages read-only copies of volumes in other clusters."""

from typing import TYPE_CHECKING

import click

from dfs.base.formatting import local_time
from dfs.cli.common.invocation import JsonObject, cluster_option, json_result, warn
from dfs.cli.common.registry import with_registry
from dfs.cli.common.spellings import CommandGroup
from dfs.cli.display.progress_line import ProgressLine
from dfs.cli.replication import geo
lazy from dfs.admin.promotion import refuse_beside_source
lazy from dfs.geo.peer_connection import connect_to_peer

if TYPE_CHECKING:
    from dfs.client.registry import Registry


@click.group(cls=CommandGroup, commands=[geo.status, geo.pause, geo.resume])
def mirror() -> None:
    """Keep a read-only copy of a volume in another cluster.

    A mirror follows its source within seconds. It is always crash-consistent, so a database can
    fail over to it. Writes at the source never wait for the mirror.
    """


@mirror.command()
@cluster_option
@json_result
@geo.other_cluster_options("--to")
@geo.own_name_option
@click.option(
    "--overwrite",
    is_flag=True,
    help="Use an existing copy in the other cluster, such as a received backup. Its contents are "
    "saved as a snapshot, and only the difference is transferred.",
)
@geo.volume_argument
@click.argument("name", default="remote")
def add(
    cluster_path: str | None,
    other_path: str,
    remote_volume: str,
    own_name: str,
    overwrite: bool,
    volume: str,
    name: str,
) -> JsonObject:
    """Create the mirror NAME of VOLUME in another cluster.

    The default name is `remote`. The files follow in the background, and the volume can stay
    mounted. Repeating the command renews the credentials and addresses of the link.

    \b
    Example:
      dfs mirror add pgdata busan --to busan.dfs --as seoul
    """
    from dfs.admin.geo import add_peer
    from dfs.geo.linking import LinkEnd
    from dfs.wire.geo_report import MIRROR

    async def work(here: "Registry", there: "Registry") -> None:
        ends = LinkEnd(here, volume, own_name), LinkEnd(there, remote_volume or volume, name)
        await add_peer(*ends, MIRROR, overwrite=overwrite)

    geo.with_both(cluster_path, other_path, work)
    click.echo(f"{name} is a mirror of volume {volume}")
    return {"volume": volume, "peer": name}


@mirror.command()
@cluster_option
@json_result
@geo.timeout_option
@geo.volume_argument
def wait(cluster_path: str | None, timeout: float, volume: str) -> JsonObject:
    """Wait until the mirrors have all that was written so far."""
    from dfs.wire.geo_report import MIRROR

    return geo.wait(cluster_path, volume, MIRROR, None, timeout)


@mirror.command()
@cluster_option
@json_result
@click.option(
    "-f",
    "--force",
    is_flag=True,
    help="Do not ask the source. If it is writable, the two volumes diverge until you demote one.",
)
@geo.volume_argument
def promote(cluster_path: str | None, volume: str, force: bool = False) -> JsonObject:
    """Fail over: make this cluster's mirror writable.

    The command refuses while the source is reachable and writable, so demote a running source
    first. It cannot stop the programs of a source that is only cut off.
    """
    from dfs.geo import linking
    from dfs.geo.control import own_error
    from dfs.geo.settings import require_links

    async def work(volumes: "Registry") -> tuple[bool, str, int | None]:
        info = await volumes.find(volume)
        paused = require_links(info).paused
        if not force:
            await refuse_beside_source(volumes, volume, connect_to_peer)
        error = await own_error(volumes, info)
        return paused, error, await linking.promote(volumes, volume)

    with ProgressLine(f"promoting {volume}"):
        paused, error, time = with_registry(cluster_path, work)
    if error:
        warn(f"the mirror may be incomplete: {error}")
    state = "" if time is None else f", with the state of {local_time(time)}"
    click.echo(f"volume {volume} is writable here{state}")
    if paused:
        click.echo(f"replication stays paused until you run `dfs mirror resume {volume}`", err=True)
    return {"volume": volume, "time_ns": time, "paused": paused}


@mirror.command()
@cluster_option
@json_result
@geo.volume_argument
@click.argument("name", default="")
def demote(cluster_path: str | None, volume: str, name: str) -> JsonObject:
    """Make this cluster's volume follow its former mirror NAME.

    NAME is needed only if the volume has several mirrors. No client may have the volume open
    for writing. If its contents differ from those of NAME, they are saved as a snapshot
    `before-mirror-TIME` before they are replaced.
    """
    from dfs.geo import linking

    source = with_registry(cluster_path, lambda volumes: linking.demote(volumes, volume, name))
    click.echo(f"volume {volume} is a read-only mirror of {source}")
    return {"volume": volume, "peer": source}


@mirror.command()
@cluster_option
@json_result
@geo.volume_argument
@click.argument("name", default="")
def remove(cluster_path: str | None, volume: str, name: str) -> JsonObject:
    """End the link to the mirror or source NAME.

    Run the command at both ends; the other end need not be reachable. The mirror keeps its
    files and becomes an ordinary volume. NAME is needed only if there are several links.
    """
    from dfs.admin.geo import remove_mirror

    peer = with_registry(cluster_path, lambda volumes: remove_mirror(volumes, volume, name))
    click.echo(f"volume {volume} is no longer linked to {peer}")
    return {"volume": volume, "peer": peer}
