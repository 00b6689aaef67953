"""`dfs cluster`: make a cluster, start and stop its local processes, look at it."""

import secrets
from functools import partial
from pathlib import Path

import click
from click.core import ParameterSource

from dfs.cli.completion import node_names
from dfs.cli.context import cluster_file, cluster_option, echo_json, json_option, patience
from dfs.cli.context import run as run_async
from dfs.cli.member_cmd import node
from dfs.cli.recover_cmd import recover
from dfs.cli.times import duration, spell
from dfs.errors import ConfigError
from dfs.words import count

DEFAULT_DIR = ".demo"
LONGEST = 7 * 86400.0  # seconds an invitation is good for, as in `dfs.metadata.admission`


@click.group()
def cluster() -> None:
    """Make, start, stop and look at a cluster."""


_DIR = click.option(
    "--dir",
    "directory",
    type=click.Path(path_type=Path, file_okay=False),
    help="The cluster's directory. [default: the chosen cluster's]",
)
_SPEC = click.option(
    "--spec",
    type=click.Path(path_type=Path, exists=True, dir_okay=False),
    metavar="FILE",
    help="List of nodes, YAML or JSON, instead of --nodes.",
)
_NODES = click.option("--nodes", default=3, show_default=True, type=click.IntRange(1, 1000))
_ZONES = click.option("--zones", type=click.IntRange(1), help="[default: 3, or one per node]")


@cluster.command()
@click.option(
    "--dir",
    "directory",
    type=click.Path(path_type=Path, file_okay=False),
    default=DEFAULT_DIR,
    show_default=True,
)
@_NODES
@click.option("--base-port", default=7400, show_default=True, help="First of 2 ports per node.")
@_ZONES
@click.option(
    "--host",
    help="Address of this machine at which others reach its nodes. [default: they do not]",
)
@_SPEC
@click.option(
    "--machines",
    metavar="HOST,HOST,...",
    help="One node on each of these machines, of which this is one; systemd runs them.",
)
@click.option(
    "--secure",
    is_flag=True,
    help="With --spec: credentials for nodes on other machines, too. See deploy/SECURITY.md.",
)
def init(
    directory: Path,
    nodes: int,
    base_port: int,
    zones: int | None,
    host: str | None,
    spec: Path | None,
    machines: str | None,
    secure: bool,
) -> None:
    """Make a cluster: map, cluster file, data directories, credentials.

    Without --spec all nodes are on this machine.  With --spec the directories of
    nodes with loopback or unix addresses are made here; on other machines use `dfs node format`.

    With --machines this machine is set up and its node started; then it prints the line that each
    of the others pastes. ZONE=HOST says where one stands. Harmless to repeat.

    \b
    Examples:
      dfs cluster init
      dfs cluster init --dir /srv/dfs --nodes 5 --zones 3 --base-port 7500
      dfs cluster init --dir /srv/dfs --nodes 1 --host 10.0.0.1
      dfs cluster init --dir /etc/dfs --spec nodes.yaml
      dfs cluster init --machines 10.0.0.1,10.0.0.2,10.0.0.3
    """
    from dfs.admin.local import ClusterDir
    from dfs.admin.spec import local_nodes, read_spec
    from dfs.authority import FILE as AUTHORITY
    from dfs.cluster.address import is_local
    from dfs.cluster.domains import avoidable_sharing, sharing_warning
    from dfs.cluster.map import ROLES, ClusterMap

    if machines is not None:
        _found(machines)
        return
    if spec is None:
        members, params = local_nodes(nodes, zones or min(3, nodes), base_port, host), None
    else:
        if host:
            raise click.UsageError(
                "--host cannot be used with --spec, because the spec file gives the addresses"
            )
        members, params = read_spec(spec)
    new = ClusterMap.create(secrets.token_bytes(16), members, params=params)
    here = [
        node
        for node in new.nodes
        if spec is None or is_local(node.metadata_addr or node.chunk_addr)
    ]
    target = ClusterDir(directory)
    target.create(new, here, secure=secure)
    click.echo(
        f"made cluster {new.cluster_id.hex()[:8]} with {len(new.nodes)} nodes "
        f"({new.n} copies, {new.w} of them before a write is acknowledged) in {target.path}"
    )
    counts = {role: sum(node.weight(role) > 0 for node in new.nodes) for role in ROLES}
    least = min(counts, key=lambda role: counts[role])
    if new.n < 3 <= max(counts.values()):
        click.echo(
            (
                f"WARNING: the cluster has only {count(counts[least], f'{least} node')}, so "
                f"all data and metadata {'has 1 copy' if new.n == 1 else f'has {new.n} copies'}"
            ),
            err=True,
        )
    if warning := sharing_warning(avoidable_sharing(new)):
        click.echo(f"WARNING: {warning}", err=True)
    away = len(new.nodes) - len(here)
    if away:
        format_ = f"dfs node format --cluster-map {target.path / 'map'} --name NAME --data DIR"
        if secure:
            click.echo(f"format the first node: {format_} --authority {target.path / AUTHORITY}")
            click.echo(
                "when it is running, invite each of the other nodes: dfs cluster invite NAME"
            )
        else:
            click.echo(f"on the machine of each of the other {away}, run: {format_}")
        click.echo(
            f"when all nodes are running, run once: dfs --cluster {target.file} cluster bootstrap"
        )
    if here:
        click.echo(f"start it: dfs cluster up --dir {directory}")


