"""A real local cluster for tests: processes, loopback ports, a mount; all through the command line.

Everything a test does to the cluster, a user could do: `dfs cluster init`, `up`, `mount`.  Faults are
signals sent to the pids of the pid files, which are this cluster's own.
"""

import contextlib
import itertools
import json
import os
import random
import re
import select
import shutil
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import trio

from dfs.base.clock import SystemClock
from dfs.client.connect import ClusterRef, connect
from dfs.cluster.map import METADATA
from dfs.disk.real import RealDisk
from dfs.env import Env
from dfs.errors import DfsError
from dfs.metadata.kv.replica import GET, PREFIX, partition_of_row, row_of
from dfs.metadata.store.engine import Store
from dfs.mounts.serving import servers_of
from dfs.system import linux
from tests.support.plugins import forkserver
from tests.support.release_trees import is_release
from tests.support.waiting import wait_until

ROOT = Path(__file__).resolve().parents[3]
ROLES = ("metadata", "chunkserver")
PACKAGES = ("dfs", *ROLES, "fuse")
COPIES = 3
RECONNECT_PAUSE = 1.0  # seconds for which a 0.1 mount considers a restarted server down


BLOCK = 250  # ports
_blocks = {}  # first port -> the socket that keeps this block for this process


def block_of_ports():
    """Reserve a block of ports against other test processes, and return its first port.

    A cluster starts to listen some time after its ports are chosen, so concurrent test runs must
    search elsewhere. The reservation ends with this process.
    """
    for first in range(21000, 32000, BLOCK):  # the kernel gives out those from 32768 on
        port_lock = socket.socket(socket.AF_UNIX)
        try:
            port_lock.bind(f"\0dfs-test-ports-{first}")
        except OSError:
            port_lock.close()
            continue
        _blocks[first] = port_lock
        return first
    raise RuntimeError("no free ports")


def free_ports(count):
    """A base port with `count` free loopback ports from it on."""
    for first in itertools.chain(list(_blocks), iter(block_of_ports, None)):
        for base in range(first, first + BLOCK - count, count + 7):
            socks = []
            try:
                for port in range(base, base + count):
                    s = socket.socket()
                    s.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                    socks.append(s)
                    s.bind(("127.0.0.1", port))
            except OSError:
                continue
            else:
                return base
            finally:
                for s in socks:
                    s.close()
    raise AssertionError("block_of_ports ends the search")


