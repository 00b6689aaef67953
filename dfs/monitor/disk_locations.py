"""Remembers the path of each daemon's disk, so that a report can name it after the daemon has died.

The `health` worker keeps the paths in one KV key, as `(FORMAT, ((node ID, role, path), ...))`.
"""

import logging
from pathlib import Path

from dfs.admin import machine
from dfs.base.codec import pack, unpack
from dfs.base.ids import CLUSTER_SPACE
from dfs.client.connect import Cluster
from dfs.client.kv import KV
from dfs.daemon.datadir import DIRECTORIES, PROGRAMS
from dfs.errors import DfsError
from dfs.monitor.observation import ClusterObservation
from dfs.system.vfs import pathcheck

log = logging.getLogger(__name__)

KEY = b"health/disks"
FORMAT = 1
TIMEOUT = 2.0  # seconds

_Paths = dict[tuple[bytes, str], str]  # by node ID and role


class DiskLocations:
    """The paths that daemons have reported to this observer or to the `health` worker."""

    def __init__(self, cluster: Cluster, file: Path | None) -> None:
        """The cluster file leads to the disks of this machine."""
        self._cluster = cluster
        self._kv = KV(cluster, space=CLUSTER_SPACE, timeout=TIMEOUT)
        # The directory that has a subdirectory for each local node; None without a cluster file.
        self._base = file and (machine.DATA if file.parent == machine.ETC else file.parent)
        self._paths: _Paths = {}
        self._saved: _Paths = {}  # `_paths` as of the last successful `save`

    async def fill_in(self, seen: ClusterObservation, *, has_quorum: bool) -> None:
        """Add `disk_path` to the status of the daemons that are down, as far as it is known."""
        entries = {}
        for node, row in zip(seen.map.nodes, seen.status["nodes"], strict=True):
            for role, program in PROGRAMS.items():
                if entry := row["roles"].get(program):
                    entries[node.node_id, role] = entry
                    if path := entry.get("disk_path") or self._local(node.name, role):
                        self._paths[node.node_id, role] = path
        if has_quorum and any(not x["up"] and key not in self._paths for key, x in entries.items()):
            try:
                self._paths = _decode(*(await self._kv.get(KEY)).values) | self._paths
            except DfsError as e:
                log.debug("the paths of the disks cannot be read: %s", e)
        for key in entries.keys() & self._paths:
            entries[key]["disk_path"] = self._paths[key]

    async def save(self) -> None:
        """Store the paths if they have changed. Raises the errors of `KV`."""
        if self._paths != self._saved:
            entry = await self._kv.get(KEY)
            stored = _decode(*entry.values)
            members = {node.node_id for node in self._cluster.get_map().nodes}
            paths = {key: x for key, x in (stored | self._paths).items() if key[0] in members}
            if paths != stored:
                rows = tuple((*key, path) for key, path in sorted(paths.items()))
                await self._kv.put(KEY, pack((FORMAT, rows)), context=entry.context)
            self._saved = dict(self._paths)

    def _local(self, name: str, role: str) -> str:
        """Return the path of a daemon's disk if the node is on this machine, or else "".

        This reads only the link to the disk, because the disk itself may hang.
        """
        if self._base is None:
            return ""
        link = self._base.absolute() / name / DIRECTORIES[role]
        try:
            if pathcheck.is_symlink(link):
                return str(link.parent / link.readlink())
            return str(link) if pathcheck.exists(link.parent) else ""
        except OSError as e:
            log.debug("cannot examine %s: %s", link, e)
            return ""


def _decode(*siblings: bytes) -> _Paths:
    """Merge the concurrent values of the key, and skip those of another format."""
    tables = (rows for version, rows in map(unpack, siblings) if version == FORMAT)
    return {(node_id, role): path for rows in tables for node_id, role, path in rows}
