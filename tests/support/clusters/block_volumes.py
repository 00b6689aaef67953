"""Block volumes on a `LocalCluster`. Import the fixture `blocks` into a module of tests/mount."""

import itertools
from pathlib import Path

import pytest

from dfs.block.stack import stack_at
from dfs.client.registry import create_volume
from dfs.mounts.serving import serving
from tests.support.plugins.needs import require

_numbers = itertools.count()


class BlockVolumes:
    """Creates and mounts block volumes. `close` ends the mounts, whatever their state."""

    def __init__(self, cluster, base):
        self.cluster = cluster
        self._base = base
        self._targets = []

    def create(self, fs_type="ext4", size="512M", **params):
        """Return the name of a new volume."""
        name = f"block{next(_numbers)}"
        params |= {"block": fs_type, "quota_bytes": size}
        self.cluster.ask(lambda cluster: create_volume(cluster, name, params))
        return name

    def directory(self):
        """Return a new mount point."""
        target = self._base / f"target{next(_numbers)}"
        target.mkdir()
        self._targets.append(target)
        return target

    def mount(self, volume, *options):
        """Mount on a new directory, and return it."""
        target = self.directory()
        self.cluster.dfs("mount", volume, target, *options)
        return target

    def close(self):
        for target in filter(stack_at, reversed(self._targets)):
            self.cluster.dfs("umount", "--force", target, check=False)


def image_mount_of(target):
    return Path(stack_at(target).image_mount().point)


def supervisor_of(target):
    return serving(image_mount_of(target))[0]


@pytest.fixture
def blocks(sides, tmp_path):
    require("loop", "separate memory")
    volumes = BlockVolumes(sides.cluster, tmp_path)
    yield volumes
    volumes.close()
