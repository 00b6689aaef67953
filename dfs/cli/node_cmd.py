"""`dfs node`: prepare a node on its machine; list and steer what it does in the background."""

import os
from pathlib import Path

import click

from dfs.cli.completion import node_names
from dfs.cli.context import cluster_file, cluster_option, json_option
from dfs.datadir import PROGRAMS
from dfs.errors import ConfigError

ROLE_OF = {program: role for role, program in PROGRAMS.items()}


@click.group()
def node() -> None:
    """Prepare the data directories of a node, list and steer its background loops."""


@node.command("format")
@click.option(
    "--cluster-map",
    required=True,
    type=click.Path(path_type=Path, exists=True, dir_okay=False),
    help="The map that `dfs cluster init --spec` made.",
)
@click.option("--name", required=True, help="The node's name in the map.")
@click.option(
    "--data",
    required=True,
    type=click.Path(path_type=Path, file_okay=False),
    help="The node's directory; with --role, the data directory of that role itself.",
)
@click.option(
    "--role",
    type=click.Choice(sorted(PROGRAMS.values())),
    help="Make the data directory of one daemon only.",
)
@click.option(
    "--authority",
    type=click.Path(path_type=Path, exists=True, dir_okay=False),
    metavar="FILE",
    help="Give the node a credential, with what `dfs cluster init --secure` made.",
)
@click.option(
    "--new",
    is_flag=True,
    help="Make a metadata directory although the cluster is in use; see below.",
)
@click.option(
    "--join",
    metavar="ADDRESS",
    help="If the cluster has no node NAME, have it take one in whose daemon listens here.",
)
@click.option("--zone", default="", help="With --join: failure domain. [default: see below]")
@click.option(
    "--host", default="", help="With --join: the machine it is on. [default: the host of ADDRESS]"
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
) -> None:
    """Make DATA/metadata and DATA/chunks, with their markers, and DATA/map.

    With --role make DATA, with its marker and map, for one daemon of the node.

    Harmless to repeat: directories that belong to this node already stay as they are.

    A metadata node that has served and lost its disk must not come back empty under its old name:
    it would vote without remembering its promises, and acknowledged changes could be lost. So an
    empty metadata directory is refused while the cluster is in use and the node has a share in it
    or was seen running, unless --new says that this node has never served.

    With --join, which needs --role, the cluster is asked for its newest map, by the cluster.json
    and credential.pem beside the given one. A node that it takes in gets its share of the data once
    it was up for a minute. Without --zone it is where others of its host are, else in a zone of its
    own.
    """
    import trio

    from dfs.admin.local import ClusterDir, format_data, format_node
    from dfs.admin.newcomers import Newcomer, find_map
    from dfs.admin.nodes import endpoint, served_before
    from dfs.admin.papers import issue, store, store_role
    from dfs.authority import read
    from dfs.cli.context import run
    from dfs.cluster.forks import GUIDE
    from dfs.cluster.map import METADATA
    from dfs.datadir import DIRECTORIES, MARKER, read_map

    if join is None:
        cluster = read_map(cluster_map)
    elif role is None:
        raise click.UsageError("--join applies to one daemon: select it with --role")
    else:
        who = Newcomer(name, ROLE_OF[role], join, zone, host)
        cluster = run(find_map, cluster_map, data, who)
    member = next((n for n in cluster.nodes if n.name == name), None)
    if member is None:
        names = ", ".join(n.name for n in cluster.nodes)
        raise ConfigError(f"{cluster_map} has no node {name}; it has {names}")
    wants_metadata = role in (None, PROGRAMS[METADATA]) and bool(member.metadata_addr)
    directory = data / DIRECTORIES[METADATA] if role is None else data
    if wants_metadata and not new and not (directory / MARKER).exists():

        async def ask() -> str:
            async with endpoint(cluster, ClusterDir.of_file(cluster_map)) as rpc:
                return await served_before(rpc, cluster, member)

        holder = trio.run(ask)
        if holder:
            raise ConfigError(
                f"{directory} is empty, but {holder} reports that the cluster is in use. If "
                f"{name} has served before and lost its disk, it must not return empty under this "
                "name. Replace it with `dfs cluster node replace`; if most nodes are lost, run "
                f"`dfs cluster recover` on a survivor ({GUIDE}). If it never served, pass --new"
            )
    around = next(path for path in (data, *data.absolute().parents) if path.exists())
    owner = around.stat().st_uid
    if role is None:
        made = format_node(data, cluster, member)
    else:
        made = format_data(data, cluster, member, ROLE_OF[role])
    if authority is not None:
        papers = issue(read(authority), member)
        if role is None:
            store(data, papers)
        else:
            store_role(data, ROLE_OF[role], papers)
    for path in made:
        click.echo(f"made {path}")
    if made and owner and os.geteuid() == 0:
        click.echo(
            (
                f"{data} is owned by root, but its parent directory is owned by user {owner}: "
                f"if the node runs as that user, run chown -R {owner} {data}"
            ),
            err=True,
        )
    if not made:
        click.echo(f"{data} is already formatted for {name}")


