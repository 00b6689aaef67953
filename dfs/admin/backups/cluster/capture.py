"""Decides what a backup of the cluster contains, and reads those records from the cluster."""

from collections.abc import Callable, Sequence
from dataclasses import astuple

from dfs.admin.access.access_keys import AccessKeyStore
from dfs.admin.access.users import UserAdmin
from dfs.admin.backups import documents
from dfs.admin.backups.catalog import IncludedVolume
from dfs.admin.backups.cluster import key_data, records
from dfs.admin.backups.locking import locked
from dfs.admin.backups.policies import POLICY, BackupPolicy, PolicyTable
from dfs.admin.backups.restoring import SUFFIX
from dfs.base.codec import pack
from dfs.base.formatting import count
from dfs.base.ids import CLUSTER_SPACE
from dfs.client.backup.increment import staging_name
from dfs.client.kv import KV
from dfs.client.registry import CREATED, PENDING, RECEIVED, SEALED_KEY, Registry, VolumeInfo
from dfs.client.volumes.links import COPY_OF
from dfs.cluster import settings
from dfs.volume.entries import FOREIGN
from dfs.volume.parameters import KEYSPACE, SENT_PARAMS
from dfs.volume.retention import COLLECTOR_RECORDS

ORIGIN_KEY = b"backup-origin"
# A volume's own stream carries these parameters, or they make sense only in this cluster.
_OMITTED = {*SENT_PARAMS, "salt", "copies", SEALED_KEY, "n", "w", "name"}
_OMITTED |= {FOREIGN, RECEIVED, PENDING, COPY_OF, KEYSPACE, *COLLECTOR_RECORDS}


async def origin_id(volumes: Registry) -> str:
    """Return the random ID of the cluster's contents, in hex. The first call creates it.

    The cluster ID would not do, because an empty cluster can be installed with a saved identity.
    """
    kv = KV(volumes.cluster, space=CLUSTER_SPACE, timeout=volumes.session.deadline)
    async with locked(volumes, "the cluster's origin ID"):
        if (value := (await kv.get(ORIGIN_KEY)).value) is None:
            await kv.put(ORIGIN_KEY, value := volumes.cluster.random.randbytes(16))
    return value.hex()


def is_covered(info: VolumeInfo) -> bool:
    """Whether a volume is complete, and not one that the CSI driver keeps only for snapshots."""
    restoring = staging_name(info.params.get("name", ""), SUFFIX)
    deleted = f"csi-deleted-{info.volume_id.hex()}"
    return info.state == CREATED and info.name not in (restoring, deleted)


async def capture(
    volumes: Registry,
    policy: BackupPolicy,
    out: records.RecordWriter,
    warn: Callable[[str], None],
    included: Sequence[IncludedVolume],
) -> None:
    """Write all records. Access rights come last, so that they include the latest revocations."""
    cluster = volumes.cluster
    timeout = volumes.session.deadline
    await out.add(records.ORIGIN, bytes.fromhex(policy.volume_id), pack([*map(astuple, included)]))
    for info in filter(is_covered, await volumes.list()):
        params = {key: value for key, value in info.params.items() if key not in _OMITTED}
        await out.add(records.VOLUME, info.volume_id, info.name.encode(), pack(params))
    await key_data.capture(cluster, timeout, out, warn)
    if value := (await KV(cluster, space=CLUSTER_SPACE, timeout=timeout).get(settings.KEY)).value:
        await out.add(records.SETTINGS, b"", value)
    for status in await PolicyTable(cluster, timeout=timeout).all():
        if status.policy is None:
            warn(f"an unreadable policy is left out: {status.error}")
        else:
            document = documents.encode(POLICY, status.policy)
            await out.add(records.POLICY, status.name.encode(), document)
    for name, grants in (await UserAdmin(cluster, timeout).list()).items():
        await out.add(records.USER, name.encode(), grants.encode())
    states = await AccessKeyStore(cluster, timeout).list()
    keys = [key for key, state in states.items() if state != "revoked"]
    for key in keys:
        secret = [key.encode()] if policy.recipients else []
        await out.add(records.ACCESS_KEY, key.id.encode(), *secret)
    if keys and not policy.recipients:
        warn(
            f"the backup is not encrypted, so it leaves out {count(len(keys), 'S3 access key')}:"
            " replace the policy with one that has --encrypt-to"
        )
