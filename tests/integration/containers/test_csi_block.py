"""Block volumes through the CSI driver, against a live cluster and the kernel."""

import contextlib
import json
import os
import subprocess

import pytest

from dfs.block.stack import stack_at
from dfs.system.vfs import loop
from dfs.system.vfs.mountinfo import mounts_at
from tests.support.services.csidriver import GIB, WRITER, Pod, mode, running
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.mount,
    pytest.mark.full,
    pytest.mark.needs("loop", "mkfs.ext4", "mkfs.xfs"),
]

DEVICE = {"block": {}, "access_mode": {"mode": "SINGLE_NODE_WRITER"}}
EXT4 = mode("SINGLE_NODE_WRITER", fs_type="ext4")
XFS = mode("SINGLE_NODE_WRITER", fs_type="xfs", volume_mount_group="77")


@pytest.fixture(scope="module")
def driver(shared_cluster, tmp_path_factory):
    with running(tmp_path_factory.mktemp("csi"), shared_cluster) as made:
        yield made
        assert "Traceback" not in made.log()


@contextlib.contextmanager
def published(driver, volume, capability, **fields):
    """Yield a pod. Every call is repeated, and nothing may remain afterwards."""
    name = volume.partition("@")[0]
    pod = Pod(driver, volume, name, capability, staging=f"{name}/staging", **fields)
    try:
        for _ in range(2):
            pod.stage().publish()
        stack = stack_at(pod.where)
        yield pod
    finally:
        for _ in range(2):
            pod.end()
    assert not pod.where.exists()
    assert set(pod.staging.parent.rglob("*")) <= {pod.staging}
    wait_until(lambda: not stack.is_attached(), 30, "the loop device is free")


def statistics(pod):
    return pod.driver("NodeGetVolumeStats", volume_id=pod.volume, volume_path=str(pod.where))


def expand(pod, size):
    asked = {"volume_id": pod.volume, "capacity_range": {"required_bytes": size}}
    assert pod.driver("ControllerExpandVolume", **asked).node_expansion_required
    grown = pod.driver("NodeExpandVolume", volume_path=str(pod.where), **asked)
    assert grown.capacity_bytes == size


def test_a_file_system_gets_its_group_grows_and_is_copied_with_unsynced_files(driver):
    volume = driver.create("origin", capability=XFS).volume_id
    driver.refused("ALREADY_EXISTS", "CreateVolume", name="origin", volume_capabilities=[EXT4])
    with published(driver, volume, XFS) as pod:
        assert (mounts_at(pod.where)[-1].kind, pod.where.stat().st_gid) == ("xfs", 77)
        pod.where.chmod(0o700)
        assert pod.publish().stat().st_mode & 0o777 == 0o700  # A running pod keeps its modes.
        expand(pod, 2 * GIB)
        size, inodes = statistics(pod).usage
        assert GIB < size.total <= 2 * GIB
        assert inodes.used

        (pod.where / "file").write_text("first")
        taken = driver("CreateSnapshot", name="first", source_volume_id=volume).snapshot
        (pod.where / "file").write_text("second")
        source = {"volume_content_source": {"snapshot": {"snapshot_id": taken.snapshot_id}}}
        ordinary = {"name": "restored", "volume_capabilities": [WRITER], **source}
        assert "fsType xfs" in driver.refused("INVALID_ARGUMENT", "CreateVolume", **ordinary)
        reader = mode("SINGLE_NODE_READER_ONLY", fs_type="xfs", volume_mount_group="78")
        restored = driver.create("restored", 2 * GIB, reader, **source)
        with published(driver, restored.volume_id, reader) as copy:
            assert (copy.where / "file").read_text() == "first"
            with pytest.raises(OSError, match="Read-only"):
                (copy.where / "file").unlink()

        source = {"volume_content_source": {"volume": {"volume_id": volume}}}
        clone = driver.create("larger", 3 * GIB, XFS, **source)
        with published(driver, clone.volume_id, XFS) as copy:
            assert (copy.where / "file").read_text() == "second"
            assert statistics(copy).usage[0].total > 2 * GIB


