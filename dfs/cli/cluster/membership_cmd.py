"""`dfs cluster node` and `dfs cluster copies`, which stage changes to a cluster."""

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, TypedDict, Unpack

import click

from dfs.cli.common.completion import node_names
from dfs.cli.common.invocation import (
    JsonObject,
    cluster_file,
    cluster_option,
    json_option,
    json_result,
    quorum_timeout,
    run_async,
)
from dfs.cli.common.spellings import CommandGroup
from dfs.errors import ConfigError

if TYPE_CHECKING:
    from dfs.cli.cluster.membership_output import MakeEdits
    from dfs.cluster.changes.edits import Edit
    from dfs.cluster.map import ClusterMap, ClusterNode


class _NodeOptions(TypedDict):
    """The options that give the addresses and failure domains of a new node."""

    metadata: str | None
    chunk: str | None
    zone: str | None
    rack: str
    host: str | None


@click.group(cls=CommandGroup)
def node() -> None:
    """Stage changes to the members of the cluster.

    These commands only stage a change. Review the staged changes with `dfs cluster plan`, then
    carry them out with `dfs cluster apply`.

    \b
    Example:
      dfs cluster node add node4 node5
      dfs cluster plan
      dfs cluster apply --epoch 2
    """


@node.command("list")
@cluster_option
@json_option
def list_nodes(cluster_path: str | None, as_json: bool) -> None:
    """List the members of the cluster and their addresses.

    `dfs cluster status` shows which of them are up.
    """
    from dfs.cli.cluster.membership_output import show_nodes

    run_async(show_nodes, cluster_file(cluster_path), as_json)


_MACHINE = click.option(
    "--machine",
    is_flag=True,
    help="Include all nodes and disks on the machine of NAME, which may also be a host label.",
)


def _description[F: Callable[..., object]](
    *, zone: str, rack: str, weight: str
) -> Callable[[F], F]:
    """Add the options that describe a new node.  The arguments are defaults for the help."""
    options = (
        click.option(
            "--metadata",
            metavar="ADDRESS",
            help="Address of the node's metadata daemon: tcp://HOST:PORT or unix:///PATH. "
            "[default: a free port on a local cluster; no metadata daemon if only "
            "--chunk is given]",
        ),
        click.option(
            "--chunk",
            metavar="ADDRESS",
            help="Address of the node's chunkserver. [default: a free port on a local "
            "cluster; no chunkserver if only --metadata is given]",
        ),
        click.option("--zone", help=f"Zone, the largest failure domain. [default: {zone}]"),
        click.option(
            "--rack",
            default="",
            help=f"Rack, the failure domain within the zone. [default: {rack}]",
        ),
        click.option(
            "--host",
            help="Machine, the failure domain within the rack. [default: the host in the "
            "address; host-NAME if dfs chooses the ports]",
        ),
        click.option(
            "--weight",
            type=click.FloatRange(0.0),
            help="Capacity in each role, relative to the weights of the other nodes. The "
            f"node's share of the data is proportional to it. [default: {weight}]",
        ),
    )

    def describe(command: F) -> F:
        for option in reversed(options):
            command = option(command)
        return command

    return describe


@node.command()
@cluster_option
@json_result
@_description(
    zone=(
        "that of the other nodes on its host; otherwise the zone with the least capacity if "
        "dfs chooses the ports; otherwise a new zone called NAME"
    ),
    rack="that of the other nodes on its host",
    weight="for chunks, proportional to the size of its disk; for metadata, the mean",
)
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
def add(
    cluster_path: str | None,
    names: tuple[str, ...],
    weight: float | None,
    **given: Unpack[_NodeOptions],
) -> JsonObject:
    """Stage the addition of new nodes.

    On a local cluster, dfs chooses the ports. Otherwise give the addresses, and add one node
    per command.

    \b
    Examples:
      dfs cluster node add node4 node5
      dfs cluster node add node4 --metadata tcp://10.0.0.4:7401 --chunk tcp://10.0.0.4:7402
    """
    from dfs.admin.membership.members import new_node
    from dfs.cluster.changes.edits import Add, replacement_weights

    file = cluster_file(cluster_path)
    if len(names) > 1 and (given["metadata"] or given["chunk"]):
        raise ConfigError("add one node at a time when you give addresses")
    by_size = weight is None

    def make(cluster: "ClusterMap", staged: "Sequence[Edit]") -> "list[Edit]":
        edits: list[Edit] = []
        weights = replacement_weights(cluster, "") if weight is None else (weight, weight)
        for name in names:
            new = new_node(
                file, cluster, [*staged, *edits], name, weights=weights, by_size=by_size, **given
            )
            edits.append(Add(new))
        return edits

    return _stage(file, make)


@node.command()
@cluster_option
@json_result
@_MACHINE
@click.argument("name", shell_complete=node_names)
def drain(cluster_path: str | None, machine: bool, name: str) -> JsonObject:
    """Stage moving all data off node NAME.

    The node stays a member. `dfs cluster node undrain` reverses the change.
    """
    from dfs.cluster.changes.edits import Drain

    return _stage_each(cluster_path, name, machine, Drain, _has_weight)


