"""`mount -t dfs` and /etc/fstab, with the real mount(8): on a machine that has `mount.dfs`."""

import sys

import pytest

from tests.mount.fstab_machine import Machine
from tests.support.clusters.localcluster import wait_gone
from tests.support.plugins.needs import require

pytestmark = pytest.mark.mount


@pytest.fixture
def machine(cluster, tmp_path):
    require("fuse")
    made = Machine(tmp_path, cluster.env)
    try:
        yield made
    finally:
        made.close()


@pytest.mark.full
@pytest.mark.needs("loop")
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
    assert source == "v"
    assert kind in ("fuseblk.dfs", "fuse.dfs")  # The second is that of a mount without a barrier.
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