def _found(machines: str) -> None:
    from dfs.admin.founding import found, members

    context = click.get_current_context()
    given = [
        option.opts[0]
        for option in context.command.params
        if option.name != "machines"
        and context.get_parameter_source(option.name or "") is ParameterSource.COMMANDLINE
    ]
    if given:
        raise click.UsageError(f"{given[0]} and --machines cannot be used together")
    lines = run_async(found, members([part.strip() for part in machines.split(",")]))
    if lines:
        click.echo(
            "Within an hour, run the matching command as root on each of the other machines:"
        )
        for line in lines:
            click.echo(f"  {line}")


@cluster.command()
@cluster_option
@click.option("--finish", is_flag=True, help="Refuse who has no credential from now on.")
def secure(cluster_path: str | None, finish: bool) -> None:
    """Give a cluster that has none credentials, while it is used.

    Each daemon starts again once, one after the other; then all encrypt, and still take plain
    connections. When everybody who comes from another machine has a credential, `--finish`.
    Harmless to repeat.
    """
    from dfs.admin import switching

    file = cluster_file(cluster_path)
    run_async(switching.finish if finish else switching.begin, file)


@cluster.group()
def credential() -> None:
    """The credential of the operator, who may do everything."""


@credential.command()
@cluster_option
@click.option(
    "-o",
    "--output",
    type=click.Path(path_type=Path, dir_okay=False),
    help="Write it there, too, as a file for any machine (--cluster FILE).",
)
def rotate(cluster_path: str | None, output: Path | None) -> None:
    """Replace the operator's credential; all copies of the one before are good no more.

    The cluster is used meanwhile, and what runs with the replaced file goes on. Daemons and users
    keep theirs: `dfs user rotate` replaces a user's.
    """
    from dfs.admin.rotation import rotate as replace

    for path in run_async(replace, cluster_file(cluster_path), output, patience()):
        click.echo(
            f"{path}: new operator credential; it grants full access, and all earlier ones are "
            "revoked"
        )


def _valid(_ctx: click.Context, _param: click.Parameter, value: float) -> float:
    if not 0 < value <= LONGEST:
        raise click.BadParameter(f"an invitation can be valid for at most {spell(LONGEST)}")
    return value


@cluster.command()
@cluster_option
@click.option(
    "--valid",
    type=duration,
    callback=_valid,
    default="1h",
    show_default=True,
    metavar="TIME",
    help="For how long, 7d at most.",
)
@click.argument("name", shell_complete=node_names)
def invite(cluster_path: str | None, valid: float, name: str) -> None:
    """Print the command with which another machine becomes the node NAME.

    NAME is a member already: `dfs cluster node add` stages it, `dfs cluster apply` takes it in and
    prints the first invitation. One works once.
    """
    from dfs.admin.invitations import invitation_for

    given = run_async(invitation_for, cluster_file(cluster_path), name, valid)
    click.echo(f"dfs node join {name} {given}")


@cluster.command()
@_DIR
@cluster_option
@click.option("--timeout", default=60.0, show_default=True, help="Seconds to wait for answers.")
@click.argument("nodes", nargs=-1, metavar="[NODE]...", shell_complete=node_names)
def up(
    directory: Path | None, cluster_path: str | None, timeout: float, nodes: tuple[str, ...]
) -> None:
    """Start local nodes, all or some, and wait until they answer.

    What runs already stays as it is. A node whose data directory is gone is not started: it would
    have forgotten what it promised.

    \b
    Examples:
      dfs cluster up
      dfs cluster up node2 node3
    """
    from dfs.admin.local import ClusterDir
    from dfs.admin.processes import start

    path = _directory(directory, cluster_path)
    with ClusterDir(path).locked(timeout):
        run_async(start, path, nodes, timeout)


@cluster.command()
@_DIR
@cluster_option
@click.argument("nodes", nargs=-1, metavar="[NODE]...", shell_complete=node_names)
def down(directory: Path | None, cluster_path: str | None, nodes: tuple[str, ...]) -> None:
    """Stop local nodes, all or some; with all of them also mounts made from here."""
    from dfs.admin.local import ClusterDir
    from dfs.admin.processes import LOCK_PATIENCE, stop_nodes

    path = _directory(directory, cluster_path)
    with ClusterDir(path).locked(LOCK_PATIENCE):
        stop_nodes(path, nodes)


@cluster.command()
@cluster_option
@click.option(
    "--wait", "timeout", default=60.0, show_default=True, help="Seconds to wait for answers."
)
def bootstrap(cluster_path: str | None, timeout: float) -> None:
    """Give a new cluster its system volume, as `up` does.

    Needed once for a cluster whose daemons something else starts. Harmless to repeat.
    """
    from dfs.admin.processes import bootstrap_cluster

    made = run_async(bootstrap_cluster, cluster_file(cluster_path), timeout)
    click.echo("made the system volume" if made else "the cluster has its system volume")


