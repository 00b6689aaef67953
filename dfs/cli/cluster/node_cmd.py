"""`dfs node`, which sets up a node on this machine and inspects running nodes."""

import os
from functools import partial
from pathlib import Path

import click

from dfs.cli.cluster.disk_cmd import DISK_PATH, allow_directory_option, disk
from dfs.cli.cluster.membership_cmd import list_nodes
from dfs.cli.cluster.stop_cmd import ok_to_stop
from dfs.cli.common.completion import node_names
from dfs.cli.common.invocation import (
    JsonObject,
    cluster_file,
    cluster_option,
    json_option,
    json_result,
    print_result,
    run_async,
)
from dfs.cli.common.spellings import CommandGroup
from dfs.cli.display.progress_line import ProgressLine
from dfs.cli.monitoring.log_level_cmd import node_log_level
from dfs.daemon.datadir import PROGRAMS
from dfs.errors import ConfigError
from dfs.system.vfs import pathcheck
from dfs.version import VERSION

ROLE_OF = {program: role for role, program in PROGRAMS.items()}


@click.group(cls=CommandGroup)
def node() -> None:
    """Set up a node on this machine, and inspect running nodes.

    To add or remove members of the cluster, use `dfs cluster node`.
    """


node.add_command(disk)
node.add_command(ok_to_stop)
node.add_command(list_nodes)
node.add_command(node_log_level)