@node.command()
@cluster_option
@json_result
@click.option(
    "--weight",
    default=0.0,
    help="Capacity in each role. [default: the mean weight of the other nodes]",
)
@_MACHINE
@click.argument("name", shell_complete=node_names)
def undrain(cluster_path: str | None, machine: bool, name: str, weight: float) -> JsonObject:
    """Stage moving data back onto the drained node NAME."""
    from dfs.cluster.changes.edits import Undrain

    return _stage_each(
        cluster_path,
        name,
        machine,
        partial(Undrain, weight=weight),
        lambda member: not _has_weight(member),
    )


@node.command()
@cluster_option
@json_result
@_MACHINE
@click.option(
    "--lost",
    is_flag=True,
    help="Do not wait for its daemons that are down. Data that has no other replica is lost.",
)
@click.argument("name", shell_complete=node_names)
def remove(cluster_path: str | None, machine: bool, lost: bool, name: str) -> JsonObject:
    """Stage the permanent removal (decommissioning) of node NAME.

    The node may be up or down. The other nodes re-replicate its data from the remaining
    replicas. Its node ID is then banned, so it cannot rejoin.
    """
    from dfs.cluster.changes.edits import Remove

    return _stage_each(cluster_path, name, machine, Remove, lambda _: True, lost=lost)


@node.command()
@cluster_option
@json_result
@_description(
    zone="that of the other nodes on its host, otherwise that of OLD",
    rack="chosen like the zone, unless --zone names a different zone",
    weight="for chunks, proportional to the size of its disk; for metadata, that of OLD",
)
@click.option(
    "--same-name",
    is_flag=True,
    help="Allow NEW to have the name of OLD, as a pod must. It is still a new node with a new ID, "
    "and needs empty data directories.",
)
@click.argument("old", shell_complete=node_names)
@click.argument("new")
def replace(
    cluster_path: str | None,
    old: str,
    new: str,
    weight: float | None,
    same_name: bool,
    **given: Unpack[_NodeOptions],
) -> JsonObject:
    """Stage the replacement of node OLD by a new node NEW.

    OLD is removed permanently. Use this command after a disk is lost, because a node must never
    return empty under its old name. On a local cluster, dfs chooses the ports of NEW. Otherwise
    give its addresses.

    \b
    Example:
      dfs cluster node replace node2 node4
    """
    from dfs.admin.membership.members import new_node
    from dfs.cluster.changes.edits import Replace, replacement_weights

    file = cluster_file(cluster_path)
    if old == new and not same_name:
        raise ConfigError(
            "give the new node a different name: directories of the old node may still exist"
        )

    def make(cluster: "ClusterMap", staged: "Sequence[Edit]") -> "list[Edit]":
        like = next((n for n in cluster.nodes if n.name == old), None)
        weights = replacement_weights(cluster, old) if weight is None else (weight, weight)
        made = new_node(
            file, cluster, staged, new, weights=weights, like=like, by_size=weight is None, **given
        )
        return [Replace(old, made)]

    return _stage(file, make)


@node.command()
@cluster_option
@json_result
@click.option("--metadata", metavar="ADDRESS", help="New address of the node's metadata daemon.")
@click.option("--chunk", metavar="ADDRESS", help="New address of the node's chunkserver.")
@click.option(
    "--dir",
    "directory",
    type=click.Path(path_type=Path, exists=True, file_okay=False),
    help="The directory of this machine's nodes, while the cluster is down. [default: that of the"
    " selected cluster]",
)
@click.argument("name", shell_complete=node_names)
def address(
    cluster_path: str | None,
    metadata: str | None,
    chunk: str | None,
    name: str,
    directory: Path | None = None,
) -> JsonObject:
    """Stage new addresses for node NAME, which keeps its data.

    Change one node at a time. When the change is applied, the running daemons of the node
    restart automatically and listen at the new addresses.

    If this machine's daemons are stopped and no majority answers, nothing is staged. The daemons
    then use the addresses from their next start on, and apply the change themselves. In that
    case, run the command on every machine, for every node that has moved.

    \b
    Example:
      dfs cluster node address node2 --metadata tcp://10.0.0.12:7401 --chunk tcp://10.0.0.12:7402
    """
    from dfs.admin.local import ClusterDir
    from dfs.admin.membership import offline_addresses
    from dfs.cluster.changes.edits import SetAddress, describe

    if not (metadata or chunk):
        raise click.UsageError("give --metadata ADDRESS, --chunk ADDRESS, or both")
    edit = SetAddress(name, metadata or "", chunk or "")
    file = cluster_file(cluster_path)
    nodes = ClusterDir(directory or file.parent)
    if run_async(offline_addresses.is_down, nodes):
        offline_addresses.record_addresses(nodes, file, edit)
        click.echo(f"the cluster is down, so the daemons of this machine will {describe(edit)}")
        click.echo("repeat the command on the other machines, and then start the daemons")
        return {"changes": [describe(edit)], "epoch": None}
    if directory is not None:
        raise ConfigError(
            f"{directory} has no nodes, or they or a majority still run: stop them, or omit --dir"
        )
    return _stage(file, lambda *_: [edit])


