"""The `dfs` command group, which imports each command only when it is used.

Start-up time dominates short commands, so click is the only large import here.  `SECTIONS` has the
module of each command and its line in `dfs --help`.
"""

import contextlib
import importlib
from collections.abc import Iterator

import click

from dfs.cli.common.invocation import Interrupted, echo_json, json_option
from dfs.cli.common.spellings import CommandGroup
from dfs.cli.common.units import SecondsType

SECTIONS = {
    # heading in --help: {name: (module in dfs.cli, one line for --help)}
    "Cluster commands": {
        "cluster": ("cluster.cluster_cmd", "Create, start, stop, inspect and change a cluster."),
        "node": ("cluster.node_cmd", "Set up a node on this machine, and inspect running nodes."),
        "user": ("access.user_cmd", "Manage users, their credentials and their access rights."),
        "context": (
            "access.context_cmd",
            "Name the clusters that you use, and select the default one.",
        ),
        "config": (
            "cluster.config_cmd",
            "Check the configuration file dfs.toml, or print a template.",
        ),
        "dashboard": (
            "servers.dashboard_cmd",
            "Serve the web dashboard, or get a link to log in to it.",
        ),
    },
    "Monitoring commands": {
        "health": ("monitoring.health_cmd", "Check the health of the cluster, or mute a check."),
        "top": ("monitoring.top_cmd", "Show which volumes and clients cause the load."),
        "client": ("volumes.client_cmd", "List or evict the mounts and programs that use volumes."),
        "locks": ("volumes.client_cmd", "Show which processes hold or wait for file locks."),
    },
    "Volume commands": {
        "volume": ("volumes.volume_cmd", "Create, clone, configure, list and delete volumes."),
        "quota": ("volumes.quota_cmd", "Limit the size and the number of files of directories."),
        "mount": ("volumes.mount_cmd", "Mount a volume on a directory."),
        "umount": ("volumes.mount_cmd", "Unmount a volume."),
        "mount-point": ("volumes.mount_point_cmd", "Protect an unmounted directory from writes."),
        "saved-changes": (
            "volumes.saved_cmd",
            "Manage the changes that mounts have saved.",
        ),
        "warmup": ("volumes.warmup_cmd", "Load files into the disk cache of this machine."),
        "s3": ("servers.s3_cmd", "Serve volumes as S3 buckets."),
    },
    "File commands": {
        "put": ("files.transfer_cmd", "Copy local files into a volume."),
        "get": ("files.transfer_cmd", "Copy files from a volume to the local file system."),
        "sync": ("files.sync_cmd", "Make a directory equal to another, locally or in volumes."),
        "cp": ("files.sync_cmd", "Copy files within a volume or to another volume."),
        "find": ("files.find_cmd", "Search a volume by name, type, size and time."),
        "watch": ("files.watch_cmd", "Print the changes below a path as they happen."),
        "ls": ("files.file_cmd", "List a directory of a volume."),
        "cat": ("files.file_cmd", "Write files of a volume to standard output."),
        "tail": ("files.tail_cmd", "Print the end of files, or follow their growth."),
        "stat": ("files.file_cmd", "Show the attributes of a file in a volume."),
        "where": ("files.where_cmd", "Show which servers have the data of a file."),
        "mkdir": ("files.entry_cmd", "Create directories in a volume."),
        "mv": ("files.entry_cmd", "Rename or move a file within a volume."),
        "rm": ("files.entry_cmd", "Remove files or directories from a volume."),
        "chmod": ("files.permission_cmd", "Change the permissions of files in a volume."),
        "chown": ("files.permission_cmd", "Change the owner or the group of files in a volume."),
        "df": ("files.df_cmd", "Show the size and the free space of volumes."),
        "du": ("files.file_cmd", "Show the total size of the files under a path."),
    },
    "Snapshot and backup commands": {
        "snapshot": ("volumes.snapshot_cmd", "Create, list, roll back to and delete snapshots."),
        "history": (
            "volumes.history_cmd",
            "List or purge the automatic restore points of a volume.",
        ),
        "log": ("volumes.restore_cmd", "List the versions of a file or directory."),
        "diff": (
            "volumes.restore_cmd",
            "List the paths that differ between two versions of a volume.",
        ),
        "restore": (
            "volumes.restore_cmd",
            "Restore a file or directory from a snapshot or a point in time.",
        ),
        "backup": (
            "replication.backup_cmd",
            "Schedule snapshots and backups, and restore backups.",
        ),
        "send": ("replication.send_cmd", "Write a volume as a backup stream."),
        "receive": ("replication.send_cmd", "Create or update a volume from a backup stream."),
    },
    "Geo-replication commands": {
        "mirror": (
            "replication.mirror_cmd",
            "Keep a read-only copy of a volume in another cluster.",
        ),
        "site": ("replication.site_cmd", "Let several clusters read and write one volume."),
        "conflicts": ("replication.conflicts_cmd", "List or resolve the conflicts between sites."),
    },
    "Key-value commands": {
        "kv": ("keys.kv_cmd", "Read and write the cluster's key-value store."),
    },
    "Maintenance commands": {
        "doctor": (
            "monitoring.doctor_cmd",
            "Check this machine and the cluster, and suggest remedies.",
        ),
        "bench": ("monitoring.bench_cmd", "Measure throughput and latency from this machine."),
        "fsck": ("volumes.fsck_cmd", "Check the consistency of a volume, or repair it."),
        "gc": ("cluster.gc_cmd", "Inspect and control garbage collection."),
        "hints": ("keys.hints_cmd", "Manage the writes that have yet to reach their replicas."),
    },
    "Container commands": {
        "mount-service": (
            "servers.mount_service_cmd",
            "Run the mount service for Docker and Kubernetes.",
        ),
        "csi": ("servers.csi_cmd", "Run the CSI driver for Kubernetes."),
        "kubernetes-setup": ("servers.kubernetes_setup_cmd", "Set a cluster up inside Kubernetes."),
        "kubernetes-failover": (
            "servers.kubernetes_failover_cmd",
            "Move pods off lost Kubernetes nodes.",
        ),
    },
    "Other commands": {
        "sim": ("monitoring.sim_cmd", "Run the deterministic simulator of the protocols."),
        "help": ("help_cmd", "Describe a command."),
        "version": ("commands", "Show the release number and the commit."),
    },
}
COMMANDS = {name: entry for section in SECTIONS.values() for name, entry in section.items()}