@node.command("format")
@json_result
@click.option(
    "--cluster-map",
    required=True,
    type=click.Path(path_type=Path, exists=True, dir_okay=False),
    help="The map file that `dfs cluster init --spec` wrote.",
)
@click.option("--name", required=True, help="The name of the node in the cluster map.")
@click.option(
    "--data",
    required=True,
    type=click.Path(path_type=Path, file_okay=False),
    help="The directory of the node (DATA). With --role, the data directory of that daemon.",
)
@click.option(
    "--role",
    type=click.Choice(sorted(PROGRAMS.values())),
    help="Create the data directory of this daemon only.",
)
@click.option(
    "--authority",
    type=click.Path(path_type=Path, exists=True, dir_okay=False),
    metavar="FILE",
    help="Issue the node's credential with this certificate authority file, which `dfs "
    "cluster init --spec` wrote.",
)
@click.option(
    "--new",
    is_flag=True,
    help="Confirm that this node has never served, so that an empty metadata directory may be "
    "created in a cluster that is in use.",
)
@click.option(
    "--join",
    metavar="ADDRESS",
    help="If the cluster has no node of this name, add one whose daemon listens at ADDRESS. "
    "Needs --role.",
)
@click.option(
    "--zone",
    default="",
    help="With --join: the zone of the new node. [default: that of the other nodes on its host, "
    "otherwise a new zone]",
)
@click.option(
    "--host",
    default="",
    help="With --join: the machine of the new node. [default: the host in ADDRESS]",
)
@click.option(
    "--relocate",
    is_flag=True,
    help="With --join: if DATA is empty and the cluster has this node on another host, give up "
    "that disk. A metadata node is replaced by a new member, and a chunkserver gets the new host "
    "and zone.",
)
def format_(
    cluster_map: Path,
    name: str,
    data: Path,
    role: str | None,
    authority: Path | None,
    new: bool,
    join: str | None,
    zone: str,
    host: str,
    relocate: bool,
) -> JsonObject:
    """Create the data directories of a node.

    The command creates DATA/metadata and DATA/chunks, each with a marker file that identifies
    the node, and DATA/map. With --role, it creates DATA itself, with marker and map, for one
    daemon. It is safe to repeat: directories that already belong to this node are not changed.

    A metadata node that has lost its disk must never return empty under its old name. It would
    vote without remembering its earlier votes, and acknowledged changes could be lost. The
    command therefore refuses to create a metadata directory if the cluster is in use and the
    node has a share of the data or was seen running. Pass --new only if the node has never
    served.

    With --join, the command fetches the current map from the cluster, using the cluster.json
    and credential.pem next to the given map. A node that is added in this way receives its
    share of the data after it has been up for a minute.

    \b
    Example:
      dfs node format --cluster-map /etc/dfs/map --name node2 --data /var/lib/dfs/node2
    """
    import trio

    from dfs.admin.access.node_credentials import for_requests, issue, store, store_role
    from dfs.admin.local import ClusterDir, format_data, format_node
    from dfs.admin.membership.self_join import JoiningNode, find_map
    from dfs.admin.nodes import endpoint, served_before
    from dfs.auth.authority import read
    from dfs.cluster.forks import GUIDE
    from dfs.cluster.map import METADATA
    from dfs.daemon.datadir import DIRECTORIES, MARKER, read_map

    if relocate and not (join and host):
        raise click.UsageError("--relocate needs --join and --host")
    if join is None:
        cluster = read_map(cluster_map)
    elif role is None:
        raise click.UsageError("--join applies to one daemon: select it with --role")
    else:
        who = JoiningNode(name, ROLE_OF[role], join, zone, host, relocate)
        cluster = run_async(find_map, cluster_map, data, who)
    member = next((n for n in cluster.nodes if n.name == name), None)
    if member is None:
        names = ", ".join(n.name for n in cluster.nodes)
        raise ConfigError(f"{cluster_map} has no node {name}; it has {names}")
    wants_metadata = role in (None, PROGRAMS[METADATA]) and bool(member.metadata_addr)
    directory = data / DIRECTORIES[METADATA] if role is None else data
    if wants_metadata and not new and not pathcheck.exists(directory / MARKER):
        own = None if authority is None else for_requests(issue(read(authority), member))

        async def ask() -> str:
            local = ClusterDir.of_file(cluster_map)
            async with endpoint(cluster, local) as rpc, endpoint(cluster, local, own) as as_node:
                return await served_before(rpc, cluster, member, as_node)

        holder = trio.run(ask)
        if holder:
            raise ConfigError(
                f"{directory} is empty, but {holder} reports that the cluster is in use. If "
                f"{name} has served before and lost its disk, it must not return empty under this "
                "name. Replace it with `dfs cluster node replace`; if most nodes are lost, run "
                f"`dfs cluster recover` on a survivor ({GUIDE}). If it never served, pass --new"
            )
    around = next(path for path in (data, *data.absolute().parents) if pathcheck.exists(path))
    owner = around.stat().st_uid
    if role is None:
        made = format_node(data, cluster, member)
    else:
        made = format_data(data, cluster, member, ROLE_OF[role])
    if authority is not None:
        credentials = issue(read(authority), member)
        if role is None:
            store(data, credentials)
        else:
            store_role(data, ROLE_OF[role], credentials)
    for path in made:
        click.echo(f"made {path}")
    if made and owner and os.geteuid() == 0:
        click.echo(
            f"{data} is owned by root, but its parent directory is owned by user {owner}: "
            f"if the node runs as that user, run chown -R {owner} {data}",
            err=True,
        )
    if not made:
        click.echo(f"{data} is already formatted for {name}")
    return {"node": name, "created": [str(path) for path in made]}