@node.command()
@cluster_option
@json_result
@click.option(
    "--role",
    type=click.Choice(["metadata", "chunk"]),
    required=True,
    help="The role whose weight changes.",
)
@click.argument("name", shell_complete=node_names)
@click.argument("weight", type=click.FloatRange(0.0))
def weight(cluster_path: str | None, role: str, name: str, weight: float) -> JsonObject:
    """Stage a new weight for node NAME in one role.

    The node's share of the data is proportional to its weight.

    \b
    Example:
      dfs cluster node weight --role chunk node3 2
    """
    from dfs.cluster.changes.edits import SetWeight

    return _stage(cluster_file(cluster_path), lambda *_: [SetWeight(name, role, weight)])


@node.command()
@cluster_option
@json_result
@click.option("--zone", help="The new zone. [default: unchanged]")
@click.option("--rack", help="The new rack. [default: unchanged]")
@click.option("--host", help="The new host label. [default: unchanged]")
@click.option(
    "--by-host",
    is_flag=True,
    help="Put all nodes that share a host into one zone and rack. Use it without NAME and the "
    "other labels.",
)
@click.argument("names", nargs=-1, metavar="[NAME]...", shell_complete=node_names)
def place(
    cluster_path: str | None,
    by_host: bool,
    names: tuple[str, ...],
    zone: str | None,
    rack: str | None,
    host: str | None,
) -> JsonObject:
    """Stage new failure domains (zone, rack, host) for nodes.

    Replicas are placed according to these labels, so applying the change moves data.

    \b
    Examples:
      dfs cluster node place --zone north --rack r2 node4 node5
      dfs cluster node place --by-host
    """
    from dfs.admin.membership.members import place_by_host
    from dfs.cluster.changes.edits import SetDomains

    labelled = any(label is not None for label in (zone, rack, host))
    file = cluster_file(cluster_path)
    if by_host and not (names or labelled):
        return _stage(file, lambda cluster, _staged: place_by_host(cluster))
    if names and labelled and not by_host:
        return _stage(
            file, lambda *_: [SetDomains(name, zone=zone, rack=rack, host=host) for name in names]
        )
    raise click.UsageError("give NAME with --zone, --rack or --host, or give only --by-host")


@node.command()
@cluster_option
@json_result
def staged(cluster_path: str | None) -> JsonObject:
    """List the staged changes."""
    from dfs.cli.cluster.membership_output import show_staged

    return run_async(show_staged, cluster_file(cluster_path))


@node.command()
@cluster_option
@json_result
def reset(cluster_path: str | None) -> JsonObject:
    """Discard the staged changes."""
    from dfs.admin.membership.members import membership

    async def work() -> int:
        async with membership(cluster_file(cluster_path), quorum_timeout()) as (_, members):
            return await members.reset()

    discarded = run_async(work)
    click.echo("discarded the staged changes" if discarded else "nothing was staged")
    return {"discarded": bool(discarded)}


@click.command()
@cluster_option
@json_result
@click.argument("number", type=click.IntRange(1))
def copies(cluster_path: str | None, number: int) -> JsonObject:
    """Stage a replication factor for the cluster.

    The factor applies to all metadata, and to the data of every volume that has no factor of
    its own. It can be raised to 2 or 3, and cannot be lowered. The cluster needs nodes on NUMBER
    hosts.

    The change that adds a second or third host raises the factor without this command. To prevent
    that, stage the current factor with the new nodes.

    \b
    Example:
      dfs cluster copies 3
      dfs cluster plan
      dfs cluster apply --epoch 2
    """
    from dfs.cluster.changes.edits import SetCopies

    return _stage(cluster_file(cluster_path), lambda *_: [SetCopies(number)])


def _has_weight(member: "ClusterNode") -> bool:
    from dfs.cluster.map import ROLES

    return any(map(member.weight, ROLES))


def _stage_each(
    cluster_path: str | None,
    name: str,
    machine: bool,
    edit: "Callable[[str], Edit]",
    applies: "Callable[[ClusterNode], bool]",
    *,
    lost: bool = False,
) -> JsonObject:
    """Stage an edit for one member, or for all members of its machine to which it applies."""
    from dfs.cluster.changes.edits import declare_lost
    from dfs.cluster.disks import disks_of, machine_of

    def make(cluster: "ClusterMap", _staged: "Sequence[Edit]") -> "list[Edit]":
        named = [member for member in cluster.nodes if member.name == name]
        members = machine_of(cluster.nodes, name) if machine else named
        edits: list[Edit] = [declare_lost(x) for x in members if lost]
        if not machine:
            if disks_of(cluster.nodes, name):
                click.echo(f"the disks of {name} are included only with --machine", err=True)
            return [*edits, edit(name)]
        # If the edit applies to no member, its refusal explains why.
        return edits + [edit(member.name) for member in list(filter(applies, members)) or members]

    return _stage(cluster_file(cluster_path), make)


def _stage(file: Path, make: "MakeEdits") -> JsonObject:
    from dfs.cli.cluster.membership_output import stage

    return run_async(stage, file, make)
