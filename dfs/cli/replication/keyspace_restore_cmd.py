"""`dfs backup restore --keyspace`."""

import os
from functools import partial
from typing import TYPE_CHECKING

import click

from dfs.base.formatting import count, local_time
from dfs.base.json_bytes import to_json
from dfs.cli.common.invocation import cluster_file, echo_json, quorum_timeout, run_async
from dfs.cli.replication.backup_sources import warn_printable
from dfs.errors import DfsError

if TYPE_CHECKING:
    from dfs.admin.backups.age import AgeIdentities
    from dfs.admin.backups.catalog import BackupCatalog, StoredBackup
    from dfs.admin.backups.cluster.keyspace_restore import KeyspaceRestoreReport
    from dfs.client.backup.stores import ObjectStore


def restore_keyspace(
    cluster_path: str | None,
    policy: str,
    store: "ObjectStore",
    catalog: "BackupCatalog",
    identities: "AgeIdentities",
    at: str | None,
    prefixes: tuple[str, str],
    *,
    as_json: bool,
) -> None:
    """Restore the keyspace with the first of the `prefixes` under the second one."""
    from dfs.admin.backups.cluster.keyspace_restore import KeyspaceRestore
    from dfs.admin.backups.contents import ByteProgress
    from dfs.admin.backups.inspection import select_chain
    from dfs.cli.common.client import connect_registry
    from dfs.cli.display.progress import ProgressMeter
    from dfs.client.backup.target import chunk_client
    from dfs.client.cluster.agreed_time import cluster_now
    from dfs.client.keys.copying import EXPIRED, KEPT, WRITTEN
    from dfs.client.keys.store import open_store

    warnings: list[str] = []

    def warn(text: str) -> None:
        warnings.append(text)
        warn_printable(text)

    async def work() -> "tuple[KeyspaceRestoreReport, StoredBackup]":
        async with (
            connect_registry(cluster_file(cluster_path)) as volumes,
            open_store(volumes.cluster, timeout=quorum_timeout()) as keys,
        ):
            backup = select_chain(catalog, at, await cluster_now(volumes.cluster))[-1]
            chunks = partial(chunk_client, volumes.cluster)
            with ProgressMeter("restore") as meter:
                progress = ByteProgress(meter.expect, meter.done)
                restore = KeyspaceRestore(
                    keys, volumes, store, backup, identities, chunks, warn, progress
                )
                return await restore.run(*map(os.fsencode, prefixes)), backup

    report, backup = run_async(work)
    keyspace = report.keyspace
    outcomes = report.outcomes
    if as_json:
        echo_json(
            {"policy": policy, "name": backup.name, "time": backup.time}
            | {"keyspace": to_json(keyspace.prefix), "volume": keyspace.volume or None}
            | {
                name: None if keyspace.volume else outcomes[name]
                for name in (WRITTEN, EXPIRED, KEPT)
            }
            | {"warnings": warnings, "errors": report.errors}
        )
    elif not report.errors:
        time = f" of {local_time(backup.time)}" if backup.time else ""
        click.echo(f"restored keyspace {keyspace.name} from backup {backup.name}{time}")
        if keyspace.volume:
            click.echo(f"its volume is {keyspace.volume}")
        else:
            click.echo(f"wrote {count(outcomes[WRITTEN], 'key')}; {outcomes[EXPIRED]} had expired")
    for problem in report.errors:
        warn_printable(problem)
    if report.errors:
        raise DfsError(f"keyspace {keyspace.name} is incomplete: see the causes above")
