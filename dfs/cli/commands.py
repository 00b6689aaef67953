"""The tree of commands, each loaded only when it is used.

Start-up is what a user feels, so this module imports click and nothing else of weight; the table
`COMMANDS` knows where each command lives and what `dfs --help` says about it.
"""

import contextlib
import importlib
from collections.abc import Iterator
from typing import Any

import click

COMMANDS = {
    # name: (module, attribute, one line for --help)
    "cluster": ("dfs.cli.cluster_cmd", "cluster", "Make, start, stop and look at a cluster."),
    "node": (
        "dfs.cli.node_cmd",
        "node",
        "Prepare a node; list and steer its background loops.",
    ),
    "volume": ("dfs.cli.volume_cmd", "volume", "Create, clone, list and delete volumes."),
    "snapshot": (
        "dfs.cli.snapshot_cmd",
        "snapshot",
        "Keep states of a volume under a name.",
    ),
    "put": ("dfs.cli.transfer_cmd", "put", "Copy local files into a volume."),
    "get": ("dfs.cli.transfer_cmd", "get", "Copy files out of a volume."),
    "send": ("dfs.cli.backup_cmd", "send", "Write a volume as a stream: a backup."),
    "receive": ("dfs.cli.backup_cmd", "receive", "Make a volume from such a stream."),
    "ls": ("dfs.cli.file_cmd", "ls", "List a directory of a volume."),
    "cat": ("dfs.cli.file_cmd", "cat", "Write files of a volume to standard output."),
    "stat": ("dfs.cli.file_cmd", "stat", "Show what is known about a file."),
    "mkdir": ("dfs.cli.file_cmd", "mkdir", "Make directories in a volume."),
    "mv": ("dfs.cli.file_cmd", "mv", "Rename within a volume."),
    "rm": ("dfs.cli.file_cmd", "rm", "Remove files or directories of a volume."),
    "du": ("dfs.cli.file_cmd", "du", "Add up the sizes below a directory."),
    "log": ("dfs.cli.past_cmd", "log", "List the versions of a file or directory."),
    "diff": ("dfs.cli.past_cmd", "diff", "List what differs between two states of a volume."),
    "restore": ("dfs.cli.past_cmd", "restore", "Have a file or directory back as it was."),
    "kv": ("dfs.cli.kv_cmd", "kv", "Read and write the cluster's key-value store."),
    "user": ("dfs.cli.user_cmd", "user", "Let others use volumes and keys."),
    "hints": ("dfs.cli.hints_cmd", "hints", "List or drop what is kept for nodes that are away."),
    "history": (
        "dfs.cli.history_cmd",
        "history",
        "List past states of a volume, or give some up.",
    ),
    "gc": ("dfs.cli.gc_cmd", "gc", "Look at garbage collection, and steer it."),
    "mount": ("dfs.cli.mount_cmd", "mount", "Mount a volume on a directory."),
    "umount": ("dfs.cli.mount_cmd", "umount", "Unmount a directory."),
    "mount-service": (
        "dfs.cli.mount_service_cmd",
        "mount_service",
        "Own the mounts that container engines ask for.",
    ),
    "csi": ("dfs.cli.csi_cmd", "csi", "Give volumes to Kubernetes: the driver."),
    "fsck": ("dfs.cli.check_cmd", "fsck", "Check a volume: tree, links, usage, chunk copies."),
    "sim": ("dfs.cli.check_cmd", "sim", "Run a simulation of the protocols from seeds."),
    "config": ("dfs.cli.config_cmd", "config", "Check the options in dfs.toml."),
    "version": ("dfs.cli.commands", "version", "Show the release number and the commit."),
}


@contextlib.contextmanager
def _without_click() -> Iterator[None]:
    """Hand an interrupt past click, which would print an empty line."""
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
            from dfs.cli.told import show_progress

            show_progress()
            return super().invoke(ctx)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands without importing them."""
        with formatter.section("Commands"):
            formatter.write_dl([(name, text) for name, (_, _, text) in COMMANDS.items()])


def _print_version() -> None:
    from dfs.commit import COMMIT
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
    help="The cluster's file cluster.json, or its directory. [env: DFS_CLUSTER]",
)
@click.option(
    "--timeout",
    type=click.FloatRange(0.1),
    envvar="DFS_TIMEOUT",
    metavar="SECONDS",
    help="How long to wait for a quorum. [default: 20; env: DFS_TIMEOUT]",
)
def cli(cluster_path: str | None, timeout: float | None) -> None:
    """Use and run dfs, a distributed file system.

    The cluster is chosen by --cluster FILE|DIR or the environment variable DFS_CLUSTER; without
    either, ./.demo/cluster.json, ./cluster.json and /etc/dfs/cluster.json are tried.

    \b
    Begin with:
      dfs cluster init && dfs cluster up
      dfs volume create photos
      dfs put -r ~/Pictures photos:/
      dfs mount photos /mnt/photos

    Exit status: 0 done, 1 failed, 2 wrong usage, 130 interrupted.
    """


@click.command()
def version() -> None:
    """Show the release number and the commit."""
    _print_version()
