"""`dfs cluster`, which creates, starts, stops, inspects and changes a cluster."""

import secrets
import shlex
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click
from click.core import ParameterSource

from dfs.base.durations import format_duration
from dfs.base.formatting import count
from dfs.cli.access.rotation_options import (
    check_rotation_options,
    force_rotation_option,
    wait_for_clients_option,
)
from dfs.cli.cluster.erasure_cmd import erasure
from dfs.cli.cluster.membership_cmd import copies, node
from dfs.cli.cluster.recover_cmd import recover
from dfs.cli.cluster.settings_cmd import set_
from dfs.cli.cluster.upgrade_cmd import upgrade
from dfs.cli.common.completion import node_names
from dfs.cli.common.invocation import (
    JsonObject,
    cluster_file,
    cluster_option,
    echo_json,
    json_option,
    json_result,
    print_result,
    quorum_timeout,
    run_async,
    warn,
)
from dfs.cli.common.spellings import AliasedOption, CommandGroup
from dfs.cli.common.units import SecondsType, duration
from dfs.cli.display.progress_line import ProgressLine
from dfs.errors import ConfigError
from dfs.system.contexts import current_context
from dfs.system.vfs import pathcheck
from dfs.system.vfs.foreign_files import is_foreign

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from dfs.admin.local import ClusterDir
    from dfs.cluster.map import ClusterMap

DEFAULT_DIR = ".demo"
MAX_LIFETIME = 7 * 86400.0  # maximum lifetime of an invitation, as in `dfs.metadata.admission`


@click.group(cls=CommandGroup)
def cluster() -> None:
    """Create, start, stop, inspect and change a cluster."""


_DIR = click.option(
    "--dir",
    "directory",
    type=click.Path(path_type=Path, file_okay=False),
    help="The cluster directory. [default: that of the selected cluster]",
)
_SPEC = click.option(
    "--spec",
    type=click.Path(path_type=Path, exists=True, dir_okay=False),
    metavar="FILE",
    help="Read the nodes from this YAML or JSON file instead of using --nodes.",
)
_NODES = click.option(
    "--nodes",
    default=3,
    show_default=True,
    type=click.IntRange(1, 1000),
    help="Number of nodes to create on this machine.",
)
_ZONES = click.option(
    "--zones",
    type=click.IntRange(1),
    help="Number of zones to spread the nodes over. [default: 3, or one per node if there are "
    "fewer]",
)