@cluster.command()
@_DIR
@cluster_option
@json_option
@click.pass_context
def status(
    ctx: click.Context, directory: Path | None, cluster_path: str | None, as_json: bool
) -> None:
    """Show nodes, disks, volumes, and what is wrong.

    Exit status 1 if some partition cannot be written, or a journal has forked. dfs/cli/README.md
    describes --json.
    """
    from dfs.cli.status import show

    file = directory / "cluster.json" if directory else cluster_file(cluster_path)
    ctx.exit(0 if show(file, as_json=as_json) else 1)


@cluster.command()
@cluster_option
@click.option("--nodes", type=click.IntRange(1, 1000), help="Plan a new cluster of N local nodes.")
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
    """Show what a change would do before it is done.

    Without --nodes or --spec: the changes that `dfs cluster node` staged. With them: a cluster that
    is not made yet.

    \b
    Examples:
      dfs cluster plan
      dfs cluster plan --nodes 5 --zones 3
    """
    from dfs.admin.spec import local_nodes, read_spec
    from dfs.cli.members import show_change
    from dfs.cli.plan import show_plan

    if spec is not None:
        show_plan(*read_spec(spec), as_json=as_json)
    elif nodes is not None:
        show_plan(local_nodes(nodes, zones or min(3, nodes), 1024), None, as_json=as_json)
    else:
        run_async(partial(show_change, cluster_file(cluster_path), as_json=as_json))


@cluster.command()
@cluster_option
@click.option("--epoch", required=True, type=int, help="The epoch that `dfs cluster plan` showed.")
@click.option("--wait", default=0.0, metavar="SECONDS", help="Wait until the change is complete.")
@click.option(
    "--start-timeout",
    type=float,
    help="Seconds to wait for new nodes. [default: 30; 600 if they are on other machines]",
)
def apply(cluster_path: str | None, epoch: int, wait: float, start_timeout: float | None) -> None:
    """Do what is staged, if the cluster is still the one that was planned for.

    New nodes join first, without data; those of this machine are started, for others it prints the
    command to run there. When they answer, the change begins: data moves in the background while
    reads and writes go on. `dfs cluster status` shows how far it is and what it waits for.
    """
    from dfs.admin.changes import apply as apply_staged

    file = cluster_file(cluster_path)
    run_async(
        partial(
            apply_staged,
            file,
            epoch,
            timeout=patience(),
            wait=wait,
            start_timeout=start_timeout,
        )
    )


@cluster.command("wait")
@cluster_option
@click.option("--timeout", default=600.0, show_default=True, help="Seconds to wait.")
def wait_(cluster_path: str | None, timeout: float) -> None:
    """Wait until no change of members is under way."""
    from dfs.admin.changes import wait_for_change

    run_async(wait_for_change, cluster_file(cluster_path), timeout, patience())


@cluster.command("map")
@cluster_option
@json_option
@click.option("--history", is_flag=True, help="Show the last maps and why they were made.")
@click.option("--output", type=click.Path(path_type=Path, dir_okay=False), help="Write it there.")
@click.option(
    "--update",
    is_flag=True,
    help="Write it beside the cluster file, and its members' addresses into that.",
)
def map_(
    cluster_path: str | None, as_json: bool, history: bool, output: Path | None, update: bool
) -> None:
    """Show the cluster map: who is home to what.

    What runs learns of new members by itself. `--update` brings up to date what a machine begins
    with: run it where the members were changed from another machine.
    """
    from dfs.admin.changes import update_files
    from dfs.cli.members import show_map

    if update:
        run_async(update_files, cluster_file(cluster_path), patience())
        return
    run_async(
        partial(show_map, cluster_file(cluster_path), output, history=history, as_json=as_json)
    )


@cluster.command("set")
@cluster_option
@json_option
@click.option(
    "--out-after",
    type=duration,
    metavar="TIME",
    help="How long a node is away until the others take over its copies, such as 90s, 15m or 2h; "
    "never: only when you change the members.",
)
def set_(cluster_path: str | None, as_json: bool, out_after: float | None) -> None:
    """Set what holds for the whole cluster; without an option, show it.

    \b
    Example, before a long maintenance:
      dfs cluster set --out-after never
    """
    from dfs.admin.members import settings

    changes = {} if out_after is None else {"out_after": out_after}
    found = run_async(partial(settings, cluster_file(cluster_path), patience(), **changes))
    if as_json:
        echo_json({"out_after": found.out_after})
    else:
        when = f"after {spell(found.out_after)}" if found.out_after else "never"
        click.echo(f"a node that is down is marked out and its data is re-replicated: {when}")


cluster.add_command(node)
cluster.add_command(recover)


def _directory(directory: Path | None, cluster_path: str | None) -> Path:
    if directory is None:
        return cluster_file(cluster_path).parent
    if not (directory / "cluster.json").exists():
        raise ConfigError(
            f"there is no cluster in {directory}: create one with `dfs cluster init --dir "
            f"{directory}`"
        )
    return directory
