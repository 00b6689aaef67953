"""Collects the report of `dfs volume info`."""

from dfs.base.ids import Redundancy
from dfs.cli.common.client import registry
from dfs.cli.volumes.volume_history import EntryWithHistoryJson, read_history
from dfs.cli.volumes.volume_space import VolumeSpaceJson, read_space
from dfs.cli.volumes.volumelist import entry_as_dict, with_default_copies
from dfs.client.data.quotas.quota import read_limits, read_usage
from dfs.client.data.replication import read_copies
from dfs.client.filesystem import FileSystem
from dfs.client.opening import granted_volumes
from dfs.client.registry import CREATED, VolumeInfo
from dfs.volume.block import BLOCK, fs_type_of
from dfs.volume.records.params import as_volume_params


class VolumeDetailsJson(EntryWithHistoryJson, VolumeSpaceJson):
    """The settings, usage and metadata replicas of a volume."""

    bytes: int
    inodes: int
    quota_bytes: int | None
    quota_files: int | None
    copies: Redundancy
    seq: int
    checkpoint: int
    homes: list[str]  # the nodes that have its journal


async def read_details(fs: FileSystem, name: str) -> VolumeDetailsJson:
    """Return the report on an open volume; raises `DfsError`."""
    session = fs.session
    cluster = session.cluster
    size, inodes = await read_usage(session)
    quota_bytes, quota_files = await read_limits(session)
    entry = with_default_copies(await _entry(fs, name), cluster.get_map())
    copies = await read_copies(session) or entry.params["n"]
    known = cluster.get_map()
    return {
        **entry_as_dict(entry),
        "bytes": size,
        "inodes": inodes,
        "quota_bytes": quota_bytes or None,
        "quota_files": quota_files or None,
        "copies": copies,
        "seq": session.view.seq,
        "checkpoint": session.view.root_seq,
        "homes": [known.node(n).name for n in known.volume_replicas(entry.volume_id)],
        **await read_history(cluster, session.volume),
        **await read_space(fs, name),
    }


async def _entry(fs: FileSystem, name: str) -> VolumeInfo:
    """Return a volume's registry entry.  For a user, build it from the session's parameters."""
    if await granted_volumes(fs.session.cluster) is None:
        async with registry(fs.session.cluster, mode="ro") as volumes:
            return await volumes.find(name)
    params = fs.session.params
    fields = {
        "n": params["n"],
        "w": params["w"],
        "created": params["created"],
        "class": params["class"],
        "compress": params["compress"],
        "acls": params.get("acls", False),
        "history": None,
    }
    if fs_type := fs_type_of(params):
        fields[BLOCK] = fs_type
    return VolumeInfo(name, fs.session.volume, CREATED, as_volume_params(fields))
