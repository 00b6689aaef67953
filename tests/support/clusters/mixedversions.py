"""A local cluster in which nodes and mounts of different releases run side by side."""

import time
from pathlib import Path

from tests.support.clusters.localcluster import RECONNECT_PAUSE, LocalCluster

ROOT = Path(__file__).resolve().parents[3]


class Versions(LocalCluster):
    """A cluster whose commands, and the processes they start, are of the version in `tree`."""

    tree = ROOT

    def dfs(self, *args, **kw):
        self.env["PYTHONPATH"] = str(self.tree)
        return super().dfs(*args, cwd=self.tree, **kw)

    def upgraded_from(self, tree):
        """Create the cluster with a release and run it with this one, so that it can go back."""
        self.tree = tree
        self.init().up()
        self.down()
        self.tree = ROOT
        return self.up()

    def exchange(self, node, tree):
        """Stop a node with the version that runs and start it with another."""
        self.down(node)
        self.tree = tree
        self.up(node)
        time.sleep(RECONNECT_PAUSE)
        for role in self.roles:
            environment = Path(f"/proc/{self.pid(node, role)}/environ").read_bytes()
            assert f"PYTHONPATH={tree}".encode() in environment.split(b"\0")
