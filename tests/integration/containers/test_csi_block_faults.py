"""Failures of block claims, with the paths and the further bind mounts that kubelet has."""

import contextlib
import json
import mmap
import os
import signal
import subprocess
import time
import uuid
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import grpc
import pytest

from dfs.block.stack import stack_at
from dfs.mountservice.machine import SURVEY_INTERVAL
from dfs.mountservice.manager import PROBE_INTERVAL
from dfs.system.progress import with_descendants
from dfs.system.vfs.mountinfo import mounts_at
from tests.support.clusters.block_volumes import supervisor_of
from tests.support.hosts.volume_container import Container
from tests.support.services.csidriver import Pod, mode, running
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.mount,
    pytest.mark.full,
    pytest.mark.needs("loop", "mkfs.ext4", "mkfs.xfs"),
]

DEVICE = {"block": {}, "access_mode": {"mode": "SINGLE_NODE_WRITER"}}
TIMEOUT = 120  # seconds


@pytest.fixture(scope="module")
def driver(shared_cluster, tmp_path_factory):
    with running(tmp_path_factory.mktemp("csi"), shared_cluster) as made:
        yield made
        assert "Traceback" not in made.log()


class KubeletPod(Pod):
    """A pod with a new claim, which is staged inside the `with` block."""

    def __init__(self, driver, fs_type, **mount):
        self.uid = str(uuid.uuid4())
        is_raw = fs_type == "raw"
        capability = DEVICE if is_raw else mode("SINGLE_NODE_WRITER", fs_type=fs_type, **mount)
        volume = driver.create(f"pvc-{self.uid}", capability=capability).volume_id
        name = f"{self.uid}/volumes/kubernetes.io~csi/pv"
        super().__init__(driver, volume, name, capability, staging=f"{self.uid}/globalmount")
        if is_raw:
            self.where = driver.base / "volumeDevices/publish/pv" / self.uid
        self._binds = []

    def __enter__(self):
        return self.stage()

    def __exit__(self, *_error):
        for point in self._binds:
            subprocess.run(["umount", "-c", point], check=True)
        self.end()

    def bind(self, source, name):
        point = self.driver.base / name
        point.parent.mkdir(parents=True, exist_ok=True)
        if source.is_dir():
            point.mkdir()
        else:
            point.touch()
        subprocess.run(["mount", "--bind", source, point], check=True)
        self._binds.append(point)
        return point

    def bind_sub_path(self, name):
        point = f"pods/{self.uid}/volume-subpaths/pv/app/{len(self._binds)}"
        return self.bind(self.where / name, point)

    def status(self):
        return next(m for m in self.driver.mounts.ask("mounts") if m.target == str(self.staging))

    def kill_mount(self):
        for pid in list(with_descendants([supervisor_of(self.staging)])):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        wait_until(lambda: self.status().fenced, TIMEOUT, self.driver.mounts.log)


def store(file, text):
    file.write_text(text)
    subprocess.run(["sync", "--file-system", file], check=True)


@pytest.mark.parametrize("fs_type", ["ext4", "xfs"])
def test_a_file_system_that_the_kernel_has_stopped_is_replaced(driver, tmp_path, fs_type):
    with KubeletPod(driver, fs_type) as pod, contextlib.ExitStack() as held:
        store(pod.publish() / "record", "synced")
        program = Container(pod.where, tmp_path / "inside")
        held.callback(program.stop)
        if fs_type == "xfs":
            subprocess.run(["xfs_io", "-xc", "shutdown", pod.where], check=True)
        else:
            Path("/sys/fs/ext4", stack_at(pod.where).loop.name, "trigger_fs_error").write_text("x")
        wait_until(lambda: pod.status().broken, TIMEOUT, "the container is reported")
        assert (pod.publish() / "record").read_text() == "synced"
        store(pod.where / "record", "again")
        assert program.write()


def test_the_next_container_gets_its_sub_paths_from_the_new_stack(driver, tmp_path):
    with KubeletPod(driver, "xfs") as pod, contextlib.ExitStack() as held:
        (pod.publish() / "data").mkdir()
        (pod.where / "link").symlink_to(tmp_path)
        store(pod.where / "data/record", "synced")
        (pod.where / "link").unlink()  # The crash undoes this.
        (pod.where / "link").mkdir()
        (pod.where / "unsynced").mkdir()
        directory, file, *lost = map(pod.bind_sub_path, ["data", "data/record", "link", "unsynced"])
        program = Container(directory, tmp_path / "inside")
        held.callback(program.stop)
        subprocess.run(["xfs_io", "-xc", "shutdown", pod.where], check=True)
        pod.kill_mount()
        pod.publish()
        assert (directory / "record").read_text() == file.read_text() == "synced"
        assert program.write()
        for point in lost:  # Kubelet binds these anew, if it can examine them.
            assert not point.samefile(tmp_path)
            with pytest.raises(OSError, match="Read-only"):
                (point / "file").touch()
        program.stop()
        wait_until(lambda: not pod.status().fences, TIMEOUT, "the old stack has ended")