@cluster.command()
@json_result
@click.option(
    "--dir",
    "directory",
    type=click.Path(path_type=Path, file_okay=False),
    default=DEFAULT_DIR,
    show_default=True,
    help="The cluster directory to create.",
)
@_NODES
@click.option(
    "--disks",
    default=0,
    type=click.IntRange(0, 100),
    help="Give each node this number of disks, to try out machines with several disks. Each disk "
    "is a directory with a chunkserver and a port of its own.",
)
@click.option(
    "--base-port",
    default=7400,
    show_default=True,
    help="First TCP port. Each node uses two consecutive ports.",
)
@_ZONES
@click.option(
    "--host",
    help="Address at which other machines reach the nodes on this machine. [default: loopback "
    "only]",
)
@_SPEC
@click.option(
    "--machines",
    metavar="HOST,HOST,...",
    help="Create one node on each of these machines, run by systemd. This machine must be one "
    "of them. Cannot be used with other options, except --json.",
)
@click.option(
    "--secure/--insecure",
    default=True,
    help="With --spec and --insecure, nodes on other machines have no authentication and no TLS, "
    "and accept any client. See docs/security.md. [default: secure]",
)
@click.option(
    "--grow",
    is_flag=True,
    expose_value=False,
    help="Has no effect, because every cluster adds copies as it grows to three hosts.",
)
def init(
    directory: Path,
    nodes: int,
    disks: int,
    base_port: int,
    zones: int | None,
    host: str | None,
    spec: Path | None,
    machines: str | None,
    secure: bool,
) -> JsonObject:
    """Create a cluster.

    The command writes the cluster map and the cluster file, and creates the data directories
    and credentials. By default all nodes are on this machine; start them with `dfs cluster up`.

    With --spec, only the nodes with loopback or Unix socket addresses get their directories
    here. Run `dfs node format` for each of the other nodes on its machine.

    With --machines, run the command as root. It sets up this machine, starts its node, and
    prints the command to run on each of the other machines. Write a machine as ZONE=HOST to
    assign its zone. This form is safe to repeat.

    \b
    Examples:
      dfs cluster init
      dfs cluster init --dir /srv/dfs --nodes 5 --zones 3 --base-port 7500
      dfs cluster init --nodes 3 --disks 4
      dfs cluster init --dir /srv/dfs --nodes 1 --host 10.0.0.1
      dfs cluster init --dir /etc/dfs --spec nodes.yaml
      dfs cluster init --machines 10.0.0.1,10.0.0.2,10.0.0.3
    """
    from dfs.admin.local import ClusterDir
    from dfs.admin.membership.spec import local_nodes, read_layout
    from dfs.auth.authority import FILE as AUTHORITY
    from dfs.cluster.address import is_local
    from dfs.cluster.disks import owner_of, size_warning
    from dfs.cluster.domains import avoidable_sharing, sharing_warning
    from dfs.cluster.founding import first_map
    from dfs.cluster.map import ROLES

    if machines is not None:
        return _found_on_machines(machines)
    paths: dict[str, Path] = {}
    if spec is None:
        members = local_nodes(nodes, zones or min(3, nodes), base_port, host, disks)
        params = None
    else:
        if disks:
            raise click.UsageError("--disks cannot be used with --spec: list `disks` in the file")
        if host:
            raise click.UsageError(
                "--host cannot be used with --spec, because the spec file gives the addresses"
            )
        members, params, paths = read_layout(spec)
    new = first_map(secrets.token_bytes(16), members, params)
    kept = min(map(new.copies, ROLES))
    nearby = [
        node
        for node in new.nodes
        if spec is None or is_local(node.metadata_addr or node.chunk_addr)
    ]
    if directory == Path(DEFAULT_DIR) and is_foreign(directory):
        raise ConfigError(f"{directory} belongs to another user: choose a directory with --dir")
    target = ClusterDir(directory)
    local_paths = {node.name: paths.pop(node.name) for node in nearby if node.name in paths}
    target.create(new, nearby, secure=secure, disks=local_paths)
    names = set(map(owner_of, new.nodes))
    click.echo(
        f"made cluster {new.cluster_id.hex()[:8]} with {count(len(names), 'node')} "
        f"({count(kept, 'copy')}, {min(new.w, kept)} before a write is acknowledged) in "
        f"{target.path}"
    )
    counts = {role: sum(node.weight(role) > 0 for node in new.nodes) for role in ROLES}
    least = min(counts, key=lambda role: counts[role])
    if params is None and new.n < 3 <= max(counts.values()):
        click.echo(
            f"WARNING: the cluster has only {count(counts[least], f'{least} node')}, so "
            f"all data and metadata {'has 1 copy' if new.n == 1 else f'has {new.n} copies'}",
            err=True,
        )
    for warning in filter(None, (sharing_warning(avoidable_sharing(new)), size_warning(new.nodes))):
        click.echo(f"WARNING: {warning}", err=True)
    away = len({owner_of(node) for node in new.nodes if node not in nearby})
    if away:
        format_ = f"dfs node format --cluster-map {target.path / 'map'} --name NAME --data DIR"
        if secure:
            click.echo(f"format the first node: {format_} --authority {target.path / AUTHORITY}")
            click.echo(
                "when it is running, invite each of the other nodes: dfs cluster invite NAME"
            )
        else:
            click.echo(f"on the machine of each of the other {away}, run: {format_}")
        _print_disk_commands(new, paths)
        click.echo(
            f"when all nodes are running, run once: dfs --cluster {target.file} cluster bootstrap"
        )
    if nearby:
        click.echo(f"start it: dfs cluster up --dir {directory}")
    if directory == Path(DEFAULT_DIR) and (context := current_context()):
        warn(f"commands use the selected context {context}, unless you pass --cluster {directory}")
    return _created(target, [])