def test_a_snapshot_keeps_its_size_when_its_volume_grows(driver):
    volume = driver.create("growing", GIB, XFS).volume_id
    with published(driver, volume, XFS) as pod:
        (pod.where / "file").write_text("small")
        taken = driver("CreateSnapshot", name="small", source_volume_id=volume).snapshot
        expand(pod, 2 * GIB)
    source = {"volume_content_source": {"snapshot": {"snapshot_id": taken.snapshot_id}}}
    restored = driver.create("as-it-was", taken.size_bytes, XFS, **source)
    assert restored.capacity_bytes == GIB
    with published(driver, restored.volume_id, XFS) as copy:
        assert (copy.where / "file").read_text() == "small"


@pytest.mark.parametrize("capability", [EXT4, DEVICE], ids=["ext4", "raw"])
def test_a_published_volume_is_not_unstaged(driver, capability):
    volume = driver.create(f"early-{'block' in capability}".lower(), GIB, capability).volume_id
    with published(driver, volume, capability) as pod:
        early = {"volume_id": volume, "staging_target_path": str(pod.staging)}
        assert str(pod.where) in driver.refused("FAILED_PRECONDITION", "NodeUnstageVolume", **early)
        assert stack_at(pod.where).is_attached()


def test_immutable_files_keep_their_group_and_do_not_hinder_a_pod(driver):
    volume = driver.create("immutable", GIB, EXT4).volume_id
    with published(driver, volume, EXT4) as pod:
        for name in "ian":
            (pod.where / name).touch()
        for flag in "ia":
            subprocess.run(["chattr", f"+{flag}", pod.where / flag], check=True)
        pod.unpublish()
        pod.publish(
            volume_capability=mode("SINGLE_NODE_WRITER", fs_type="ext4", volume_mount_group="77")
        )
        assert [(pod.where / name).stat().st_gid for name in "ian."] == [0, 0, 77, 77]


def test_an_encrypted_device_grows_and_keeps_its_data(driver):
    key = {"secrets": {"key": "a dummy key of this test"}}
    volume = driver.create("device", GIB, DEVICE, parameters={"encrypt": "true"}, **key).volume_id
    with published(driver, volume, DEVICE, **key) as pod:
        assert pod.where.is_block_device()
        as_files = pod.published(volume_capability=WRITER)
        assert "Block" in driver.refused("INVALID_ARGUMENT", "NodePublishVolume", **as_files)
        expand(pod, 2 * GIB)
        assert [usage.total for usage in statistics(pod).usage] == [2 * GIB]
        with pod.where.open("r+b") as device:
            os.pwrite(device.fileno(), b"late", GIB)
    with published(driver, volume, DEVICE, **key) as pod, pod.where.open("rb") as device:
        assert os.pread(device.fileno(), 4, GIB) == b"late"


@pytest.mark.parametrize("capability", [EXT4, DEVICE], ids=["ext4", "raw"])
def test_a_fenced_pod_is_abnormal_and_its_successor_has_what_earlier_pods_wrote(driver, capability):
    is_raw = capability is DEVICE
    name = "fenced-raw" if is_raw else "fenced-ext4"
    volume = driver.create(name, capability=capability).volume_id
    file = "" if is_raw else "file"
    with published(driver, volume, capability) as pod:
        with contextlib.ExitStack() as held:
            if is_raw:  # Kubelet keeps the device open in this way, so no close flushes it.
                device = held.enter_context(pod.where.open("r+b"))
                held.enter_context(loop.attach(device.fileno()))
            earlier = Pod(driver, volume, "earlier", capability, staging=f"{name}/staging")
            (earlier.publish() / file).write_bytes(b"unsynced")
            earlier.unpublish()
            (client,) = json.loads(driver.cluster.dfs("client", "list", name, "--json").stdout)
            driver.cluster.dfs("client", "evict", client["id"])
            wait_until(lambda: statistics(pod).volume_condition.abnormal, 60, "the condition")
        pod.unpublish()
        driver.repeat("PERMISSION_DENIED", "NodePublishVolume", **pod.published())
        with (pod.where / file).open("rb") as found:
            assert found.read(8) == b"unsynced"
        assert not statistics(pod).volume_condition.abnormal
