"""The cheapest cluster on a rig, for tests that need links but no disks."""

import contextlib

from tests.support.clusters.localcluster import COPIES
from tests.support.rig.cluster import RigCluster
from tests.support.rig.machines import Rig


class NetCluster(RigCluster):
    """Metadata nodes on a rig of their own. The first three also have a chunkserver.

    `others` names further machines, for clients. The cluster is not bootstrapped.
    """

    has_disks = False

    def __init__(self, base, nodes=5, *, others=(), secure=False):
        names = [f"node{i + 1}" for i in range(nodes)]
        super().__init__(Rig(base, [*names, *others]), names, secure=secure)
        self.roles = ("metadata",)
        self.chunk_nodes = COPIES

    def __enter__(self):
        with contextlib.ExitStack() as stack:
            stack.enter_context(self.rig)
            stack.callback(self.destroy)
            self.init().up()
            self._cleanup = stack.pop_all()
        return self

    def __exit__(self, *exc):
        self._cleanup.close()
