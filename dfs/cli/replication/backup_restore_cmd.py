"""`dfs backup restore`, `dfs backup claims` and `dfs backup fill-claims`."""

import os
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from dfs.base.formatting import local_time
from dfs.cli.common.completion import policy_names, volume_names
from dfs.cli.common.invocation import (
    cluster_file,
    cluster_option,
    echo_json,
    json_option,
    quorum_timeout,
    run_async,
    warn,
)
from dfs.cli.common.suggestions import files
from dfs.cli.replication import backup_output as output
from dfs.cli.replication.backup_sources import (
    from_option,
    identity_option,
    policy_store,
    warn_printable,
)
from dfs.cli.replication.keyspace_restore_cmd import restore_keyspace
from dfs.cli.volumes.oldcopies import warn_if_too_small
from dfs.errors import DfsError
from dfs.system.vfs import pathcheck

if TYPE_CHECKING:
    from dfs.admin.backups.age import AgeIdentities
    from dfs.admin.backups.catalog import BackupCatalog, StoredBackup
    from dfs.admin.backups.cluster.report import ClusterRestoreReport
    from dfs.client.backup.stores import ObjectStore
    from dfs.client.registry import Registry


@click.command()
@cluster_option
@json_option
@from_option
@identity_option
@click.option(
    "--at",
    metavar="BACKUP|TIME",
    help="Restore the backup with this name, or the newest one that is not later than a time such "
    'as "2 days ago" or "2026-12-23 14:30". [default: the newest backup]',
)
@click.option(
    "--all", "whole_cluster", is_flag=True, help="Restore a whole cluster into this new one."
)
@click.option("--volume", metavar="VOLUME", help="Restore this volume from a backup of a cluster.")
@click.option(
    "--keyspace",
    metavar="PREFIX",
    help="Restore this keyspace from a backup of a cluster. NEW_VOLUME is then its new prefix, and "
    "defaults to PREFIX.",
)
@click.option(
    "--old-access",
    is_flag=True,
    help="With --all and --at, take users, grants and access keys from that backup instead of the "
    "newest. This brings back access that was revoked in between.",
)
@click.option(
    "--snapshots",
    is_flag=True,
    help="Also restore each earlier backup of the chain as a snapshot of NEW_VOLUME. The cluster "
    "then needs room for the whole chain.",
)
@click.argument("policy", shell_complete=policy_names)
@click.argument("new_volume", required=False)
def restore(
    cluster_path: str | None,
    as_json: bool,
    target: str | None,
    identity_files: tuple[Path, ...],
    at: str | None,
    policy: str,
    new_volume: str | None,
    whole_cluster: bool,
    volume: str | None,
    keyspace: str | None,
    old_access: bool,
    snapshots: bool = False,
) -> None:
    """Restore a backup as NEW_VOLUME, a keyspace or a cluster.

    With --from, nothing is needed from the cluster that made the backup. The volume appears only
    when it is complete and verified. If the command is interrupted, repeat it to resume. If the
    file data cannot fit, the command says how much is needed, and stores none.

    If the backup is damaged or partial, the volume gets every intact file. The command names
    the others, and exits with 1.

    --all overwrites nothing. It continues after a failed volume, and then exits with 1. --keyspace
    needs a prefix that has no keyspace and no keys, and all metadata nodes must be running.

    \b
    Examples:
      dfs backup restore photos photos-old --at "3 days ago"
      dfs backup restore photos photos --from s3://backups/dfs --identity backup.key
      dfs backup restore cluster --keyspace carts/ old-carts/ --at "2 hours ago"
      dfs backup restore cluster --all --from s3://backups/dfs --identity backup.key
    """
    from dfs.admin.backups.age import AgeIdentities
    from dfs.admin.backups.cluster.inspection import select_volume
    from dfs.admin.backups.contents import ByteProgress
    from dfs.admin.backups.inspection import select_chain
    from dfs.admin.backups.rebuilding import load_catalog
    from dfs.admin.backups.restoring import BackupDamaged, restore_chain
    from dfs.cli.common.client import connect_registry, session_name
    from dfs.cli.display.progress import ProgressMeter
    from dfs.client.backup.target import chunk_client
    from dfs.client.cluster.agreed_time import cluster_now

    if keyspace is not None:
        if whole_cluster or volume is not None:
            raise click.UsageError("--keyspace cannot be used with --all or --volume")
    elif whole_cluster == (new_volume is not None) or (whole_cluster and volume is not None):
        raise click.UsageError(
            "give either NEW_VOLUME, with or without --volume, or --all, or --keyspace"
        )
    if old_access and not (whole_cluster and at):
        raise click.UsageError("--old-access needs --all and --at")
    if snapshots and (whole_cluster or keyspace is not None):
        raise click.UsageError("--snapshots needs NEW_VOLUME: restore that volume with --volume")
    identities = AgeIdentities(identity_files)
    store = run_async(policy_store, cluster_path, target, policy)
    catalog = run_async(load_catalog, store, identities, warn_printable)
    if catalog.whole_cluster != (whole_cluster or volume is not None or keyspace is not None):
        raise click.UsageError(
            f"policy {policy} backs up a whole cluster: give --all, --keyspace, or --volume with"
            " NEW_VOLUME"
            if catalog.whole_cluster
            else f"policy {policy} backs up only volume {catalog.volume}: give only NEW_VOLUME"
        )
    if keyspace is not None:
        prefixes = keyspace, keyspace if new_volume is None else new_volume
        restore_keyspace(
            cluster_path, policy, store, catalog, identities, at, prefixes, as_json=as_json
        )
        return
    if new_volume is None:
        _restore_cluster(
            cluster_path,
            policy,
            store,
            catalog,
            identities,
            at,
            old_access=old_access,
            as_json=as_json,
        )
        return

    damage: list[BackupDamaged] = []

    async def work() -> "tuple[ObjectStore, StoredBackup]":
        async with connect_registry(cluster_file(cluster_path)) as volumes:
            now = await cluster_now(volumes.cluster)
            if volume is None:
                folder = store
                chain = select_chain(catalog, at, now)
            else:
                folder, chain = await select_volume(store, catalog, volume, at, now, identities)
            chunks = partial(chunk_client, volumes.cluster)
            by = session_name(volumes.cluster)
            with ProgressMeter("restore") as meter:
                progress = ByteProgress(meter.expect, meter.done)
                try:
                    await restore_chain(
                        volumes,
                        new_volume,
                        folder,
                        chain,
                        chunks,
                        identities,
                        by=by,
                        progress=progress,
                        warn=warn_printable,
                        snapshots=snapshots,
                    )
                except BackupDamaged as e:
                    damage.append(e)
            warn_if_too_small(volumes.cluster)
        return folder, chain[-1]

    folder, done = run_async(work)
    losses = [loss for error in damage for loss in error.losses]
    if as_json:
        path = f"{policy}{folder.location.removeprefix(store.location)}/{done.folder}"
        more = {"folder": path, "losses": [loss._asdict() for loss in losses]}
        echo_json({"volume": new_volume, **output.backup_as_dict(policy, done), **more})
    elif not losses:
        time = f" of {local_time(done.time)}" if done.time else ""
        click.echo(f"restored backup {done.name}{time} as volume {new_volume}")
    for loss in losses:
        warn_printable(f"{new_volume}:{loss}")
    if damage:
        warn_printable(str(damage[0]))
        click.get_current_context().exit(1)