def _print_disk_commands(new: "ClusterMap", paths: dict[str, Path]) -> None:
    from dfs.cluster.disks import owner_of

    by_node: dict[str, list[str]] = {}
    for member in new.nodes:
        if member.name in paths:
            by_node.setdefault(owner_of(member), []).append(str(paths[member.name]))
    for name, listed in by_node.items():
        if all(member.name != name for member in new.nodes):
            first = shlex.quote(listed[0])
            click.echo(f"{name} has only disks: join it as {name}-disk1, with --disk {first}")
        command = shlex.join(["dfs", "node", "disk", "add", name, *listed])
        click.echo(f"when {name} is running, start its disks on its machine: {command}")


def _created(directory: "ClusterDir", join_commands: list[str]) -> JsonObject:
    from dfs.cluster.label_spelling import spelling_warnings
    from dfs.cluster.map import ROLES

    new = directory.load_map()
    for warning in spelling_warnings(new.nodes):
        click.echo(f"WARNING: {warning}", err=True)
    kept = min(map(new.copies, ROLES))
    if kept < new.n:
        click.echo(
            f"WARNING: the cluster keeps {kept} of {new.n} copies, and tolerates no failure until "
            "you add nodes",
            err=True,
        )
    return {
        "cluster_id": new.cluster_id,
        "file": str(directory.file),
        "nodes": [member.name for member in new.nodes],
        "copies": kept,
        "copies_wanted": new.n,
        "join_commands": join_commands,
    }


def _found_on_machines(machines: str) -> JsonObject:
    from dfs.admin.local import ClusterDir
    from dfs.admin.machine import ETC
    from dfs.admin.membership.founding import found_cluster, members

    context = click.get_current_context()
    given = [
        option.opts[0]
        for option in context.command.params
        if option.name not in ("machines", "grow", "as_json")
        and context.get_parameter_source(option.name or "") is ParameterSource.COMMANDLINE
    ]
    if given:
        raise click.UsageError(f"{given[0]} and --machines cannot be used together")
    lines = run_async(found_cluster, members([part.strip() for part in machines.split(",")]))
    if lines:
        click.echo(
            "Within an hour, run the matching command as root on each of the other machines:"
        )
        for line in lines:
            click.echo(f"  {line}")
    return _created(ClusterDir(ETC), lines)


@cluster.command()
@cluster_option
@json_result
@click.option("--finish", is_flag=True, help="Refuse connections without a credential from now on.")
def secure(cluster_path: str | None, finish: bool) -> JsonObject:
    """Turn on authentication and TLS in a running cluster.

    The first run gives each daemon a certificate and restarts the daemons one at a time. They
    then accept both TLS and unauthenticated connections. Give every client on another machine a
    credential, then run the command again with --finish. All daemons must be up. Both steps are
    safe to repeat.

    \b
    Example:
      dfs cluster secure
      dfs user add alice --grant photos:rw
      dfs cluster secure --finish
    """
    from dfs.admin.access import securing

    file = cluster_file(cluster_path)
    with ProgressLine("securing the cluster"):
        run_async(securing.finish if finish else securing.begin, file)
    return {"finished": finish}


@cluster.group(cls=CommandGroup)
def credential() -> None:
    """Manage the operator credential, which grants full access."""