@node.command()
@click.option(
    "--dir",
    "directory",
    type=click.Path(path_type=Path, file_okay=False),
    help="Keep all of it in DIR and start it as `dfs cluster up` does, without systemd.",
)
@click.option(
    "--insecure-listen-any",
    "allow",
    is_flag=True,
    help="Without an invitation: let its daemons listen although nothing asks for credentials.",
)
@click.option("--cluster-id", default="", metavar="HEX", help="Which cluster is at ADDRESS.")
@click.argument("name")
@click.argument("seeds", nargs=-1, metavar="[INVITATION | ADDRESS...]")
def join(
    directory: Path | None, allow: bool, cluster_id: str, name: str, seeds: tuple[str, ...]
) -> None:
    """Make this machine the node NAME that the cluster has taken in, and start it.

    `dfs cluster apply` prints the command. An INVITATION works once and for an hour; `dfs cluster
    invite NAME` gives another. ADDRESS is that of any metadata node of a cluster that asks for no
    credentials, and not needed where the cluster's files are already.

    As root: the cluster's files go to /etc/dfs, the data to /var/lib/dfs/NAME, and systemd runs the
    daemons, as user dfs. What is missing of that is made. Harmless to repeat.
    """
    from functools import partial

    from dfs.admin.join import join as join_cluster
    from dfs.cli.context import run

    run(partial(join_cluster, name, seeds, cluster_id=cluster_id, directory=directory, allow=allow))


@node.command()
def setup() -> None:
    """Bring this machine's units and links up to date with this version of dfs.

    As root, after an upgrade; what runs goes on until it is restarted. `dfs cluster init
    --machines` and `dfs node join` do that on a new machine. What you have changed by `systemctl
    edit` stays.
    """
    from functools import partial

    from dfs.admin.machine import prepare
    from dfs.cli.context import run

    run(partial(prepare, renew=True))
    click.echo(
        "this machine is ready; running daemons switch to this version at `systemctl restart`"
    )


@node.command()
@click.argument("name", metavar="[NODE]", required=False, shell_complete=node_names)
@click.option("--run", "action", metavar="WORKER", help="Begin a round of this loop of NODE now.")
@click.option("--pause", metavar="WORKER", help="Stop it between two steps, until it is resumed.")
@click.option("--resume", metavar="WORKER", help="Let it go on.")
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
    """List the background loops of NODE, or of every node: state, progress, rate, last error.

    A paused loop stays paused until it is resumed, run, or its daemon restarts. Exit status 1 if a
    daemon does not answer.
    """
    from dfs.cli import workers as listing

    file = cluster_file(cluster_path)
    wanted = [(w, a) for w, a in ((action, "run"), (pause, "pause"), (resume, "resume")) if w]
    if not wanted:
        ctx.exit(0 if listing.show(file, name, as_json=as_json) else 1)
    if name is None or len(wanted) > 1:
        raise click.UsageError("give a NODE and exactly one of --run, --pause and --resume")
    listing.steer(file, name, *wanted[0])


@node.command()
@click.argument("name", metavar="[NODE]", required=False, shell_complete=node_names)
@cluster_option
@json_option
def members(name: str | None, cluster_path: str | None, as_json: bool) -> None:
    """Show who is alive as NODE, or the first node that answers, has it from the gossip.

    Other nodes may see it differently for some seconds. Liveness changes nothing about where data
    belongs; it decides who is asked first and when hints are delivered.
    """
    from dfs.cli.gossip import show_members

    show_members(cluster_file(cluster_path), name, as_json=as_json)
