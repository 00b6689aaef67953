"""`dfs cluster node`: stage changes of a cluster's members."""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

import click

from dfs.cli.completion import node_names
from dfs.cli.context import cluster_file, cluster_option, patience
from dfs.cli.context import run as run_async
from dfs.errors import ConfigError

if TYPE_CHECKING:
    from dfs.cluster.edits import Edit
    from dfs.cluster.map import ClusterMap

F = TypeVar("F", bound=Callable[..., Any])


@click.group()
def node() -> None:
    """Change who is in the cluster: stage changes, look at the plan, apply.

    \b
      dfs cluster node add node4 node5
      dfs cluster plan
      dfs cluster apply --epoch 2
    """


def _description(*, zone: str, rack: str, weight: str) -> Callable[[F], F]:
    """The options that describe a new node; the arguments say what some of them are by default."""
    options = (
        click.option(
            "--metadata",
            metavar="ADDRESS",
            help="Where its metadata node listens: tcp://HOST:PORT or unix:///PATH. "
            "[default: free ports on a local cluster; no metadata if only --chunk is given]",
        ),
        click.option(
            "--chunk", metavar="ADDRESS", help="Likewise, for its chunkserver; no chunks without."
        ),
        click.option("--zone", help=f"Failure domain. [default: {zone}]"),
        click.option(
            "--rack", default="", help=f"Failure domain within the zone. [default: {rack}]"
        ),
        click.option(
            "--host",
            help="Failure domain within the rack. [default: the host of its address; "
            "host-NAME if ports are chosen]",
        ),
        click.option(
            "--weight",
            type=click.FloatRange(0.0),
            help="Capacity in each role, in the unit of the other nodes' weights: its share of "
            f"the data is in proportion. [default: {weight}]",
        ),
    )

    def describe(command: F) -> F:
        for option in reversed(options):
            command = option(command)
        return command

    return describe


@node.command()
@cluster_option
@_description(
    zone="that of the other nodes on its host; else, if ports are chosen, the zone with the least "
    "capacity; else a zone of its own, NAME",
    rack="that of the other nodes on its host",
    weight="1",
)
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
def add(
    cluster_path: str | None, names: tuple[str, ...], weight: float | None, **given: Any
) -> None:
    """Stage new nodes.

    On a local cluster their ports are chosen; elsewhere give addresses, for one node at a time.
    """
    from dfs.admin.members import new_node
    from dfs.cluster.change import Add

    file = cluster_file(cluster_path)
    if len(names) > 1 and (given["metadata"] or given["chunk"]):
        raise ConfigError("add one node at a time when you give addresses")
    weights = (1.0, 1.0) if weight is None else (weight, weight)

    def make(cluster: "ClusterMap", staged: "Sequence[Edit]") -> "list[Edit]":
        edits: list[Edit] = []
        for name in names:
            new = new_node(file, cluster, [*staged, *edits], name, weights=weights, **given)
            edits.append(Add(new))
        return edits

    _stage(file, make)


@node.command()
@cluster_option
@click.argument("name", shell_complete=node_names)
def drain(cluster_path: str | None, name: str) -> None:
    """Stage that NAME gives away all it has, and stays a member."""
    from dfs.cluster.change import Drain

    _stage(cluster_file(cluster_path), lambda *_: [Drain(name)])


@node.command()
@cluster_option
@click.option(
    "--weight", default=0.0, help="Capacity in each role. [default: the mean of the others]"
)
@click.argument("name", shell_complete=node_names)
def undrain(cluster_path: str | None, name: str, weight: float) -> None:
    """Stage that NAME, once drained, takes its share again."""
    from dfs.cluster.change import Undrain

    _stage(cluster_file(cluster_path), lambda *_: [Undrain(name, weight)])


@node.command()
@cluster_option
@click.argument("name", shell_complete=node_names)
def remove(cluster_path: str | None, name: str) -> None:
    """Stage that NAME, alive or dead, leaves for ever.

    Others take over from the copies that are left; then the id of NAME is banned.
    """
    from dfs.cluster.change import Remove

    _stage(cluster_file(cluster_path), lambda *_: [Remove(name)])