def _restore_cluster(
    cluster_path: str | None,
    policy: str,
    store: "ObjectStore",
    catalog: "BackupCatalog",
    identities: "AgeIdentities",
    at: str | None,
    *,
    old_access: bool,
    as_json: bool,
) -> None:
    from dfs.admin.backups.cluster.restoring import ClusterRestore
    from dfs.admin.backups.contents import ByteProgress
    from dfs.admin.backups.inspection import select_chain
    from dfs.cli.common.client import connect_registry
    from dfs.cli.display.progress import ProgressMeter
    from dfs.client.backup.target import chunk_client
    from dfs.client.cluster.agreed_time import cluster_now

    async def work() -> "tuple[ClusterRestoreReport, StoredBackup, StoredBackup]":
        async with connect_registry(cluster_file(cluster_path)) as volumes:
            chosen = select_chain(catalog, at, await cluster_now(volumes.cluster))[-1]
            access = chosen if old_access else catalog.backups[-1]
            chunks = partial(chunk_client, volumes.cluster)
            with ProgressMeter("restore") as meter:
                progress = ByteProgress(meter.expect, meter.done)
                attempt = ClusterRestore(volumes, policy, store, chunks, identities, progress)
                report = await attempt.run(chosen, access)
            warn_if_too_small(volumes.cluster)
        return report, chosen, access

    report, chosen, access = run_async(work)
    if as_json:
        echo_json({"policy": policy, "name": chosen.name, "time": chosen.time} | asdict(report))
    else:
        output.print_cluster_restore(report, chosen, access)
    for problem in (*report.warnings, *report.errors):
        warn_printable(problem)
    if report.errors:
        raise DfsError("the restore is incomplete: remove the causes above, and repeat the command")


