"""A cluster whose nodes live in network namespaces, so that links between them can be cut.

Each node has a namespace with one address on a bridge that lives in a namespace of its own; nothing
touches the machine's network.  Packets are dropped where they leave or arrive, by iptables rules in the
node's namespace.  Needs root, iproute2 and iptables.
"""

import contextlib
import ctypes
import itertools
import os
import signal
import subprocess
import sys
import time

from tests.support.clusters.localcluster import COPIES, RECONNECT_PAUSE, LocalCluster, wait_gone
from tests.support.waiting import wait_until

METADATA_PORT, CHUNK_PORT = 7400, 7401


def run(*args):
    """Run a command. On failure, raise AssertionError with its output."""
    done = subprocess.run(list(map(str, args)), capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{' '.join(map(str, args))}: {done.stderr}"
    return done.stdout


def within(netns):
    """The command prefix that enters a network namespace.

    `ip netns exec` would give it a mount namespace as well, in which whatever is mounted at that
    moment stays mounted: a FUSE mount of another test would not end with its `umount`.
    """
    return ("nsenter", f"--net=/run/netns/{netns}")


@contextlib.contextmanager
def entered(netns):
    """Move this thread, and the processes that it starts, into a network namespace."""
    libc = ctypes.CDLL(None, use_errno=True)
    with open("/proc/thread-self/ns/net") as here, open(f"/run/netns/{netns}") as there:
        if libc.setns(there.fileno(), 0):
            raise OSError(ctypes.get_errno(), f"cannot enter {netns}")
        try:
            yield
        finally:
            libc.setns(here.fileno(), 0)


class Network:
    """Machines on one network: namespaces named TAG-NAME, each with an address on a bridge."""

    _made = itertools.count()

    def __init__(self, names):
        self.tag = f"dfs{os.getpid()}-{next(self._made)}"
        self.hub = f"{self.tag}-hub"
        self.addresses = {name: f"10.99.0.{i}" for i, name in enumerate(names, 1)}

    def netns(self, name):
        """The name of a machine's namespace."""
        return f"{self.tag}-{name}"

    def make(self):
        run("ip", "netns", "add", self.hub)
        run("ip", "-n", self.hub, "link", "add", "hub", "type", "bridge")
        run("ip", "-n", self.hub, "link", "set", "hub", "up")
        for i, (name, address) in enumerate(self.addresses.items(), 1):
            ns = self.netns(name)
            run("ip", "netns", "add", ns)
            run(
                *("ip", "link", "add", "eth0", "netns", ns, "type", "veth"),
                *("peer", "name", f"port{i}", "netns", self.hub),
            )
            run("ip", "-n", self.hub, "link", "set", f"port{i}", "master", "hub", "up")
            run("ip", "-n", ns, "address", "add", f"{address}/24", "dev", "eth0")
            run("ip", "-n", ns, "link", "set", "eth0", "up")
            run("ip", "-n", ns, "link", "set", "lo", "up")

    def remove(self):
        for name in [*map(self.netns, self.addresses), self.hub]:
            subprocess.run(["ip", "netns", "delete", name], capture_output=True, check=False)


class NetCluster(LocalCluster):
    """Metadata nodes, node N at 10.99.0.N; clients run beside any of them (`netns`).

    `others`: names of further machines, for clients.  With `secure` every node and client has a
    credential.
    """

    daemon_options = ()

    def __init__(self, base, nodes=5, *, others=(), secure=False):
        super().__init__(base, nodes, ("metadata",))
        self.secure = secure
        self.processes = []
        self.network = Network([*self.nodes, *others])
        self.addresses = {name: self.network.addresses[name] for name in self.nodes}
        self.netns = self.network.netns
        self.beside = self.nodes[0]  # where `dfs` runs
        self.tree = None  # the checkout of another version for `dfs` and the daemons

    def __enter__(self):
        try:
            self.network.make()
            return self.begin()
        except BaseException:
            self.destroy()
            raise

    def ask(self, work):
        """Not available: outside the namespaces, the cluster's addresses may belong to other hosts."""
        raise AssertionError("its nodes are in networks of their own: use `dfs` or `netns`")

    def __exit__(self, *exc):
        self.destroy()

    def begin(self):
        """Create and start the nodes, on a network that exists."""
        ports = [f"tcp://{a}:{METADATA_PORT}" for a in self.addresses.values()]
        ports += [f"tcp://{a}:{CHUNK_PORT}" for a in [*self.addresses.values()][:COPIES]]
        secure = ("--secure",) if self.secure else ()
        self.dfs("cluster", "init", "--dir", self.dir, "--spec", self.spec(ports), *secure)
        of_all = ("node", "format", "--new", "--cluster-map", self.dir / "map")
        if secure:
            of_all += ("--authority", self.dir / "authority.pem")
        self.at_once(
            (node, (*of_all, "--name", node, "--data", self.dir / node)) for node in self.nodes
        )
        self.up(*self.nodes)
        return self

    def up(self, *names):
        """Start the daemons of nodes; returns when the metadata nodes serve.

        `dfs cluster up` cannot be used, because it refuses to listen beyond loopback without
        credentials.
        """
        begun = {}
        for name in names:
            for role, data in (("metadata", "metadata"), ("chunkserver", "chunks")):
                if (self.dir / name / data).exists():
                    begun[name, role] = self.start(name, role, data)
        for (name, role), process in begun.items():
            self.wait_for_service(name, role, process)
        return self

    def wait_for_service(self, name, role, process):
        def begun():
            return "dfs.daemon: serving" in self.log(name, role) or process.poll() is not None

        wait_until(begun, 60, f"{name} {role} serves")
        assert process.poll() is None, self.logs()

    def start(self, name, role, data):
        """Start one daemon beside its node's address."""
        path = self.dir / name
        log = self.dir / "log" / f"{name}-{role}.log"
        command = (
            "-P",
            "-m",
            role,
            "--data",
            path / data,
            "--map",
            path / "map",
            "--insecure-listen-any",
            *self.daemon_options,
        )
        with log.open("wb") as out:
            process = subprocess.Popen(
                [*within(self.netns(name)), sys.executable, *map(str, command)],
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                cwd=self.tree,
                env=self.versioned(),
            )
        (self.dir / "run" / f"{name}-{role}.pid").write_text(f"{process.pid}\n")
        self.processes.append(process)
        return process

    def at_once(self, commands):
        """Run `dfs ...` beside nodes, all at the same time; (node, arguments)."""
        processes = [
            subprocess.Popen(
                [*within(self.netns(node)), *self.command(*args)],
                cwd=self.tree,
                env=self.versioned(),
                stdout=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
                text=True,
            )
            for node, args in commands
        ]
        stderr = [process.communicate(timeout=90)[1] for process in processes]
        assert not any(process.returncode for process in processes), "".join(stderr) + self.logs()

    def versioned(self):
        return self.env | ({"PYTHONPATH": str(self.tree)} if self.tree else {})

    def command(self, *args):
        return [sys.executable, "-m", "dfs.cli.main", *map(str, args)]

    def dfs(self, *args, beside=None, **kw):
        """Run `dfs ...` beside a node."""
        ns = self.netns(beside or self.beside)
        kept, self.env = self.env, self.versioned()
        try:
            return super().dfs(*args, prefix=within(ns), cwd=self.tree, **kw)
        finally:
            self.env = kept

    def exchange(self, node, tree):
        """Stop a node with the version that runs and start it with another, as docs/upgrading.md says."""
        self.kill(node, self.running(node), signal.SIGTERM)
        for role in self.running(node):
            wait_gone(self.pid(node, role))
        self.tree = tree
        self.up(node)
        wait_until(self.works, 60, f"all is well after {node} was exchanged")
        time.sleep(RECONNECT_PAUSE)

    def works(self):
        """Whether all daemons are healthy, so that the next one may be stopped."""
        roles = [r for node in self.status()["nodes"] for r in node["roles"].values()]
        return all(role["up"] and not role.get("unhealthy") for role in roles)

    def running(self, node):
        return [
            role
            for role in ("metadata", "chunkserver")
            if (self.dir / "run" / f"{node}-{role}.pid").exists()
        ]

    # ------------------------------------------------------------------------------------- faults

    def rule(self, node, *rule):
        run(*within(self.netns(node)), "iptables", "-A", *rule, "-j", "DROP")

    def cut(self, one_side, other_side):
        """Drop all packets between the two groups."""
        for node in one_side:
            for peer in other_side:
                self.deafen(node, peer)
                self.rule(node, "OUTPUT", "-d", self.network.addresses[peer])

    def deafen(self, node, peer):
        """Drop the packets from `peer` to `node`, but not those in the other direction."""
        self.rule(node, "INPUT", "-s", self.network.addresses[peer])

    def lose(self, node, share):
        """Drop a fraction of the packets that reach a node."""
        self.rule(
            node, "INPUT", "-i", "eth0", "-m", "statistic", "--mode", "random",
            "--probability", share,
        )  # fmt: skip

    def heal(self):
        """Remove all network faults."""
        for node in self.nodes:
            run(*within(self.netns(node)), "iptables", "-F")

    def destroy(self):
        super().destroy()
        for process in self.processes:
            process.wait(10)
        self.network.remove()
