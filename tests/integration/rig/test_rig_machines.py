"""A rig's disks and power fail and recover, and a rig leaves nothing behind."""

import random
import select
import shutil
import signal
import subprocess
import time
from pathlib import Path

import pytest

from tests.support.rig.cluster import RigCluster
from tests.support.rig.commands import NAMESPACES, run
from tests.support.rig.disks import BLKIO
from tests.support.rig.machines import Rig, mounts_below
from tests.support.waiting import wait_until

pytestmark = pytest.mark.full


@pytest.fixture
def rig(tmp_path):
    with Rig(tmp_path, ["a", "b"], disk_bytes=512 << 20) as rig:
        yield rig


def write(machine, name, *options, blocks=1):
    """Start to write blocks of 4 KiB."""
    target = f"of={machine.disk.path / name}"
    return machine.spawn("dd", "if=/dev/zero", target, "bs=4k", f"count={blocks}", *options)


def assert_hangs(process):
    with pytest.raises(subprocess.TimeoutExpired):
        process.wait(1)


@pytest.mark.parametrize("limit", [{"iops": 20}, {"bytes_per_second": 20 * 4096}], ids=str)
def test_a_limit_slows_a_disk_until_it_ends(rig, limit):
    with rig["a"].disk.limit(**limit):
        start = time.monotonic()
        assert write(rig["a"], "f", "oflag=direct", blocks=30).wait(60) == 0
        assert time.monotonic() - start > 1
    assert write(rig["a"], "f", "oflag=direct", blocks=1500).wait(60) == 0


def test_a_hung_disk_blocks_reads_and_syncs_until_it_recovers(rig):
    machine = rig["a"]
    assert write(machine, "old").wait(60) == 0
    machine.disk.drop_caches()
    with machine.disk.hang():
        machine.disk.limit(iops=1000).end()
        reader = machine.spawn("cat", machine.disk.path / "old")
        writer = write(machine, "new", "conv=fsync")
        assert write(rig["b"], "new", "conv=fsync").wait(60) == 0
        assert_hangs(reader)
        assert_hangs(writer)
    assert reader.wait(60) == 0
    assert writer.wait(60) == 0


@pytest.mark.parametrize("file_system", ["ext4", "xfs"])
def test_a_power_cut_kills_daemons_and_loses_only_unsynced_data(rig, file_system):
    machine = rig.add("c", file_system)
    bystander = rig["b"].spawn("sleep", 600)
    file = machine.disk.path / "f"
    for blocks in (1, 2):
        machine.spawn("setsid", "--fork", "sleep", 600).wait(60)
        (daemon,) = machine.pids()
        assert write(machine, "f", "conv=fsync", blocks=blocks).wait(60) == 0
        with file.open("r+b") as stream:
            stream.write(b"unsynced")
        machine.power_off()
        assert not Path(f"/proc/{daemon}/exe").exists()
        with pytest.raises(AssertionError, match="c has no power"):
            machine.run("true")
        machine.power_on()
        assert file.read_bytes() == bytes(4096 * blocks)
    assert bystander.poll() is None


def test_a_reverted_disk_has_only_the_files_of_its_saved_image(rig):
    machine = rig["a"]
    assert write(machine, "f-old").wait(60) == 0
    machine.disk.save_image()
    assert write(machine, "f-new", "conv=fsync").wait(60) == 0
    machine.power_off()
    machine.disk.revert()
    machine.power_on()
    assert [file.name for file in machine.disk.path.glob("f-*")] == ["f-old"]


def test_a_machine_with_a_hung_disk_can_be_rebooted(rig):
    rig["a"].disk.hang()
    writer = write(rig["a"], "f", "conv=fsync")
    assert_hangs(writer)
    rig["a"].power_off()
    assert writer.poll() == -signal.SIGKILL
    rig["a"].power_on()
    assert write(rig["a"], "f", "conv=fsync").wait(60) == 0


def test_a_peer_hears_nothing_of_a_power_cut_and_gets_a_reset_after_the_boot(rig):
    with rig.network.connection("a", "b") as (near, far):
        rig["a"].spawn("sleep", 600, stdin=near)
        rig.network.cut(["a"])
        near.send(b"never left the machine")
        near.close()
        rig["a"].power_off()
        rig.heal()
        far.send(b"x")
        assert not select.select([far], [], [], 1)[0]
        rig["a"].power_on()
        with pytest.raises(ConnectionResetError):
            far.recv(1)


def test_an_error_during_faults_leaves_nothing_behind(tmp_path):
    rig = Rig(tmp_path, ["a", "b"], disk_bytes=256 << 20)
    with pytest.raises(ZeroDivisionError), rig:  # noqa: PT012 - the error must pass through the rig
        assert "10.99." not in run("ip", "route", "show", "table", "all").stdout
        run("mount", "--mkdir", "-t", "tmpfs", "tmpfs", tmp_path / "a mount")
        rig.network.delay(0.1)
        (delay,) = run("ip", "netns", "pids", rig.network.hub).stdout.split()
        device = run("mountpoint", "--fs-devno", rig["a"].disk.path).stdout.strip()
        rig["a"].disk.hang()
        writer = write(rig["a"], "f", "conv=fsync", blocks=1000)
        assert_hangs(writer)
        assert write(rig["b"], "f").wait(60) == 0
        rig["b"].power_off()
        raise ZeroDivisionError
    assert writer.returncode is not None
    assert not Path("/proc", delay).exists()
    assert mounts_below(tmp_path) == []
    assert list(tmp_path.rglob("*.img")) == []
    assert list(NAMESPACES.glob(f"{rig.network.hub}*")) == []
    assert device not in (BLKIO / "blkio.throttle.write_bps_device").read_text().split()
    wait_until(lambda: str(tmp_path) not in run("losetup").stdout, what="the loop devices are free")


@pytest.mark.mount
def test_a_cluster_keeps_a_synced_file_through_a_power_cut_of_all_machines(tmp_path):
    nodes = ["node1", "node2", "node3"]
    data = random.Random(1).randbytes(4 << 20)
    with Rig(tmp_path, [*nodes, "client"]) as rig, RigCluster(rig, nodes) as cluster:
        client = rig["client"]
        cluster.dfs("volume", "create", "v")
        without_credential = shutil.copy(cluster.dir / "cluster.json", tmp_path)
        assert "credential" in cluster.refused("--cluster", without_credential, "volume", "list")
        top = cluster.mount("v", tmp_path / "m", "--survive", beside="client")
        (top / "f").write_bytes(data)
        client.run("sync", top / "f", top)
        for machine in rig.machines.values():
            machine.power_off()
        assert mounts_below(tmp_path) == []
        assert not (cluster.dir / "node1" / "chunks").exists()

        cluster.power_on(*nodes)
        client.power_on()
        before = client.traffic()
        cluster.mount("v", top, beside="client")
        assert (top / "f").read_bytes() == data
        assert (client.traffic() - before).received > len(data), "the client has no local replica"
        rig.network.cut(["client"])  # the cluster must end even so
    assert mounts_below(tmp_path) == []