@credential.command()
@cluster_option
@json_result
@click.option(
    "-o",
    "--output",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Also write the new credential to this file, which works with --cluster FILE on any "
    "machine.",
)
@click.option(
    "--keep-old",
    is_flag=True,
    help="Keep the old credential valid until `dfs cluster credential finish`.",
)
@force_rotation_option
def rotate(
    cluster_path: str | None, output: Path | None, keep_old: bool, force: bool
) -> JsonObject:
    """Replace the operator credential and revoke the old one.

    All copies of the old credential stop working. The cluster stays available, and programs
    that use the replaced file keep running. Without --keep-old or --force, the command revokes
    nothing while a connected client uses another copy.

    The credentials of daemons and users do not change; `dfs user rotate` replaces that of a user.
    """
    from dfs.admin.access.rotation import rotate as replace

    check_rotation_options(keep_old=keep_old, force=force)
    file = cluster_file(cluster_path)
    work = partial(replace, keep_old=keep_old, force=force)
    written = run_async(work, file, output, quorum_timeout())
    fate = "are revoked"
    if keep_old:
        fate = f"stay valid until you run `dfs cluster credential finish {output or file}`"
    for path in written:
        click.echo(
            f"{path}: new operator credential; it grants full access, and all earlier ones {fate}"
        )
    return {"files": [str(path) for path in written]}


@credential.command()
@json_result
@wait_for_clients_option
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False))
def finish(wait: float, file: Path) -> JsonObject:
    """Revoke the old operator credential once no client uses it.

    FILE has the new credential, from `dfs cluster credential rotate --keep-old --output FILE`.
    Distribute it first. If running clients still have an old credential at the end of the wait,
    the command names them and revokes nothing.
    """
    from dfs.admin.access.rotation import finish_rotation

    run_async(finish_rotation, file, wait, quorum_timeout())
    click.echo(f"all operator credentials are revoked, except that of {file}")
    return {"file": str(file)}


def _check_lifetime(_ctx: click.Context, _param: click.Parameter, value: float) -> float:
    if not 0 < value <= MAX_LIFETIME:
        raise click.BadParameter(
            f"an invitation can be valid for at most {format_duration(MAX_LIFETIME)}"
        )
    return value


@cluster.command()
@cluster_option
@json_option
@click.option(
    "--expires",
    "--valid",
    "valid",
    cls=AliasedOption,
    type=duration,
    callback=_check_lifetime,
    default="1h",
    show_default=True,
    metavar="TIME",
    help="How long the invitation is valid, at most 7d.",
)
@click.argument("name", shell_complete=node_names)
def invite(cluster_path: str | None, as_json: bool, valid: float, name: str) -> None:
    """Print the command that sets up node NAME on its machine.

    The command contains an invitation, which works once. NAME must already be a member: `dfs
    cluster node add` stages a node, and `dfs cluster apply` adds it and prints its first
    invitation.
    """
    from dfs.admin.access.invitations import invitation_for

    given = run_async(invitation_for, cluster_file(cluster_path), name, valid)
    command = f"dfs node join {name} {given}"
    if as_json:
        echo_json({"node": name, "invitation": str(given), "command": command, "valid": valid})
    else:
        click.echo(command)


@cluster.command()
@_DIR
@cluster_option
@json_result
@click.option(
    "--timeout",
    type=SecondsType(),
    help="How long to wait for the daemons to answer. [default: 60s, not counting the time that "
    "they wait for a CPU or a busy disk]",
)
@click.argument("nodes", nargs=-1, metavar="[NODE]...", shell_complete=node_names)
def up(
    directory: Path | None, cluster_path: str | None, timeout: float | None, nodes: tuple[str, ...]
) -> JsonObject:
    """Start local nodes and wait until they answer.

    Without NODE, the command starts all nodes in the cluster directory. Daemons that are
    already running are left alone. A daemon whose data directory is missing is not started,
    because an empty metadata node would vote without remembering its earlier votes.

    \b
    Examples:
      dfs cluster up
      dfs cluster up node2 node3
    """
    from dfs.admin.local import ClusterDir
    from dfs.admin.processes import START_TIMEOUT, start

    path = _directory(directory, cluster_path)
    timeout = START_TIMEOUT if timeout is None else timeout
    with ClusterDir(path).locked(timeout), ProgressLine("starting the nodes"):
        return {"nodes": run_async(start, path, nodes, timeout)}


