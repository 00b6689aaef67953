"""`mount -t dfs` and /etc/fstab, with the real mount(8): on a machine that has `mount.dfs`.

That is a mount namespace whose /sbin has links to all that is in the real one, and the two helpers.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.clusters.localcluster import wait_gone
from tests.support.hosts.namespaces import forgets
from tests.support.plugins.needs import require

pytestmark = pytest.mark.mount
LAUNCHERS = Path(__file__).resolve().parents[2] / "dfs/launchers"
SBIN = Path("/sbin").resolve()


class Machine:
    """Runs programs where mount(8) finds `mount.dfs`, with an fstab of its own."""

    def __init__(self, base, env):
        self.fstab = base / "fstab"
        self.env = {**env, "LIBMOUNT_FSTAB": str(self.fstab)}
        del self.env["DFS_CLUSTER"]
        sbin, real = base / "sbin", base / "real"
        sbin.mkdir()
        real.mkdir()
        for name in os.listdir(SBIN):
            (sbin / name).symlink_to(real / name)
        for name in ("mount.dfs", "umount.fuse.dfs", "umount.fuseblk.dfs"):
            script = (LAUNCHERS / name).read_text().replace("#!python", f"#!{sys.executable}")
            (sbin / name).unlink(missing_ok=True)
            (sbin / name).write_text(script)
            (sbin / name).chmod(0o755)
        self._holder = subprocess.Popen(
            ["unshare", "--mount", "--propagation", "private", "sh", "-ec",
             f"{forgets()}mount --bind {SBIN} {real}; mount --bind {sbin} {SBIN}; echo; exec cat"],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE,
        )  # fmt: skip
        assert self._holder.stdout.readline() == b"\n"

    def run(self, *command, status=0):
        """Run a command that must exit with this status. Returns both output streams."""
        enter = ["nsenter", f"--target={self._holder.pid}", "--mount", "--"]
        done = subprocess.run(
            [*enter, *map(str, command)],
            env=self.env,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=90,
            check=False,
        )
        assert done.returncode == status, (command, done)
        return done.stdout.strip()

    def close(self):
        self._holder.communicate()


@pytest.fixture
def machine(cluster, tmp_path):
    require("fuse")
    made = Machine(tmp_path, cluster.env)
    try:
        yield made
    finally:
        made.close()


@pytest.mark.full
@pytest.mark.needs("loop", "Linux 6.18")
def test_an_fstab_line_with_syncfs_keeps_its_source_and_its_helpers(cluster, machine, tmp_path):
    cluster.dfs("volume", "create", "synced")
    cluster.dfs("mkdir", "synced:/sub")
    point = tmp_path / "m"
    point.mkdir()
    options = f"_netdev,syncfs,transport=kernel,cluster={cluster.dir / 'cluster.json'}"
    machine.fstab.write_text(f"synced:/sub {point} dfs {options} 0 0\n")
    assert machine.run("mount", "-a") == ""
    try:
        machine.run(sys.executable, "-m", "dfs.cli.main", "mount-point", "release", point)
        assert machine.run("mount", "-a") == "", "existing mounts must be left alone"
        assert machine.run("findmnt", "-rno", "SOURCE,FSTYPE", point) == "synced:/sub fuseblk.dfs"
        machine.run("sh", "-c", f"echo text > {point}/file")
    finally:
        machine.run("umount", point)
    assert cluster.dfs("cat", "synced:/sub/file").stdout == "text\n"


def test_fstab_mounts_volumes_and_umount_waits_for_their_data(cluster, machine, tmp_path):
    cluster.dfs("volume", "create", "v")
    cluster.dfs("mkdir", "v:/sub")
    file = cluster.dir / "cluster.json"
    whole, part = tmp_path / "whole", tmp_path / "part"
    whole.mkdir()
    part.mkdir()
    machine.fstab.write_text(
        f"v {whole} dfs _netdev,nofail,noatime,x-systemd.automount,cluster={file} 0 0\n"
        f"v:/sub {part} dfs _netdev,ro,noexec,cluster={file} 0 0\n"
    )
    assert machine.run("mount", "-a") == ""
    assert machine.run("mount", "-a") == "", "existing mounts must be left alone"
    look = ("findmnt", "-n", "-o", "SOURCE,FSTYPE,OPTIONS")
    source, kind, options = machine.run(*look, whole).split()
    assert (source, kind) == ("v", "fuse.dfs")
    assert "rw" in options.split(",")
    source, _, options = machine.run(*look, part).split()
    assert source == "v:/sub"
    assert {"ro", "noexec", "nosuid", "nodev"} <= set(options.split(","))

    machine.run("sh", "-c", f"echo text > {whole}/sub/file")
    assert machine.run("cat", part / "file") == "text"
    machine.run(sys.executable, "-m", "dfs.cli.main", "mount-point", "release", part)
    machine.run("umount", part)
    machine.run("umount", whole)
    part.rmdir()
    assert "not permitted" in machine.run("touch", whole / "local", status=1)
    assert cluster.dfs("cat", "v:/sub/file").stdout == "text\n"
    for pid in (cluster.dir / "run").glob("mount*.pid"):
        # Everything is committed; init only has to reap the process.
        wait_gone(int(pid.read_text()), 1)
    assert "no volume is named 'w'" in machine.run(
        *("mount", "-t", "dfs", "-o", f"cluster={file}", "w", whole), status=32
    )
