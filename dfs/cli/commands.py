"""The `dfs` command group, which imports each command only when it is used.

Start-up time dominates short commands, so click is the only large import here.  `SECTIONS` has the
module of each command and its line in `dfs --help`.
"""

import contextlib
import importlib
from collections.abc import Iterator
from typing import Any

import click

SECTIONS = {
    # heading in --help: {name: (module, attribute, one line for --help)}
    "Cluster commands": {
        "cluster": (
            "dfs.cli.cluster_cmd",
            "cluster",
            "Create, start, stop, inspect and change a cluster.",
        ),
        "node": (
            "dfs.cli.node_cmd",
            "node",
            "Set up a node on this machine, and inspect running nodes.",
        ),
        "user": (
            "dfs.cli.user_cmd",
            "user",
            "Manage users, their credentials and their access rights.",
        ),
        "config": (
            "dfs.cli.config_cmd",
            "config",
            "Check the configuration file dfs.toml, or print a template.",
        ),
    },
    "Volume commands": {
        "volume": (
            "dfs.cli.volume_cmd",
            "volume",
            "Create, clone, configure, list and delete volumes.",
        ),
        "mount": ("dfs.cli.mount_cmd", "mount", "Mount a volume on a directory."),
        "umount": ("dfs.cli.mount_cmd", "umount", "Unmount a volume."),
    },
    "File commands": {
        "put": ("dfs.cli.transfer_cmd", "put", "Copy local files into a volume."),
        "get": (
            "dfs.cli.transfer_cmd",
            "get",
            "Copy files from a volume to the local file system.",
        ),
        "ls": ("dfs.cli.file_cmd", "ls", "List a directory of a volume."),
        "cat": ("dfs.cli.file_cmd", "cat", "Write files of a volume to standard output."),
        "stat": ("dfs.cli.file_cmd", "stat", "Show the attributes of a file in a volume."),
        "mkdir": ("dfs.cli.file_cmd", "mkdir", "Create directories in a volume."),
        "mv": ("dfs.cli.file_cmd", "mv", "Rename or move a file within a volume."),
        "rm": ("dfs.cli.file_cmd", "rm", "Remove files or directories from a volume."),
        "du": ("dfs.cli.file_cmd", "du", "Show the total size of the files under a path."),
    },
    "Snapshot and backup commands": {
        "snapshot": (
            "dfs.cli.snapshot_cmd",
            "snapshot",
            "Create, list, roll back to and delete snapshots.",
        ),
        "history": (
            "dfs.cli.history_cmd",
            "history",
            "List or purge the automatic restore points of a volume.",
        ),
        "log": ("dfs.cli.restore_cmd", "log", "List the versions of a file or directory."),
        "diff": (
            "dfs.cli.restore_cmd",
            "diff",
            "List the paths that differ between two versions of a volume.",
        ),
        "restore": (
            "dfs.cli.restore_cmd",
            "restore",
            "Restore a file or directory from a snapshot or a point in time.",
        ),
        "send": ("dfs.cli.backup_cmd", "send", "Write a volume as a backup stream."),
        "receive": (
            "dfs.cli.backup_cmd",
            "receive",
            "Create or update a volume from a backup stream.",
        ),
    },
    "Key-value commands": {
        "kv": ("dfs.cli.kv_cmd", "kv", "Read and write the cluster's key-value store."),
    },
    "Maintenance commands": {
        "fsck": ("dfs.cli.check_cmd", "fsck", "Check the consistency of a volume, or repair it."),
        "gc": ("dfs.cli.gc_cmd", "gc", "Inspect and control garbage collection."),
        "hints": (
            "dfs.cli.hints_cmd",
            "hints",
            "List or drop the writes stored for unreachable nodes.",
        ),
    },
    "Container commands": {
        "mount-service": (
            "dfs.cli.mount_service_cmd",
            "mount_service",
            "Run the mount service for Docker and Kubernetes.",
        ),
        "csi": ("dfs.cli.csi_cmd", "csi", "Run the CSI driver for Kubernetes."),
    },
    "Other commands": {
        "sim": ("dfs.cli.check_cmd", "sim", "Run the deterministic simulator of the protocols."),
        "version": ("dfs.cli.commands", "version", "Show the release number and the commit."),
    },
}
COMMANDS = {name: entry for section in SECTIONS.values() for name, entry in section.items()}


@contextlib.contextmanager
def _without_click() -> Iterator[None]:
    """Pass Ctrl-C through click as `Interrupted`, because click would print an empty line."""
    try:
        yield
    except KeyboardInterrupt as e:
        from dfs.cli.context import Interrupted

        raise Interrupted(2) from e


class LazyGroup(click.Group):
    """A group whose commands are imported when they are called, not when they are listed."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """All names, in the order of the table."""
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import and return one command; None if there is none of that name."""
        entry = COMMANDS.get(cmd_name)
        if entry is None:
            return None
        command: click.Command = getattr(importlib.import_module(entry[0]), entry[1])
        return command

    def make_context(self, *args: Any, **extra: Any) -> click.Context:
        """See `click.Command`."""
        with _without_click():
            return super().make_context(*args, **extra)

    def invoke(self, ctx: click.Context) -> Any:
        """See `click.Command`."""
        with _without_click():
            from dfs.cli.admin_log import show_progress

            show_progress()
            return super().invoke(ctx)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands under their headings, without importing them."""
        width = max(map(len, COMMANDS))  # one column for all sections
        for heading, section in SECTIONS.items():
            with formatter.section(heading):
                formatter.write_dl(
                    [(name.ljust(width), text) for name, (_, _, text) in section.items()]
                )


def _print_version() -> None:
    from dfs.system.git_commit import COMMIT
    from dfs.version import VERSION, describe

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
    help="The cluster file (cluster.json or a user's credential file), or the cluster "
    "directory. [env: DFS_CLUSTER]",
)
@click.option(
    "--timeout",
    type=click.FloatRange(0.1),
    envvar="DFS_TIMEOUT",
    metavar="SECONDS",
    help="How long a command waits for a quorum. [default: 20; env: DFS_TIMEOUT]",
)
def cli(cluster_path: str | None, timeout: float | None) -> None:
    """Use and operate dfs, a distributed file system.

    Select the cluster with --cluster or the environment variable DFS_CLUSTER. Without either,
    dfs tries ./.demo/cluster.json, ./cluster.json and /etc/dfs/cluster.json, in that order. A
    path in a volume is written VOLUME:/PATH. `dfs COMMAND --help` describes a command.

    \b
    To get started:
      dfs cluster init && dfs cluster up
      dfs volume create photos
      dfs put -r ~/Pictures photos:/
      dfs mount photos /mnt/photos

    The exit status is 0 on success, 1 on failure, 2 for a usage error and 130 after an
    interrupt. `dfs fsck` has its own exit statuses.
    """


@click.command()
def version() -> None:
    """Show the release number and the commit."""
    _print_version()
