"""dfs with TLS, and with the volumes and mounts of Kubernetes claims."""

import contextlib
import itertools
import shlex
import sys
from collections import Counter

import trio
from deployed.system import CLIENT, POD, POD_NODE, SERVERS, DeployedSystem, on
from overload import counters

from dfs.csi.named_locks import NamedLocks
from dfs.csi.volumes import VolumeController
from tests.support.clusters.localcluster import ROOT
from tests.support.rig.cluster import RigCluster


def host_of(machine):
    return POD_NODE if machine == POD else machine


class DeployedCluster(RigCluster):
    daemon_options = ("--metrics", "0")
    own_sessions = True

    def variables(self, machine):
        """The settings that the chart gives the daemons and the mounts of a host.

        The pod and the chunkserver beside it both get theirs here.  Unlike a flag, a variable that
        another version does not know is harmless.
        """
        return super().variables(host_of(machine))


class Dfs(DeployedSystem):
    """This version, or that in another checkout."""

    encrypts = True

    def __init__(self, base, checkout=ROOT):
        super().__init__(base)
        self.checkout = checkout

    def start(self, stack):
        cluster = DeployedCluster(self.rig, SERVERS, tree=self.checkout)
        self.cluster = stack.enter_context(cluster)
        self.cluster_file = cluster.dir / "cluster.json"

    def describe(self):
        version = self.cluster.dfs("--version").stdout.strip().removeprefix("dfs ")
        return f"{version}, three nodes"

    def machine(self, name):
        if name == POD and POD not in self.rig.machines:
            self.rig.add(POD)
        return super().machine(name)

    def delay(self, round_trip_ms):
        """The packets between the pod and its node do not leave their host, so they get no delay."""
        if not round_trip_ms or POD not in self.rig.machines:
            return super().delay(round_trip_ms)
        delays = contextlib.ExitStack()
        for one, other in itertools.combinations(self.rig.machines, 2):
            if host_of(one) != host_of(other):
                delays.enter_context(self.rig.network.delay(round_trip_ms / 2000, [one], [other]))
        return delays

    def provide(self, volume, claim):
        controller = VolumeController(self.cluster_file, NamedLocks())
        with self.rig[CLIENT].entered():
            trio.run(controller.create_volume, claim.request(volume))

    def mount_command(self, machine, where, volume, claim):
        return self.command(machine, "mount", *claim.mount_flags(), volume, where)

    def umount_command(self, machine, where):
        return self.command(machine, "umount", where)

    def command(self, machine, *arguments, **variables):
        """A shell command that runs `dfs` on a machine, with further environment variables."""
        # Without PYTHONSAFEPATH, the working directory would choose the version.
        usual = {"DFS_CLUSTER": self.cluster_file, "PYTHONSAFEPATH": "1"}
        variables = usual | self.cluster.variables(machine.name) | variables
        settings = [f"{name}={value}" for name, value in variables.items()]
        program = sys.executable, "-m", "dfs.cli.main"
        return on(machine, shlex.join(["env", *settings, *program, *map(str, arguments)]))

    def pid_files(self):
        return f"{self.cluster.dir}/run/*.pid"

    def requests(self):
        found = Counter()
        for machine in self.servers:
            with machine.entered():
                found += counters(self.cluster, machine.name)
        return found
