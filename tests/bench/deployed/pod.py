"""dfs with a client in a pod, which has its own network namespace on the host of a replica."""

import contextlib
import itertools

from deployed.dfs_cluster import ClusterWithMetrics, Dfs
from deployed.system import POD, SERVERS

POD_NODE = SERVERS[0]


def host_of(machine):
    return POD_NODE if machine == POD else machine


class ClusterWithPod(ClusterWithMetrics):
    def variables(self, machine):
        """The settings of the daemons and mounts, among them the pod and the chunkserver beside it.

        A version ignores the variables that it does not know.
        """
        host = host_of(machine)
        variables = super().variables(host)
        if host == POD_NODE:
            variables["DFS_READ_SOCKET_DIR"] = str(self.rig.base)
        return variables


class DfsWithPod(Dfs):
    """A cluster for the pod alone.

    The machines of a rig share their files and their boot ID, so any other client would also reach
    the socket for local reads.  For the same reason, only the pod's node offers one.
    """

    cluster_kind = ClusterWithPod

    def start(self, stack):
        self.rig.add(POD)
        super().start(stack)

    def delay(self, round_trip_ms):
        """The packets between the pod and its node do not leave their host, so they get no delay."""
        delays = contextlib.ExitStack()
        for one, other in itertools.combinations(self.rig.machines, 2):
            if round_trip_ms and host_of(one) != host_of(other):
                delays.enter_context(self.rig.network.delay(round_trip_ms / 2000, [one], [other]))
        return delays
