"""Changes of a volume's `VolumeLinks`, and the credentials that belong to them."""

from collections.abc import Callable
from dataclasses import replace

from dfs.base.ids import CLUSTER_SPACE
from dfs.client import states
from dfs.client.connect import Cluster
from dfs.client.kv import KV
from dfs.client.registry import Registry, VolumeInfo, change_params, links_in
from dfs.client.snapshots import check_there
from dfs.client.volumes.links import COPY_OF, PARAMETER, VolumeLinks
from dfs.errors import Forbidden, NotFound
from dfs.geo.mirror import MIRRORED, REPLACED
from dfs.geo.storage import INCOMING, MARKED, WORKER
from dfs.volume.view import Txn
from dfs.wire.geo_report import MIRROR


def require_links(info: VolumeInfo) -> VolumeLinks:
    """The links of a volume; raises `NotFound` if it has none."""
    if (links := VolumeLinks.of(info.volume_id, info.params)) is None:
        raise _not_replicated(info)
    return links


def _not_replicated(info: VolumeInfo) -> NotFound:
    return NotFound(
        f"volume {info.name} has no sites or mirrors: see `dfs site add` or `dfs mirror add`"
    )


async def change_links(
    volumes: Registry,
    info: VolumeInfo,
    change: Callable[[VolumeLinks], VolumeLinks],
    *,
    first_name: str = "",
    resync: bool = False,
) -> VolumeLinks:
    """Change the settings, fence the worker, and drop the trees that are no longer needed.

    A volume without links starts under `first_name`. With `resync`, a mirror forgets which state of
    its source it has. The settings are removed when the volume has neither peers nor a group.
    """
    volume = info.volume_id
    now = volumes.cluster.clock.time_ns()

    def op(txn: Txn) -> VolumeLinks:
        check_there(txn, info)
        if (old := links_in(txn, info)) is None and not first_name:
            raise _not_replicated(info)
        old = old or VolumeLinks(volume.hex(), first_name, revision=now // 10**6)
        new = replace(change(old), revision=old.revision + 1)
        stored = new.as_params() if new.peers or new.group else {}
        change_params(
            txn,
            info,
            lambda p: {k: v for k, v in p.items() if k not in (PARAMETER, COPY_OF)} | stored,
        )
        for row in states.named_trees(txn, volume):
            if row.name.startswith(states.INTERNAL) and not _is_needed(row.name, new, resync):
                states.drop_snapshot(txn, volume, row.name)
        return new

    return await volumes.session.transact(op)


def _is_needed(tree: str, links: VolumeLinks, resync: bool) -> bool:
    if tree.startswith(INCOMING):
        return links.peers.get(tree.removeprefix(INCOMING), (MIRROR,))[0] != MIRROR
    if tree in (MIRRORED, REPLACED):
        return bool(links.source) and not resync
    return tree != WORKER and bool(links.group or (links.peers and tree == MARKED))


def _credential_key(volume_id: bytes, peer: str) -> bytes:
    return f"geo/{volume_id.hex()}/{peer}".encode()


async def store_credential(
    cluster: Cluster, volume_id: bytes, peer: str, file: bytes | None
) -> None:
    """Set or remove the credential file with which the worker reads from a peer."""
    kv = KV(cluster, space=CLUSTER_SPACE)
    old = await kv.get(_credential_key(volume_id, peer))
    if file is None:
        await kv.delete(old.key, context=old.context)
    else:
        await kv.put(old.key, file, context=old.context)


async def load_credential(cluster: Cluster, volume_id: bytes, peer: str) -> bytes:
    """The credential file for a peer; raises `Forbidden` if there is none."""
    entry = await KV(cluster, space=CLUSTER_SPACE).get_or_stale(_credential_key(volume_id, peer))
    if not entry.values:
        raise Forbidden("this cluster has no credential for it")
    return entry.values[-1]