@contextlib.contextmanager
def _without_click() -> Iterator[None]:
    """Pass Ctrl-C through click as `Interrupted`, because click would print an empty line."""
    try:
        yield
    except KeyboardInterrupt as e:
        raise Interrupted(2) from e


class LazyGroup(CommandGroup):
    """A group whose commands are imported when they are called, not when they are listed."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """All names, in the order of the table."""
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import and return one command; None if there is none of that name."""
        entry = COMMANDS.get(cmd_name)
        if entry is None:
            return None
        module = importlib.import_module(f"dfs.cli.{entry[0]}")
        command: click.Command = getattr(module, cmd_name.replace("-", "_"))
        return command

    def make_context(
        self,
        info_name: str | None,
        args: list[str],
        parent: click.Context | None = None,
        **extra: object,
    ) -> click.Context:
        """See `click.Command`."""
        with _without_click():
            return super().make_context(info_name, args, parent, **extra)

    def invoke(self, ctx: click.Context) -> object:
        """See `click.Command`."""
        with _without_click():
            from dfs.cli.display.admin_log import show_progress

            show_progress()
            return super().invoke(ctx)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands under their headings, without importing them."""
        width = max(map(len, COMMANDS))  # one column for all sections
        for heading, section in SECTIONS.items():
            with formatter.section(heading):
                formatter.write_dl(
                    [(name.ljust(width), text) for name, (_, text) in section.items()]
                )


def _print_version(*, as_json: bool = False) -> None:
    from dfs.system.git_commit import COMMIT
    from dfs.version import VERSION, describe

    if as_json:
        echo_json({"version": VERSION, "commit": COMMIT or None})
    else:
        click.echo(f"dfs {describe(VERSION, COMMIT)}")


def _version_option(ctx: click.Context, _option: click.Parameter, given: bool) -> None:
    if given and not ctx.resilient_parsing:
        _print_version()
        ctx.exit()


@click.group(cls=LazyGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--version",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_version_option,
    help="Show the release number and the commit, and exit.",
)
@click.option(
    "--cluster",
    "cluster_path",
    envvar="DFS_CLUSTER",
    metavar="FILE|DIR",
    help="The cluster file (cluster.json or a user's credential file), the cluster "
    "directory, or @CONTEXT. [env: DFS_CLUSTER]",
)
@click.option(
    "--timeout",
    type=SecondsType(click.FloatRange(0.1)),
    envvar="DFS_TIMEOUT",
    help="How long a command waits for a quorum. [default: 20s; env: DFS_TIMEOUT]",
)
@click.option(
    "--zone",
    envvar="DFS_ZONE",
    metavar="ZONE",
    help="The zone of this client, for `dfs kv`. [default: that of the nodes on this machine; env: "
    "DFS_ZONE]",
)
def cli(cluster_path: str | None, timeout: float | None, zone: str | None) -> None:
    """Use and operate dfs, a distributed file system.

    Select the cluster with --cluster or the environment variable DFS_CLUSTER. Without either,
    dfs tries the current context (`dfs context`), ./.demo/cluster.json, ./cluster.json and
    /etc/dfs/cluster.json, in that order. It ignores the files of other users in the working
    directory. A path in a volume is written VOLUME:/PATH.
    `dfs help COMMAND` describes a command.

    A DURATION is written as 90s, 15m or 1h30m, and a bare number means seconds. In a group such as
    `dfs volume`, `delete`, `remove` and `rm` mean the same, and so do `list` and `ls`.

    \b
    To get started:
      dfs cluster init && dfs cluster up
      dfs volume create photos
      dfs put -r ~/Pictures photos:/
      dfs mount photos /mnt/photos

    The exit status is 0 on success, 1 on failure, 2 for a usage error, 130 after Ctrl-C, 141
    if the output pipe was closed, and 143 after SIGTERM. `dfs fsck`, `dfs health` and `dfs doctor`
    have their own exit statuses, and a failed condition of `dfs kv` exits with 3.
    """


@click.command()
@json_option
def version(as_json: bool) -> None:
    """Show the release number and the commit."""
    _print_version(as_json=as_json)