@cluster.command()
@_DIR
@cluster_option
@json_result
@click.argument("nodes", nargs=-1, metavar="[NODE]...", shell_complete=node_names)
def down(directory: Path | None, cluster_path: str | None, nodes: tuple[str, ...]) -> JsonObject:
    """Stop local nodes.

    Without NODE, the command first unmounts the mounts that were started from this cluster
    directory, then stops all nodes in it. It then exits with status 1 if a mount has lost writes.

    Mounts that run in the foreground or use another cluster file stay, with a warning. End them
    first with `dfs umount`.
    """
    from dfs.admin.local import ClusterDir
    from dfs.admin.processes import LOCK_TIMEOUT, stop_nodes

    path = _directory(directory, cluster_path)
    with ClusterDir(path).locked(LOCK_TIMEOUT), ProgressLine("stopping the nodes"):
        return {"nodes": stop_nodes(path, nodes)}


@cluster.command()
@cluster_option
@json_result
@click.option(
    "--wait",
    "timeout",
    type=SecondsType(),
    default="60s",
    show_default=True,
    help="How long to wait for the daemons to answer.",
)
def bootstrap(cluster_path: str | None, timeout: float) -> JsonObject:
    """Create the system volume of a new cluster.

    The system volume holds the list of volumes. `dfs cluster up` creates it automatically. Run
    this command once if you start the daemons in another way. It is safe to repeat.
    """
    from dfs.admin.processes import bootstrap_cluster

    with ProgressLine("waiting for the nodes"):
        made = run_async(bootstrap_cluster, cluster_file(cluster_path), timeout)
    click.echo("made the system volume" if made else "the cluster has its system volume")
    return {"created": made}


@cluster.command()
@_DIR
@cluster_option
@json_option
@click.option(
    "--watch",
    "watching",
    is_flag=True,
    help="Refresh every 2 s until interrupted. Into a pipe or with --json, print a line whenever a "
    "health check begins or ends.",
)
@click.pass_context
def status(
    ctx: click.Context,
    directory: Path | None,
    cluster_path: str | None,
    as_json: bool,
    watching: bool,
) -> None:
    """Show the health, nodes, disks and volumes.

    The exit status is 1 if a partition has no write quorum or a journal has forked.
    docs/reference/json.md describes the output of --json.
    """
    from dfs.cli.monitoring.status import show, watch

    file = directory / "cluster.json" if directory else cluster_file(cluster_path)
    if watching:
        run_async(watch, file, as_json)
    ctx.exit(0 if show(file, as_json=as_json) else 1)


@cluster.command()
@cluster_option
@click.option(
    "--nodes",
    type=click.IntRange(1, 1000),
    help="Plan a new cluster with this number of local nodes.",
)
@_ZONES
@_SPEC
@json_option
def plan(
    cluster_path: str | None,
    nodes: int | None,
    zones: int | None,
    spec: Path | None,
    as_json: bool,
) -> None:
    """Preview the staged changes, or the layout of a new cluster.

    Without --nodes or --spec, the command shows how the changes staged by `dfs cluster node`
    would move data, and prints the epoch for `dfs cluster apply`. With either option, it shows
    how a new cluster would place its replicas. It changes nothing.

    \b
    Examples:
      dfs cluster plan
      dfs cluster plan --nodes 5 --zones 3
    """
    from dfs.admin.membership.spec import local_nodes, read_spec
    from dfs.cli.cluster.membership_output import show_change
    from dfs.cli.cluster.plan import show_plan

    if spec is not None:
        show_plan(*read_spec(spec), as_json=as_json)
    elif nodes is not None:
        show_plan(local_nodes(nodes, zones or min(3, nodes), 1024), None, as_json=as_json)
    else:
        run_async(partial(show_change, cluster_file(cluster_path), as_json=as_json))