def test_the_sub_path_of_an_ordinary_claim_works_again_after_an_eviction(driver):
    with KubeletPod(driver, "") as pod:
        (pod.publish() / "data").mkdir()
        (pod.where / "data/record").write_text("synced")
        subprocess.run(["sync", pod.where / "data/record"], check=True)
        directory = pod.bind_sub_path("data")
        listed = driver.cluster.dfs("client", "list", pod.status().volume, "--json")
        driver.cluster.dfs("client", "evict", json.loads(listed.stdout)[0]["id"])
        wait_until(lambda: pod.status().fenced, TIMEOUT)
        with pytest.raises(OSError, match=r"Input/output|not connected|connection abort"):
            (directory / "record").write_text("lost")
        pod.publish()
        assert (directory / "record").read_text() == "synced"


def test_a_slow_change_of_the_group_does_not_publish_for_a_deleted_pod(driver):
    with KubeletPod(driver, "ext4", volume_mount_group="77") as pod:
        subprocess.run(["fsfreeze", "--freeze", pod.staging], check=True)  # like many files
        try:
            with pytest.raises(grpc.RpcError, match="within"):
                pod.publish()
            pod.unpublish()
        finally:
            subprocess.run(["fsfreeze", "--unfreeze", pod.staging], check=True)
        wait_until(lambda: pod.staging.stat().st_gid == 77, TIMEOUT)
        time.sleep(1)
        assert not mounts_at(pod.where)


@contextlib.contextmanager
def container_of(pod, tmp_path):
    """Run a process in a cgroup that is named after the pod."""
    root = Path("/sys/fs/cgroup")
    cgroup = (root / "pids" if (root / "pids").exists() else root) / f"pod{pod.uid}"
    with contextlib.ExitStack() as held:
        cgroup.mkdir()
        held.callback(cgroup.rmdir)
        program = Container(tmp_path, tmp_path / "inside")
        held.callback(program.stop)
        (cgroup / "cgroup.procs").write_text(str(program.pid))
        yield


def test_no_device_that_a_pod_has_had_goes_to_another_volume(driver, tmp_path):
    with KubeletPod(driver, "raw") as pod, container_of(pod, tmp_path):
        pod.bind(pod.publish(), f"volumeDevices/pv/dev/{pod.uid}")  # Kubelet does this only once.
        pod.kill_mount()
        second = stack_at(pod.publish())  # A restarted container gets a node with this number.
        pod.kill_mount()
        pod.publish()
        time.sleep(PROBE_INTERVAL + 3 * SURVEY_INTERVAL)
        assert second.is_attached()
    wait_until(lambda: not second.is_attached(), TIMEOUT, "the device is free")


def test_an_idle_device_waits_for_a_rotated_credential(driver, tmp_path):
    def secrets(*command):
        driver.cluster.dfs("user", *command, "--output", tmp_path / command[0])
        return {"credential": (tmp_path / command[0]).read_text()}

    def write(offset):
        os.pwrite(device, page, offset)
        os.fsync(device)

    pod = KubeletPod(driver, "raw")
    pod.fields["secrets"] = secrets("add", "alice", "--grant", f"pvc-{pod.uid}:rw")
    data = os.urandom(mmap.PAGESIZE)
    with pod, mmap.mmap(-1, len(data)) as page, contextlib.ExitStack() as held:
        held.callback(os.close, device := os.open(pod.publish(), os.O_RDWR | os.O_DIRECT))
        pool = held.enter_context(ThreadPoolExecutor())
        page.write(data)
        write(0)
        renewed = secrets("rotate", "--force", "alice")
        wait_until(lambda: "denied" in pod.status().problem, TIMEOUT)
        requests = [pool.submit(os.preadv, device, [page], 0), pool.submit(write, len(data))]
        wait(requests, timeout=3)
        pod.publish(secrets=renewed)
        assert [request.exception(TIMEOUT) for request in requests] == [None, None]
    pod.fields["secrets"] = renewed
    with pod, pod.publish().open("rb") as stored:
        assert stored.read(2 * len(data)) == 2 * data