@node.command()
@json_result
@click.option(
    "--dir",
    "directory",
    type=click.Path(path_type=Path, file_okay=False),
    help="Keep all files in this directory and start the node as `dfs cluster up` does, "
    "without systemd.",
)
@click.option(
    "--insecure-listen-any",
    "allow",
    is_flag=True,
    help="When joining without an invitation: let the daemons listen on the network although "
    "the cluster has no authentication.",
)
@click.option("--cluster-id", default="", metavar="HEX", help="The ID of the cluster at ADDRESS.")
@click.option(
    "--disk",
    "disk_path",
    type=DISK_PATH,
    metavar="PATH",
    help="Keep the chunks of NAME on the empty disk that is mounted here.",
)
@allow_directory_option
@click.argument("name")
@click.argument("seeds", nargs=-1, metavar="[INVITATION | ADDRESS...]")
def join(
    directory: Path | None,
    allow: bool,
    cluster_id: str,
    disk_path: Path | None,
    allow_directory: bool,
    name: str,
    seeds: tuple[str, ...],
) -> JsonObject:
    """Set up this machine as node NAME, and start it.

    NAME must already be a member of the cluster. `dfs cluster apply` prints the complete
    command. An INVITATION works once and expires after an hour; `dfs cluster invite NAME`
    issues another. For a cluster without authentication, give the ADDRESS of any metadata node
    instead. ADDRESS is not needed if the cluster files are already on this machine.

    Without --dir, run the command as root. It writes the cluster files to /etc/dfs and the data
    to /var/lib/dfs/NAME, and systemd runs the daemons as the user dfs. The command creates the
    user, directories and units if they are missing. It is safe to repeat.
    """

    from dfs.admin.membership.join import join as join_cluster
    from dfs.admin.storage.disks import attach_before_join

    with ProgressLine(f"setting up {name}"):
        if disk_path is not None:
            attach = partial(attach_before_join, allow_directory=allow_directory)
            run_async(attach, name, disk_path, directory)
        run_async(
            partial(
                join_cluster, name, seeds, cluster_id=cluster_id, directory=directory, allow=allow
            )
        )
    return {"node": name}


@node.command()
@json_result
def setup() -> JsonObject:
    """Update this machine's systemd units and mount helpers.

    Run the command as root after you upgrade dfs. Running daemons keep the old version until
    you restart them. Overrides made with `systemctl edit` are kept. On a new machine, `dfs
    cluster init --machines` and `dfs node join` do this step for you.
    """

    from dfs.admin.machine import prepare

    run_async(partial(prepare, renew=True))
    click.echo(
        "this machine is ready; running daemons switch to this version at `systemctl restart`"
    )
    return {"version": VERSION}


@node.command()
@click.argument("name", metavar="[NODE]", required=False, shell_complete=node_names)
@click.option("--run", "action", metavar="WORKER", help="Start a pass of this worker on NODE now.")
@click.option("--pause", metavar="WORKER", help="Pause this worker on NODE after its current step.")
@click.option("--resume", metavar="WORKER", help="Resume this worker on NODE.")
@cluster_option
@json_option
@click.pass_context
def workers(
    ctx: click.Context,
    name: str | None,
    action: str | None,
    pause: str | None,
    resume: str | None,
    cluster_path: str | None,
    as_json: bool,
) -> None:
    """List or control the background workers of nodes.

    For NODE, or for every node, the command shows the state, progress, rate and last error of
    each worker. A paused worker stays paused until it is resumed or run, or until its daemon
    restarts. The exit status is 1 if a daemon does not answer.

    \b
    Examples:
      dfs node workers
      dfs node workers node1 --run scrub
    """
    from dfs.cli.monitoring import workers as listing

    file = cluster_file(cluster_path)
    wanted = [(w, a) for w, a in ((action, "run"), (pause, "pause"), (resume, "resume")) if w]
    if not wanted:
        ctx.exit(0 if listing.show(file, name, as_json=as_json) else 1)
    if name is None or len(wanted) > 1:
        raise click.UsageError("give a NODE and exactly one of --run, --pause and --resume")
    print_result(partial(listing.control, file, name, *wanted[0]), as_json=as_json)


@node.command()
@click.argument("name", metavar="[NODE]", required=False, shell_complete=node_names)
@cluster_option
@json_option
def members(name: str | None, cluster_path: str | None, as_json: bool) -> None:
    """Show which nodes are alive according to gossip.

    The command shows the view of NODE, or of the first node that answers. The views of
    different nodes may differ for a few seconds. Liveness determines which replica is contacted
    first and when hints are delivered. It does not change where data is placed.
    """
    from dfs.cli.monitoring.gossip import show_members

    show_members(cluster_file(cluster_path), name, as_json=as_json)