@cluster.command()
@cluster_option
@json_result
@click.option("--epoch", required=True, type=int, help="The epoch that `dfs cluster plan` printed.")
@click.option(
    "--wait",
    type=SecondsType(),
    default=0.0,
    help="Wait up to this long for the change to complete. [default: do not wait]",
)
@click.option(
    "--start-timeout",
    type=SecondsType(),
    help="How long to wait for new nodes to start. [default: 30s; 10m on other machines]",
)
@click.option("-f", "--force", is_flag=True, help="Begin even if the data does not seem to fit.")
def apply(
    cluster_path: str | None, epoch: int, wait: float, start_timeout: float | None, force: bool
) -> JsonObject:
    """Apply the staged membership changes.

    The command refuses to run if the cluster map has changed since the plan was shown. New
    nodes join first, without data. The command starts those on this machine, and prints the
    command to run for each of the others. When they all answer, data moves in the background
    while reads and writes continue. `dfs cluster status` shows the progress. If another change is
    under way, the staged changes amend it.

    \b
    Example:
      dfs cluster apply --epoch 2 --wait 600
    """
    from dfs.admin.membership.changes import apply as apply_staged

    file = cluster_file(cluster_path)
    return _follow_change(
        partial(
            apply_staged,
            file,
            epoch,
            timeout=quorum_timeout(),
            wait=wait,
            start_timeout=start_timeout,
            force=force,
        )
    )


@cluster.command()
@cluster_option
@json_result
@click.option(
    "--wait",
    type=SecondsType(),
    default=0.0,
    help="Wait up to this long for the data to move back. [default: do not wait]",
)
def cancel(cluster_path: str | None, wait: float) -> JsonObject:
    """Cancel the membership change that is under way.

    All nodes get back the weights and failure domains that they had before the change and its
    amendments, and no node is removed. New nodes stay members without data. Data that was
    written meanwhile moves back in the background.
    """
    from dfs.admin.membership.changes import cancel as cancel_change

    file = cluster_file(cluster_path)
    return _follow_change(partial(cancel_change, file, timeout=quorum_timeout(), wait=wait))


@cluster.command("wait")
@cluster_option
@json_result
@click.option(
    "--timeout",
    type=SecondsType(),
    default="10m",
    show_default=True,
    help="How long to wait before failing.",
)
def wait_(cluster_path: str | None, timeout: float) -> JsonObject:
    """Wait until the current membership change is complete."""
    from dfs.admin.membership.changes import wait_for_change

    file = cluster_file(cluster_path)
    return _follow_change(partial(wait_for_change, file, timeout, quorum_timeout()))


def _follow_change(work: "Callable[..., Awaitable[ClusterMap]]") -> JsonObject:
    with ProgressLine("changing the cluster") as line:
        # Measuring the progress costs a request to every daemon.
        newest = run_async(partial(work, progress=line.update if line.on_terminal else None))
    return {"epoch": newest.epoch, "complete": newest.transition is None}


@cluster.command("map")
@cluster_option
@json_option
@click.option("--history", is_flag=True, help="Show the most recent maps and the reason for each.")
@click.option(
    "--output",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Write the current map to this file.",
)
@click.option(
    "--update",
    is_flag=True,
    help="Update the local files `map` and cluster.json from the current map.",
)
def map_(
    cluster_path: str | None, as_json: bool, history: bool, output: Path | None, update: bool
) -> None:
    """Show the cluster map: members, voters and partitions.

    Running daemons and clients fetch new maps automatically, but a program starts from the
    local files. Run `dfs cluster map --update` on a machine after the members were changed from
    another machine.
    """
    from dfs.admin.membership.changes import update_files
    from dfs.cli.cluster.membership_output import show_map

    if update:
        work = partial(update_files, cluster_file(cluster_path), quorum_timeout())
        print_result(lambda: {"epoch": run_async(work).epoch}, as_json=as_json)
        return
    run_async(
        partial(show_map, cluster_file(cluster_path), output, history=history, as_json=as_json)
    )


cluster.add_command(copies)
cluster.add_command(erasure)
cluster.add_command(node)
cluster.add_command(recover)
cluster.add_command(set_)
cluster.add_command(upgrade)


def _directory(directory: Path | None, cluster_path: str | None) -> Path:
    if directory is None:
        return cluster_file(cluster_path).parent
    if not pathcheck.exists(directory / "cluster.json"):
        raise ConfigError(
            f"there is no cluster in {directory}: create one with `dfs cluster init --dir "
            f"{directory}`"
        )
    return directory