@click.command()
@cluster_option
@json_option
@click.option(
    "--storage-class",
    default="dfs",
    show_default=True,
    metavar="NAME",
    help="The StorageClass that the claims ask for.",
)
@click.option(
    "--key-secret",
    default="",
    metavar="NAME",
    help="The Secret, in the namespace of each claim, with the `key` of an encrypted volume.",
)
@click.argument("names", metavar="[VOLUME]...", nargs=-1, shell_complete=volume_names)
def claims(
    cluster_path: str | None,
    as_json: bool,
    storage_class: str,
    key_secret: str,
    names: tuple[str, ...],
) -> None:
    """Print PersistentVolumes that bind claims to restored volumes.

    Apply them before the claims exist, because Kubernetes otherwise creates empty volumes.
    Without VOLUME, all volumes that have a claim are printed.

    \b
    Example:
      dfs backup claims | kubectl apply -f -
    """
    import yaml

    from dfs.cli.common.registry import with_registry
    from dfs.csi.claims import persistent_volumes

    async def work(volumes: "Registry") -> list[dict[str, object]]:
        named = [await volumes.find(name) for name in dict.fromkeys(names)]
        return persistent_volumes(
            named or await volumes.list(), storage_class, key_secret, warn_printable
        )

    if not (manifests := with_registry(cluster_path, work, mode="ro")):
        warn("none of the volumes was created for a Kubernetes claim")
    if as_json:
        echo_json({"apiVersion": "v1", "kind": "List", "items": manifests})
    else:
        click.echo(yaml.safe_dump_all(manifests, sort_keys=False), nl=False)


@click.command("fill-claims")
@cluster_option
@click.option(
    "--identity",
    "identity_file",
    type=click.Path(path_type=Path),
    metavar="FILE",
    shell_complete=files,
    help="The file with the age secret key of encrypted backups. It need not exist yet.",
)
def fill_claims(cluster_path: str | None, identity_file: Path | None) -> None:
    """Restore the Kubernetes claims that wait for a backup.

    The command waits for such a claim, and ends when it has no more work. The pod `backup`
    repeats it, so that it uses a changed Secret. Results appear as events of the claims.
    """
    from dfs.admin.backups.age import AgeIdentities
    from dfs.cli.common.client import connect_registry
    from dfs.client.backup.environment import watch_variables
    from dfs.client.backup.target import chunk_client
    from dfs.client.diagnosis import reached
    from dfs.csi.restores.worker import DueOrders, RestoreWorker
    from dfs.system.logs import start_logging

    start_logging(os.environ.get("DFS_LOG", "warning"))

    def read_keys() -> "AgeIdentities":
        return AgeIdentities(
            [identity_file] if identity_file and pathcheck.exists(identity_file) else []
        )

    async def work() -> None:
        async with reached(cluster_file(cluster_path)) as cluster:
            await DueOrders(cluster, timeout=quorum_timeout()).wait()
        has_new_secret = watch_variables()
        async with connect_registry(cluster_file(cluster_path)) as volumes:
            worker = RestoreWorker(volumes, partial(chunk_client, volumes.cluster), read_keys)
            await worker.run(is_outdated=has_new_secret)

    run_async(work)
