"""A dfs cluster on the machines of a rig. See README.md."""

import os
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.support.clusters.localcluster import RECONNECT_PAUSE, ROLES, LocalCluster, wait_gone
from tests.support.rig.machines import abort_mount
from tests.support.waiting import wait_until

METADATA_PORT = 7400
CHUNK_PORT = 7401
DATA_DIRECTORIES = {"metadata": "metadata", "chunkserver": "chunks"}


class RigCluster(LocalCluster):
    """A cluster as it is deployed: each of `nodes` runs both daemons on its own disk, with TLS.

    The rig's other machines are for clients. `tree` is the checkout of another version, for the
    commands and daemons that start while it is set. Clusters that share a rig each need a `base`.
    """

    daemon_options = ()
    has_disks = True  # otherwise the data is in plain directories, which a power cut leaves alone
    own_sessions = False  # whether each daemon gets a session, and so its own share of the CPUs

    def __init__(self, rig, nodes, *, tree=None, secure=True, base=None):
        super().__init__(base or rig.base)
        self.rig = rig
        self.network = rig.network
        self.netns = rig.network.netns
        self.nodes = list(nodes)
        self.chunk_nodes = len(self.nodes)  # this many nodes have a chunkserver
        self.tree = tree
        self.secure = secure
        self.beside = self.nodes[0]  # the machine on which commands run by default
        self.processes = []

    def __enter__(self):
        try:
            return self.begin()
        except BaseException:
            self.destroy()
            raise

    def __exit__(self, *exc):
        self.destroy()

    def begin(self):
        """Create the cluster, and return it when it is ready for volumes."""
        self.init().up()
        self.dfs("cluster", "bootstrap")
        return self

    def init(self):
        hosts = [self.rig[node].address for node in self.nodes]
        addresses = [f"tcp://{host}:{METADATA_PORT}" for host in hosts]
        addresses += [f"tcp://{host}:{CHUNK_PORT}" for host in hosts[: self.chunk_nodes]]
        secure = ["--secure" if self.secure else "--insecure"]
        if self.tree and secure[0] not in self.dfs("cluster", "init", "--help").stdout:
            secure = []  # Up to release 0.7, that is the default.
        self.dfs("cluster", "init", "--dir", self.dir, "--spec", self.spec(addresses), *secure)
        with ThreadPoolExecutor() as pool:
            list(pool.map(self._format, self.nodes))
        return self

    def _format(self, node):
        if self.has_disks:
            (self.dir / node).symlink_to(self.rig[node].disk.path / "dfs")
        options = ["--cluster-map", self.dir / "map", "--data", (self.dir / node).resolve()]
        if self.secure:
            options += ["--authority", self.dir / "authority.pem"]
        self.dfs("node", "format", "--new", "--name", node, *options, beside=node)

    def up(self, *names):
        """Start the daemons of these nodes, or of all, and wait until they serve.

        `dfs cluster up` cannot be used, because it refuses to listen beyond loopback without
        credentials.
        """
        begun = {}
        for name in names or self.nodes:
            self.rig[name].assert_on()
            for role, data in DATA_DIRECTORIES.items():
                if (self.dir / name / data).exists():
                    begun[name, role] = self.start(name, role, data)
        for (name, role), process in begun.items():
            self._wait_for_service(name, role, process)
        return self

    def _wait_for_service(self, name, role, process):
        def begun():
            return "dfs.daemon: serving" in self.log(name, role) or process.poll() is not None

        wait_until(begun, 60, f"{name} {role} serves")
        assert process.poll() is None, self.logs()

    def start(self, name, role, data):
        """Start one daemon. The log of its previous run moves to the end of `NAME-ROLE.old`."""
        log = self.dir / "log" / f"{name}-{role}.log"
        if log.exists():
            with log.with_suffix(".old").open("ab") as old:
                old.write(log.read_bytes())
            log.unlink()
        path = (self.dir / name).resolve()
        options = ["--data", path / data, "--map", path / "map", "--insecure-listen-any"]
        process = self.rig[name].spawn(
            *(sys.executable, "-P", "-m", role, *options, *self.daemon_options),
            log=log,
            cwd=self.tree,
            env=self.env | self.variables(name),
            start_new_session=self.own_sessions,
        )
        (self.dir / "run" / f"{name}-{role}.pid").write_text(f"{process.pid}\n")
        self.processes.append(process)
        return process

    def power_on(self, *nodes):
        """Boot nodes after a power cut, and start their daemons."""
        for node in nodes:
            self.rig[node].power_on()
        self.up(*nodes)

    def variables(self, machine):
        """What a dfs process on a machine needs in its environment, beside `env`."""
        variables = {"NODE_NAME": f"host-{machine}"}  # the host of the node in `spec`
        if self.tree:
            variables["PYTHONPATH"] = os.fspath(self.tree)
        return variables

    def command(self, *args):
        return [sys.executable, "-m", "dfs.cli.main", *map(str, args)]

    def dfs(self, *args, beside=None, variables=None, **options):
        """Run `dfs ...` on the machine `beside`."""
        machine = self.rig[beside or self.beside]
        machine.assert_on()
        variables = self.variables(machine.name) | (variables or {})
        with self.network.outside():  # the command may start a fork server, which outlives the rig
            return super().dfs(
                *args, prefix=machine.prefix, cwd=self.tree, variables=variables, **options
            )

    def mount(self, volume, where, *options, beside=None):
        """Mount a volume on the machine `beside`. Every process of the host can use the mount."""
        where = Path(where)
        where.mkdir(parents=True, exist_ok=True)
        self.dfs("mount", volume, where, *options, beside=beside)
        for machine in self.rig.machines.values():
            machine.mount_points.discard(where)
        self.rig[beside or self.beside].mount_points.add(where)
        if where not in self.mounts:
            self.mounts.append(where)
        return where

    def umount(self, where):
        machines = self.rig.machines.values()
        owners = (machine.name for machine in machines if Path(where) in machine.mount_points)
        self.dfs("umount", where, beside=next(owners, None))

    def ask(self, work):
        with self.rig[self.beside].entered():
            return super().ask(work)

    def exchange(self, node, tree):
        """Stop a node and start it with another version, as docs/upgrading.md says."""
        self.kill(node, self.running(node), signal.SIGTERM)
        for role in self.running(node):
            wait_gone(self.pid(node, role))
        self.tree = tree
        self.up(node)
        wait_until(self.works, 60, f"all is well after {node} was exchanged")
        time.sleep(RECONNECT_PAUSE)

    def works(self):
        """Whether all daemons are healthy, so that the next one may be stopped."""
        roles = [role for node in self.status()["nodes"] for role in node["roles"].values()]
        return all(role["up"] and not role.get("unhealthy") for role in roles)

    def running(self, node):
        return [role for role in ROLES if (self.dir / "run" / f"{node}-{role}.pid").exists()]

    def destroy(self):
        """Remove the cluster without waiting for it, because faults may still be active."""
        while self.mounts:
            abort_mount(self.mounts.pop())
        super().destroy()
