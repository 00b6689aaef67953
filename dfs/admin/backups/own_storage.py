"""Detects a target that the cluster itself stores, behind a mount or an S3 gateway.

Names prove nothing, because another cluster may have a volume of the same name. A suspect target
therefore gets a temporary file with a random mark, which is then looked for in the volume.
"""

import os
import tempfile
from collections.abc import Callable
from pathlib import Path

from dfs.admin.backups.catalog import CATALOG
from dfs.admin.backups.documents import ALL_VOLUMES
from dfs.admin.backups.policies import BackupPolicy
from dfs.base.ids import ROOT_INO
from dfs.client.backup.s3 import BucketStore, split_url
from dfs.client.backup.stores import DirectoryStore, ObjectStore, run_blocking
from dfs.client.posix.attributes import Attr
from dfs.client.posix.namespace import Namespace
from dfs.client.registry import CREATED, Registry, VolumeInfo
from dfs.client.session.view.fixed import FixedSession
from dfs.client.snapshots import mark_now
from dfs.errors import InvalidArgument, StoreFailed
from dfs.system.vfs.mountinfo import KIND, mounts
from dfs.volume import items
from dfs.volume.view import Txn

PROBE = ".dfs-probe-"


async def check_target(
    volumes: Registry, policy: BackupPolicy, store: ObjectStore, warn: Callable[[str], None]
) -> None:
    """Raise `InvalidArgument` for a target in the policy's volume, and warn of any other volume."""
    holder = ""
    if isinstance(store, BucketStore):
        holder = await _volume_of_bucket(volumes, policy, store)
    elif isinstance(store, DirectoryStore):
        holder = await _volume_of_directory(volumes, policy)
    advice = "choose a target outside the cluster"
    if holder == policy.volume or (holder and policy.whole_cluster):
        raise InvalidArgument(
            f"{policy.target} is in volume {holder} itself, so each backup would contain the"
            f" earlier ones and be lost with the volume: {advice}"
        )
    if holder:
        warn(
            f"{policy.target} is in volume {holder} of this cluster, so the backups would be lost"
            f" with the cluster: {advice}"
        )


async def _volume_of_bucket(volumes: Registry, policy: BackupPolicy, store: ObjectStore) -> str:
    bucket, prefix = split_url(f"{policy.target}/{policy.name}/{CATALOG}")
    if not (suspects := await _named(volumes, bucket)):
        return ""
    name = PROBE + volumes.cluster.random.randbytes(8).hex()
    namespace = Namespace(suspects[0].params["salt"])

    def has_probe(txn: Txn) -> bool:
        ino = ROOT_INO
        for part in (*prefix.split("/"), name):
            if (entry := namespace.find(txn, ino, part.encode())) is None:
                return False
            ino = entry[1]
        return True

    await store.put(f"{CATALOG}/{name}", b"")
    try:
        return await _first_with(volumes, suspects, has_probe)
    finally:
        await store.delete(CATALOG, [name])


async def _volume_of_directory(volumes: Registry, policy: BackupPolicy) -> str:
    mtime = volumes.cluster.random.getrandbits(60)

    def has_probe(txn: Txn) -> bool:
        value = txn.get(items.inode_key(ino))
        return value is not None and Attr.decode(ino, value).mtime == mtime

    try:
        if (found := await run_blocking(policy.target, _mounted_folder, policy)) is None:
            return ""
        folder, mounted = found
        suspects = await _named(volumes, policy.volume, mounted)  # A mount can have any name.
        path, ino = await run_blocking(policy.target, _create_probe, folder, mtime)
        try:
            return await _first_with(volumes, suspects, has_probe)
        finally:
            await run_blocking(policy.target, path.unlink)
    except OSError as e:
        raise StoreFailed(
            f"{policy.target}: {e.strerror}; check the target's disk and permissions"
        ) from e


def _mounted_folder(policy: BackupPolicy) -> tuple[Path, str] | None:
    """The policy's folder or else its parent, and the volume's name, if a dfs mount has it."""
    folders = Path(policy.target, policy.name), Path(policy.target)
    if folder := next(filter(Path.is_dir, folders), None):
        device = folder.stat().st_dev
        for mount in mounts():
            if (mount.kind, mount.device) == (KIND, f"{os.major(device)}:{os.minor(device)}"):
                return folder, mount.source.removeprefix("dfs:").partition(":")[0]
    return None


def _create_probe(folder: Path, mtime: int) -> tuple[Path, int]:
    with tempfile.NamedTemporaryFile(prefix=PROBE, dir=folder, delete=False) as file:
        os.utime(file.fileno(), ns=(mtime, mtime))
        os.fsync(file.fileno())
        return Path(file.name), os.fstat(file.fileno()).st_ino


async def _named(volumes: Registry, *names: str) -> list[VolumeInfo]:
    found = [info for info in await volumes.list() if info.state == CREATED]
    return [info for info in found if info.name in names or ALL_VOLUMES in names]


async def _first_with(
    volumes: Registry, suspects: list[VolumeInfo], has_probe: Callable[[Txn], bool]
) -> str:
    for info in suspects:
        state = await mark_now(volumes, info)
        deadline = volumes.session.deadline
        session = FixedSession(
            volumes.cluster, info.volume_id, info.params, state.root, state.seq, deadline=deadline
        )
        if await session.read(has_probe):
            return info.name
    return ""
