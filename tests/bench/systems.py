"""Systems whose servers and clients share one loopback device.  `deployed/` has separate machines.

GlusterFS comes from Debian's packages and uses its default options.  It refuses to run on
127.0.0.0/8, so `isolate` gives the loopback device of a private network another address.
"""

import contextlib
import ctypes
import os
import shlex
import signal
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

from overload import counters

from tests.support.clusters.localcluster import LocalCluster, wait_gone
from tests.support.waiting import wait_until

ADDRESS = "192.0.2.1"
CLONE_NEWNS, CLONE_NEWNET = 0x20000, 0x40000000
REPLICAS = (1, 2, 3)


def shell(command):
    done = subprocess.run(command, shell=True, capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(f"`{command}` failed: {done.stdout}{done.stderr}")
    return done.stdout


def succeeds(command):
    return not subprocess.run(command, shell=True, capture_output=True, check=False).returncode


def isolate():
    """Move this process into a network without a way out, and give it an empty /run."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNS | CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "creating namespaces needs root")
    shell("mount --make-rprivate / && mount -t tmpfs tmpfs /run")
    shell(f"ip link set lo up && ip address add {ADDRESS}/32 dev lo")


@contextlib.contextmanager
def running(tree, *path):
    """A cluster of the version in a checkout, and the mount of its volume v; `path`: more to import from."""
    with tempfile.TemporaryDirectory(prefix="dfs-bench-") as base:
        Path(base).chmod(0o755)
        cluster = LocalCluster(base)
        cluster.env["PYTHONPATH"] = os.pathsep.join(map(str, (tree.resolve(), *path)))
        cluster.env["PYTHONSAFEPATH"] = "1"  # or the working directory would choose the version
        try:
            cluster.init().up()
            cluster.dfs("volume", "create", "v")
            yield cluster, cluster.mount("v", Path(base) / "m")
        finally:
            cluster.destroy()


class ComparedSystem:
    """A file system in the directory `base`, which runs for the duration of a `with` block."""

    programs = ()  # that must be installed
    packages = ""  # that provide them

    def __init__(self, base):
        self.base, self.mounts = base, []
        self.pid_files = f"{base}/*.pid"  # shell patterns, for the daemons and the mounts

    def __enter__(self):
        self.base.mkdir()
        with contextlib.ExitStack() as on_failure:
            on_failure.push(self)
            self.start()
            on_failure.pop_all()
        return self

    def __exit__(self, *_):
        pids = self.pids()
        for where in self.mounts:
            succeeds(f"umount --lazy {where}")
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        for pid in pids:
            wait_gone(pid)

    def start(self):
        """Start the daemons, and create a volume."""

    def mount_command(self, where, *, read_only):
        raise NotImplementedError

    def umount_command(self, where):
        return f"umount {where} && rm -f {where}.pid"

    def requests(self):
        """The requests that the servers have handled, by method, if the system counts them."""
        return Counter()

    def mount(self, *, read_only=False):
        where = self.base / f"mount{len(self.mounts)}"
        where.mkdir()
        self.mounts.append(where)
        shell(self.mount_command(where, read_only=read_only))
        return where

    def umount(self, where):
        shell(self.umount_command(where))

    def pids(self):
        return [int(pid) for pid in shell(f"grep -hs . {self.pid_files}; true").split()]

    def in_background(self, name, command):
        """A shell command that starts `command` with a log and a pid file."""
        files = self.base / name
        return f"{{ setsid {command} >>{files}.log 2>&1 </dev/null & echo $! >{files}.pid; }}"

    def until_mounted(self, where):
        wait = f"until mountpoint -q {where}; do sleep 0.1; done"
        return f"timeout 30 sh -c {shlex.quote(wait)}"


class Dfs(ComparedSystem):
    """A cluster of three nodes."""

    disks, volume_options = 0, ()

    def __init__(self, base):
        super().__init__(base)
        self.cluster = LocalCluster(base, disks=self.disks)
        self.pid_files = f"{self.cluster.dir}/run/*.pid"
        self.cli = f"DFS_CLUSTER={self.cluster.dir}/cluster.json {sys.executable} -m dfs.cli.main"

    def start(self):
        self.cluster.init().up()
        self.cluster.dfs("volume", "create", *self.volume_options, "bench")

    def mount_command(self, where, *, read_only):
        return f"{self.cli} mount {'--read-only' * read_only} bench {where}"

    def umount_command(self, where):
        return f"{self.cli} umount {where}"

    def requests(self):
        return counters(self.cluster)


class GlusterFs(ComparedSystem):
    """A volume of three replicated bricks."""

    programs = ("glusterd", "gluster", "glusterfs")
    packages = "glusterfs-server glusterfs-client"
    layout, bricks = "replica 3", 3

    def start(self):
        base = self.base
        shell("mount -t tmpfs tmpfs /var/log/glusterfs")
        (base / "glusterd.vol").write_text(
            "volume management\n"
            "  type mgmt/glusterd\n"
            f"  option working-directory {base}/state\n"
            "  option transport-type socket\n"
            "  option transport.address-family inet\n"
            "end-volume\n"
        )
        shell(self.in_background("glusterd", f"glusterd --no-daemon -f {base}/glusterd.vol"))
        wait_until(lambda: succeeds("gluster volume list"), what="glusterd answers")
        bricks = " ".join(f"{ADDRESS}:{base}/brick{i + 1}" for i in range(self.bricks))
        shell(f"gluster --mode=script volume create bench {self.layout} {bricks} force")
        self.pid_files += " $(find /run/gluster -name '*.pid')"  # bricks and the self-heal daemon
        shell("gluster --mode=script volume start bench")

    def mount_command(self, where, *, read_only):
        command = (
            f"glusterfs --no-daemon --process-name fuse --volfile-server={ADDRESS}"
            f" --volfile-id=bench {'--read-only' * read_only} {where}"
        )
        return f"{self.in_background(where.name, command)} && {self.until_mounted(where)}"