@node.command()
@cluster_option
@_description(
    zone="that of the other nodes on its host, or else of OLD",
    rack="likewise, unless --zone is another zone",
    weight="that of OLD; if it is drained, the mean of the others",
)
@click.argument("old", shell_complete=node_names)
@click.argument("new")
def replace(
    cluster_path: str | None, old: str, new: str, weight: float | None, **given: Any
) -> None:
    """Stage that the new node NEW takes the place of OLD, which leaves for ever.

    For a lost disk: a node must not come back empty under its old name.
    On a local cluster the ports of NEW are chosen; elsewhere give addresses.
    """
    from dfs.admin.members import new_node
    from dfs.cluster.change import Replace
    from dfs.cluster.edits import replacement_weights

    file = cluster_file(cluster_path)
    if old == new:
        raise ConfigError(
            "give the new node a different name: directories of the old node may still exist"
        )

    def make(cluster: "ClusterMap", staged: "Sequence[Edit]") -> "list[Edit]":
        like = next((n for n in cluster.nodes if n.name == old), None)
        weights = replacement_weights(cluster, old) if weight is None else (weight, weight)
        made = new_node(file, cluster, staged, new, weights=weights, like=like, **given)
        return [Replace(old, made)]

    _stage(file, make)


@node.command()
@cluster_option
@click.option("--metadata", metavar="ADDRESS", help="Where its metadata node is to listen.")
@click.option("--chunk", metavar="ADDRESS", help="Likewise, for its chunkserver.")
@click.argument("name", shell_complete=node_names)
def address(cluster_path: str | None, metadata: str | None, chunk: str | None, name: str) -> None:
    """Stage that NAME, with all its data, has other addresses; one node at a time.

    Once that is applied its daemons, if they run, start again by themselves and listen there.

    \b
    Example:
      dfs cluster node address node2 --metadata tcp://10.0.0.12:7401 --chunk tcp://10.0.0.12:7402
    """
    from dfs.cluster.change import SetAddress

    if not (metadata or chunk):
        raise click.UsageError("give --metadata ADDRESS, --chunk ADDRESS, or both")
    edit = SetAddress(name, metadata or "", chunk or "")
    _stage(cluster_file(cluster_path), lambda *_: [edit])


@node.command()
@cluster_option
@click.option("--role", type=click.Choice(["metadata", "chunk"]), required=True)
@click.argument("name", shell_complete=node_names)
@click.argument("weight", type=click.FloatRange(0.0))
def weight(cluster_path: str | None, role: str, name: str, weight: float) -> None:
    """Stage another capacity of NAME in one role."""
    from dfs.cluster.change import SetWeight

    _stage(cluster_file(cluster_path), lambda *_: [SetWeight(name, role, weight)])


@node.command()
@cluster_option
@click.option("--zone", help="The new zone. [default: unchanged]")
@click.option("--rack", help="The new rack. [default: unchanged]")
@click.option("--host", help="The new name of the machine. [default: unchanged]")
@click.option(
    "--by-host",
    is_flag=True,
    help="Instead of NAME: put all nodes that share a host into one zone and rack.",
)
@click.argument("names", nargs=-1, metavar="[NAME]...", shell_complete=node_names)
def place(
    cluster_path: str | None, by_host: bool, names: tuple[str, ...], **labels: str | None
) -> None:
    """Stage other failure domains for nodes.

    Copies are placed by these labels, so applying the change moves data.

    \b
    Examples:
      dfs cluster node place --zone north --rack r2 node4 node5
      dfs cluster node place --by-host
    """
    from dfs.admin.members import place_by_host
    from dfs.cluster.edits import SetDomains

    labelled = any(label is not None for label in labels.values())
    file = cluster_file(cluster_path)
    if by_host and not (names or labelled):
        _stage(file, lambda cluster, _staged: place_by_host(cluster))
    elif names and labelled and not by_host:
        _stage(file, lambda *_: [SetDomains(name, **labels) for name in names])
    else:
        raise click.UsageError("give NAME with --zone, --rack or --host, or give only --by-host")


@node.command()
@cluster_option
def staged(cluster_path: str | None) -> None:
    """Show what is staged."""
    from dfs.cli.members import show_staged

    run_async(show_staged, cluster_file(cluster_path))


@node.command()
@cluster_option
def reset(cluster_path: str | None) -> None:
    """Drop what is staged."""
    from dfs.admin.members import membership

    async def work() -> int:
        async with membership(cluster_file(cluster_path), patience()) as (_, members):
            return await members.reset()

    click.echo("discarded the staged changes" if run_async(work) else "nothing was staged")


def _stage(file: Any, make: Any) -> None:
    from dfs.cli.members import stage

    run_async(stage, file, make)