def end_in_order():
    """Make a script clean up its clusters on SIGTERM, for example from timeout(1)."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))


class LocalCluster:
    """Some nodes (a process for each of `roles`) in one directory, and the mounts made from it."""

    def __init__(self, base, nodes=3, roles=ROLES, disks=0):
        self.disks = disks  # per node; each is a member NODE-diskN, and NODE has no chunkserver
        self.dir = Path(base) / "cluster"
        self.nodes = [f"node{i + 1}" for i in range(nodes)]
        self.roles = roles
        self.mounts = []
        self.env = {**os.environ, "DFS_CLUSTER": str(self.dir / "cluster.json"), "NO_COLOR": "1"}
        self.env["DFS_BACKUP_TIMER"] = "0"  # Benchmarks too start their backups themselves.
        self.env["DFS_SAVED_CHANGES"] = str(self.dir / "saved-changes")

    def steer_collectors(self, flag):
        """`--pause` or `--resume` the GC cycles. Under `dfs gc pause`, they still do most work."""
        for node in self.nodes:
            self.dfs("node", "workers", node, flag, "collect")

    def dfs(self, *args, check=True, timeout=120, prefix=(), variables=None, **kw):
        """Run `dfs ...` with these further environment `variables`; returns the CompletedProcess."""
        kw.setdefault("text", True)
        words = list(map(str, args))
        env = self.env | (variables or {})
        tree = self._source_tree(kw.get("cwd"), env)
        network = re.fullmatch(r"nsenter --net=(\S+)", " ".join(map(str, prefix)))
        if tree and (network or not prefix) and kw.keys() <= {"text", "cwd"}:
            done = forkserver.run(
                words, env, tree=tree, timeout=timeout, netns=network and network[1], **kw
            )
        else:
            done = subprocess.run(
                [*prefix, sys.executable, "-m", "dfs.cli.main", *words],
                env=env,
                capture_output=True,
                timeout=timeout,
                check=False,
                **kw,
            )
        if check and done.returncode:
            raise AssertionError(
                f"dfs {' '.join(map(str, args))}: {done.returncode}\n{done.stdout}{done.stderr}\n{self.logs()}"
            )
        return done

    def _source_tree(self, directory, env):
        """The tree from which a command in `directory` imports dfs; None if it is no plain tree."""
        path = env.get("PYTHONPATH")
        if path in (None, os.environ.get("PYTHONPATH")):
            path = ROOT
        tree = Path(path)
        if tree != ROOT and not is_release(tree):
            return None
        # `python -m` imports from its directory first, unless PYTHONSAFEPATH is set.
        directory = Path(directory or ROOT)
        shadows = directory != tree and any((directory / name).exists() for name in PACKAGES)
        return None if shadows and not env.get("PYTHONSAFEPATH") else tree

    def init(self):
        base = free_ports((1 + max(self.disks, 1)) * len(self.nodes))
        if self.roles != ROLES:
            spec = self.spec(
                [f"tcp://127.0.0.1:{base + i}" for i in range(len(self.nodes) + COPIES)]
            )
            self.dfs("cluster", "init", "--dir", self.dir, "--spec", spec)
            return self
        layout = ["--nodes", len(self.nodes), *(["--disks", self.disks] if self.disks else [])]
        self.dfs("cluster", "init", "--dir", self.dir, *layout, "--base-port", base)
        return self

    def spec(self, addresses):
        """Write the description of a cluster of metadata nodes, each in a zone of its own.

        The replication factor follows the number of chunkservers, so the first three nodes have
        one.
        """
        nodes = [
            {"name": name, "zone": f"zone{i + 1}", "host": f"host-{name}"}
            | {"metadata_addr": addresses[i]}
            for i, name in enumerate(self.nodes)
        ]
        for node, address in zip(nodes, addresses[len(nodes) :], strict=False):
            node["chunk_addr"] = address
        path = self.dir.parent / "spec.json"
        path.write_text(json.dumps({"nodes": nodes}))
        return path

    def up(self, *names):
        self.dfs("cluster", "up", "--dir", self.dir, *names)
        return self

    def refused(self, *args, **kw):
        """Run `dfs ...`, which fails with one line; returns that line."""
        done = self.dfs(*args, check=False, **kw)
        assert done.returncode == 1, (args, done.stdout, done.stderr)
        assert len(done.stderr.splitlines()) == 1, done.stderr
        return done.stderr.strip()

    def apply(self, *edit, wait=60):
        """Stage one edit, if given, then apply the staged edits and wait for them to complete."""
        if edit:
            self.dfs("cluster", "node", *edit)
        epoch = json.loads(self.dfs("cluster", "plan", "--json").stdout)["epoch"]
        return self.dfs("cluster", "apply", "--epoch", epoch, "--wait", wait)

    def down(self, *names):
        self.dfs("cluster", "down", "--dir", self.dir, *names)

    def pid(self, node, role):
        return int((self.dir / "run" / f"{node}-{role}.pid").read_text())

    def kill(self, node, roles=None, sig=signal.SIGKILL):
        pids = self.pids(node, roles)
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, sig)
        if sig == signal.SIGKILL:
            for pid in pids:
                wait_gone(pid)

    def pids(self, node, roles=None):
        """The daemons of a node with all its disks, or of one disk."""
        roles = self.roles if roles is None else roles
        if not self.disks:
            return [self.pid(node, role) for role in roles]
        files = [file for role in roles for file in self.dir.glob(f"run/{node}-*{role}.pid")]
        return [int(file.read_text()) for file in files]

    def kill_all(self):
        """kill -9 of every process of the cluster, mounts included, as close together as possible."""
        pids = [pid for node in self.nodes for pid in self.pids(node)]
        pids += [int(p.read_text()) for p in (self.dir / "run").glob("mount*.pid")]
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        for pid in pids:
            wait_gone(pid)
        for m in self.mounts:
            subprocess.run(["umount", "-l", str(m)], check=False, capture_output=True)
        for p in (self.dir / "run").glob("mount*.pid"):
            p.unlink()

    def mount(self, volume, where, *options):
        where = Path(where)
        where.mkdir(parents=True, exist_ok=True)
        self.dfs("mount", volume, where, *options)
        if where not in self.mounts:
            self.mounts.append(where)
        return where

    def umount(self, where):
        self.dfs("umount", where)

    def status(self, check=False):
        return json.loads(self.dfs("cluster", "status", "--json", check=check).stdout)

    def ask(self, work):
        """The result of `await work(cluster)` over a connection of our own."""

        async def main():
            async with connect(ClusterRef.load(self.dir / "cluster.json"), name="test") as c:
                return await work(c)

        return trio.run(main)

    def map(self):
        """The newest map that any metadata node has."""

        async def newest(c):
            await c.refresh_map()
            return c.get_map()

        return self.ask(newest)

    def node_status(self, *names, role=METADATA):
        """The status of each daemon with this role that responds."""

        async def work(c):
            found = {}
            for node in c.get_map().nodes:
                if names and node.name not in names:
                    continue
                with contextlib.suppress(DfsError):
                    (status,), _ = await c.rpc.call(node.address(role), "node.status", timeout=3)
                    found[node.name] = status
            return found

        return self.ask(work)

    def flushed(self, node):
        """Wait until a metadata node has a table, and has finished those that it is writing.

        Table files appear before they are complete. A node that stops then recovers from its log.
        """

        def done():
            store = self.node_status(node).get(node, {}).get("store")
            return store and store["tables"] and not store["frozen"]

        wait_until(done, what=f"{node} has written its memtables out")
        return sorted((self.dir / node / "metadata").rglob("*.sst"))

    def copies(self, keys, space=0):
        """Ask each replica directly. Returns key -> {replica: stored bytes, or the error}."""

        async def work(c):
            await c.refresh_map()
            current = c.get_map()
            wanted = {}  # node -> rows
            for key in keys:
                row = row_of(space, key)
                for replica in current.read_replicas(METADATA, partition_of_row(row)):
                    wanted.setdefault(replica, []).append((key, row))
            found = {key: {} for key in keys}
            for replica, rows in wanted.items():
                for i in range(0, len(rows), 100):
                    part = rows[i : i + 100]
                    requests = tuple((GET, row) for _, row in part)
                    (replies,), _ = await c.rpc.call(
                        current.address(METADATA, replica), "reg.batch", (replica, requests),
                        timeout=10, epoch=current.epoch,
                    )  # fmt: skip
                    for (key, _), reply in zip(part, replies, strict=True):
                        found[key][current.node(replica).name] = reply
            return found

        return self.ask(work)

    def differing(self, keys):
        """The keys whose replicas differ."""
        return [key for key, held in self.copies(keys).items() if len(set(held.values())) > 1]

    def rows(self, node):
        """The key-value entries in the store of a stopped node, as row -> bytes."""
        env = Env(
            SystemClock(), RealDisk(self.dir / node / "metadata"), None, None, random.Random(1)
        )

        async def work():
            store = await Store.open(env)
            try:
                return dict(store.iterate(PREFIX, bytes((PREFIX[0] + 1,))))
            finally:
                store.close()

        return trio.run(work)

    def log(self, node, role="metadata"):
        """The complete log of a daemon."""
        return (self.dir / "log" / f"{node}-{role}.log").read_text(errors="replace")

    def logs(self, lines=15):
        text = ""
        for p in sorted((self.dir / "log").glob("*.log")) if (self.dir / "log").exists() else []:
            text += (
                f"== {p.name}\n"
                + "\n".join(p.read_text(errors="replace").splitlines()[-lines:])
                + "\n"
            )
        return text

    def destroy(self):
        for p in (self.dir / "run").glob("*.pid") if (self.dir / "run").exists() else []:
            with contextlib.suppress(ProcessLookupError, FileNotFoundError, ValueError):
                pid = int(p.read_text())
                if started(pid) < p.stat().st_mtime + 2:  # one run uses each pid more than once
                    os.kill(pid, signal.SIGKILL)
        for m in self.mounts:  # An earlier unmount would wait for a process that is stopped.
            subprocess.run(["umount", "-cl", str(m)], check=False, capture_output=True)
        shutil.rmtree(self.dir, ignore_errors=True)


def started(pid):
    """When a process began, in seconds of the wall clock."""
    ticks = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[19])
    boot = time.clock_gettime(time.CLOCK_REALTIME) - time.clock_gettime(time.CLOCK_BOOTTIME)
    return boot + ticks / os.sysconf("SC_CLK_TCK")


def mount_process(pid):
    """The process that serves requests, given the process in a mount's pid file."""
    return (servers_of(pid) or [pid])[-1]


def wait_gone(pid, timeout=60):
    """Wait until all threads of a process have ended: a zombie may have one that holds its port."""
    try:
        process = linux.pidfd_open(pid)
    except ProcessLookupError:
        return
    try:
        ended, _, _ = select.select([process], [], [], timeout)
    finally:
        os.close(process)
    assert ended, f"process {pid} does not die"
