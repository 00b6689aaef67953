"""dfs with TLS, and with the volumes and mounts of Kubernetes claims."""

import shlex
import sys
from collections import Counter

import trio
from deployed.busy_loops import unit_weight
from deployed.system import CLIENT, SERVERS, DeployedSystem, on
from overload import counters

from dfs.csi.named_locks import NamedLocks
from dfs.csi.volumes import VolumeController
from dfs.system.command_line import command_line
from tests.support.clusters.localcluster import ROOT
from tests.support.rig.cluster import RigCluster


class ClusterWithMetrics(RigCluster):
    daemon_options = ("--metrics", "0")
    own_sessions = True


class Dfs(DeployedSystem):
    """The version in `checkout`.  `flags` replace the mount flags of the claims."""

    cluster_kind = ClusterWithMetrics

    def __init__(self, base, checkout=ROOT, *, encrypts=True, flags=None):
        super().__init__(base)
        self.checkout = checkout
        self.encrypts = encrypts
        self.flags = flags

    def start(self, stack):
        cluster = self.cluster_kind(self.rig, SERVERS, tree=self.checkout, secure=self.encrypts)
        self.cluster = stack.enter_context(cluster)
        self.cluster_file = cluster.dir / "cluster.json"

    def describe(self):
        version = self.cluster.dfs("--version").stdout.strip().removeprefix("dfs ")
        return f"{version}, three nodes"

    def provide(self, volume, claim):
        controller = VolumeController(self.cluster_file, NamedLocks())
        with self.rig[CLIENT].entered():
            trio.run(controller.create_volume, claim.request(volume))

    def mount_command(self, machine, where, volume, claim):
        return self.command(machine, "mount", *claim.mount_flags(self.flags), volume, where)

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

    def cpu_weight(self, pid):
        words = command_line(pid)
        daemons = (name for name in ("metadata", "chunkserver") if name.encode() in words)
        return unit_weight(self.checkout, f"dfs-{next(daemons, 'mount')}@.service")

    def pid_files(self):
        return f"{self.cluster.dir}/run/*.pid"

    def requests(self):
        found = Counter()
        for machine in self.servers:
            with machine.entered():
                found += counters(self.cluster, machine.name)
        return found
