"""Measures disks, to weigh new chunkservers by their size."""

import shutil
from pathlib import Path

from dfs.admin.nodes import statuses
from dfs.cluster.map import CHUNK, ClusterMap
from dfs.cluster.sizing import weight_by_size
from dfs.env import Rpc
from dfs.system.vfs import pathcheck


def size_of(path: Path) -> int:
    """The bytes of the file system that has, or will have, this path."""
    return shutil.disk_usage(next(filter(pathcheck.exists, (path, *path.parents)))).total


async def running_sizes(rpc: Rpc, m: ClusterMap) -> dict[int, int]:
    """The sizes of the disks whose chunkservers answer, by their numbers."""
    return {
        number: answer.get("disk_total", 0)
        for (number, role), answer in (await statuses(rpc, m)).items()
        if role == CHUNK and isinstance(answer, dict)
    }


async def weight_for(rpc: Rpc, m: ClusterMap, size: int) -> float | None:
    """The weight of a disk of `size` bytes beside the running ones; None if none runs."""
    sizes = await running_sizes(rpc, m)
    return weight_by_size(m.nodes, sizes, size)
