"""`dfs cluster recover`, which continues with the surviving nodes after a majority is lost."""

from pathlib import Path
from typing import TYPE_CHECKING, TypedDict

import click

from dfs.base.formatting import local_time, printable
from dfs.cli.common.completion import node_names
from dfs.cli.common.invocation import cluster_file, cluster_option, confirm, json_result, run_async
from dfs.cli.display.progress_line import ProgressLine
from dfs.cli.display.tables import print_table
from dfs.errors import ConfigError
from dfs.system.vfs import pathcheck

if TYPE_CHECKING:
    from dfs.admin.membership.recovery import RecoveryPlan
    from dfs.cli.cluster.recover_volumes import IncompleteVolumeJson

RESTART_TIMEOUT = 300.0  # seconds for the daemon to restart and read its logs


class SurvivingJournalJson(TypedDict):
    """The end of a volume's journal on the surviving node."""

    id: bytes
    name: str
    seq: int
    time_ns: int


class RecoveryJson(TypedDict):
    """The output of `dfs cluster recover --json`."""

    epoch: int
    survivors: list[str]
    excluded: list[str]
    partitions_lost: dict[str, int]  # by role
    erasure_partitions_lost: dict[str, int]  # by scheme
    volumes: list[SurvivingJournalJson]
    recovered: bool
    incomplete: "list[IncompleteVolumeJson] | None"  # None unless all volumes were checked


@click.command()
@cluster_option
@json_result
@click.option(
    "--data",
    type=click.Path(path_type=Path, file_okay=False),
    metavar="DIR",
    help="The metadata directory of a surviving node on this machine. [default: NODE/metadata "
    "of the first NODE, in the cluster directory]",
)
@click.option(
    "--chunks-of",
    multiple=True,
    metavar="NODE",
    shell_complete=node_names,
    help="Keep only the chunkserver of this node. May be repeated.",
)
@click.option("--dry-run", is_flag=True, help="Show what may be lost, and change nothing.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@click.argument("nodes", nargs=-1, required=True, metavar="NODE...", shell_complete=node_names)
def recover(
    cluster_path: str | None,
    data: Path | None,
    chunks_of: tuple[str, ...],
    dry_run: bool,
    yes: bool,
    nodes: tuple[str, ...],
) -> RecoveryJson:
    """Recover from the permanent loss of a majority of nodes.

    The cluster continues with only the surviving NODEs. All other nodes are excluded
    permanently, and changes that only they had are lost. The command shows what may be lost and
    asks for confirmation before it changes anything. It refuses to run while a majority is
    alive.

    If the survivor's daemons run, the command then checks the volumes. For a volume whose data
    is incomplete, it offers a rollback to the newest complete state, and keeps the newer state as
    a snapshot. With --yes, only the first run rolls back, to at most an hour before the failure,
    and only volumes with the cluster's replication factor.

    Run it once, on the machine of a surviving metadata node. It is safe to interrupt and to
    repeat. docs/disaster-recovery.md describes the whole procedure.

    \b
    Examples:
      dfs cluster recover node1
      dfs cluster recover --data /var/lib/dfs/node1/metadata node1
      dfs cluster recover --data /data/metadata metadata-0 chunkserver-0
    """
    from dfs.admin.local import ClusterDir
    from dfs.admin.membership import recovery
    from dfs.cli.cluster.recover_volumes import offer_complete_states
    from dfs.cluster.map import METADATA
    from dfs.daemon.datadir import DIRECTORIES

    directory = None
    if data is None:
        directory = ClusterDir.of_file(cluster_file(cluster_path))
        data = directory.path / nodes[0] / DIRECTORIES[METADATA]
        if not pathcheck.is_dir(data):
            raise ConfigError(
                f"{data} does not exist: name a survivor of this machine first, or give its"
                " metadata directory with --data"
            )
    plan = run_async(recovery.plan, data, nodes, chunks_of)
    if plan.after == plan.before:
        click.echo("the cluster has already been recovered with these nodes")
    else:
        _report(plan)
    if dry_run:
        return _as_json(plan, recovered=plan.after == plan.before)
    question = "Exclude these daemons permanently, and recover?"
    if plan.after != plan.before and not yes and not confirm(question):
        raise ConfigError("nothing was changed; pass --yes to recover without confirmation")
    with ProgressLine("recovering the cluster"):
        run_async(recovery.request_recovery, plan, RESTART_TIMEOUT)
    if directory is not None:
        directory.adopt(plan.after)
    incomplete = offer_complete_states(plan, yes=yes) if plan.running else None
    click.echo(f"recovered, map epoch {plan.after.epoch}. Next:")
    click.echo("  1. if the survivors' daemons do not run, start them and repeat this command")
    click.echo("  2. restart all mounts and programs that use the cluster")
    click.echo("  3. check each volume: dfs fsck VOLUME")
    click.echo("  4. add nodes to restore the replication factor: dfs cluster node add NAME...")
    return {**_as_json(plan, recovered=True), "incomplete": incomplete}


def _as_json(plan: "RecoveryPlan", *, recovered: bool) -> RecoveryJson:
    from dfs.cluster.map import ROLES

    return {
        "epoch": plan.after.epoch,
        "survivors": [node.name for node in plan.after.nodes],
        "excluded": plan.excluded(),
        "partitions_lost": {role: plan.partitions_lost(role) for role in ROLES},
        "erasure_partitions_lost": plan.stripes_lost(),
        "volumes": [
            {"id": volume, "name": end.name, "seq": end.seq, "time_ns": end.time_ns}
            for volume, end in plan.journals.items()
        ],
        "recovered": recovered,
        "incomplete": None,
    }


def _report(plan: "RecoveryPlan") -> None:
    from dfs.base.hashing import PARTITIONS
    from dfs.base.ids import SYSTEM_VOLUME
    from dfs.cluster.map import CHUNK, METADATA

    name = plan.node.name
    click.echo(f"survivors: {', '.join(node.name for node in plan.after.nodes)}")
    click.echo(f"excluded permanently: {', '.join(plan.excluded())}\n")
    rows = [
        [
            "(list of volumes)" if volume == SYSTEM_VOLUME else printable(end.name or volume.hex()),
            str(end.seq),
            local_time(end.time_ns),
        ]
        for volume, end in plan.journals.items()
    ]
    print_table([["volume", f"last commit on {name}", "made at"], *sorted(rows)])
    click.echo(
        "\nWhat may be lost, although it was acknowledged:\n"
        "  - changes that no survivor received: those of the last second before the failure,\n"
        "    and all that were made while the survivors were down or cut off\n"
        "  - that includes keys, users and revocations of access, so check `dfs user list`\n"
        "  - file data of volumes with fewer copies (--copies) that was only on excluded nodes"
    )
    for role, consequence in (
        (METADATA, "some volumes and keys are gone, and the other volumes will be damaged"),
        (CHUNK, "that share of all file data is gone"),
    ):
        if lost := plan.partitions_lost(role):
            click.echo(
                f"WARNING: no survivor holds {lost} of {PARTITIONS} {role} partitions"
                f" ({lost / PARTITIONS:.0%}): {consequence}"
            )
    for scheme, lost in plan.stripes_lost().items():
        if lost:
            click.echo(
                f"WARNING: the survivors hold too few {scheme} fragments of {lost} of {PARTITIONS}"
                f" partitions ({lost / PARTITIONS:.0%}): that share of the erasure-coded data is"
                " gone, unless you name more chunkservers with --chunks-of"
            )
