"""The options and lookups with which the commands of `dfs backup` find stored backups."""

from pathlib import Path
from typing import TYPE_CHECKING

import click

from dfs.base.formatting import printable
from dfs.cli.common.invocation import (
    cluster_file,
    quorum_timeout,
    warn,
)
from dfs.cli.common.suggestions import files
from dfs.errors import NotFound

if TYPE_CHECKING:
    from dfs.admin.backups.policies import PolicyStatus
    from dfs.client.backup.stores import ObjectStore

from_option = click.option(
    "--from",
    "target",
    metavar="TARGET",
    shell_complete=files,
    help="Read the backups in this directory or s3:// URL. The policy need not exist in the "
    "cluster. [default: the target of the policy]",
)
identity_option = click.option(
    "--identity",
    "identity_files",
    type=click.Path(path_type=Path),
    multiple=True,
    metavar="FILE",
    shell_complete=files,
    help="A file with the age secret key of encrypted backups. May be repeated.",
)


def warn_printable(text: str) -> None:
    """Warn with a text that may come from a backup."""
    warn(printable(text))


async def find_policies(cluster_path: str | None, name: str | None) -> "list[PolicyStatus]":
    """Return the named policy, or all."""
    from dfs.admin.backups.policies import PolicyTable
    from dfs.client.diagnosis import reached

    async with reached(cluster_file(cluster_path)) as cluster:
        table = PolicyTable(cluster, timeout=quorum_timeout())
        return await table.all() if name is None else [await table.find(name)]


async def policy_store(cluster_path: str | None, target: str | None, name: str) -> "ObjectStore":
    """Open the backups of a policy. The cluster is asked only if no target is given."""
    from dfs.admin.backups.targets import normalize_target, open_store

    if target is None:
        (status,) = await find_policies(cluster_path, name)
        if not (target := status.readable().target):
            raise NotFound(
                f"policy {name} makes only snapshots: `dfs snapshot list {status.volume}` shows"
                " them, and `dfs restore` restores files from them"
            )
    return open_store(normalize_target(target), name)
