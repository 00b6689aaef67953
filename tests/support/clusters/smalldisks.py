"""A local cluster on small disks that a test can fill."""

import errno
import os
import shutil
import subprocess

from tests.support.clusters.localcluster import LocalCluster

MIB = 1 << 20
SHARED = "."  # the directory of the node itself


class SmallDisks:
    """A cluster whose nodes have a tmpfs for their chunks and one for their metadata.

    With `shared`, each node has one tmpfs for both, whose role is `SHARED`.
    """

    def __init__(self, base, disk_bytes, *, shared=False):
        self.roles = (SHARED,) if shared else ("chunks", "metadata")
        self.disk_bytes = disk_bytes
        self.cluster = LocalCluster(base)
        self.disks = {}

    def up(self):
        self.cluster.init()
        for node in self.cluster.nodes:
            for role in self.roles:
                where = self.cluster.dir / node / role
                kept = where.with_suffix(".kept")
                where.rename(kept)
                where.mkdir()
                options = f"size={self.disk_bytes},mode=0700"
                subprocess.run(
                    ["mount", "-t", "tmpfs", "-o", options, "dfs-test", where], check=True
                )
                self.disks[node, role] = where
                shutil.copytree(kept, where, dirs_exist_ok=True)
        self.cluster.up()

    def fill(self, role, free_bytes, nodes=None):
        """Leave `free_bytes` free on the disks of a role."""
        for (node, which), where in self.disks.items():
            if which == role and node in (nodes or self.cluster.nodes):
                self._fill(where, free_bytes)

    def _fill(self, where, free_bytes):
        """Grow the ballast in small steps, because the node may take space at the same time."""
        with open(where / "ballast", "ab") as ballast:
            fd = ballast.fileno()
            while (excess := (s := os.statvfs(where)).f_bavail * s.f_frsize - free_bytes) > 0:
                try:
                    os.posix_fallocate(fd, os.fstat(fd).st_size, min(excess, 4 * MIB))
                except OSError as e:
                    if e.errno != errno.ENOSPC:
                        raise

    def remove_ballast(self):
        """Free the space that `fill` took."""
        for where in self.disks.values():
            (where / "ballast").unlink(missing_ok=True)

    def close(self):
        self.cluster.destroy()
        for where in self.disks.values():
            subprocess.run(["umount", "-l", where], check=False)
