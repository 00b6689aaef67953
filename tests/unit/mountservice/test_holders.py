"""Which mount namespaces have a mount as a volume."""

import pytest

from dfs.block import stack
from dfs.mountservice import broken_containers, holders
from dfs.mountservice.holders import has_volume
from dfs.system.vfs.loop import LoopDevice
from dfs.system.vfs.mountinfo import KIND, MountEntry

TARGET = "/var/lib/kubelet/plugins/csi/globalmount"
BIND = "1f/volumes/kubernetes.io~csi/pv/mount"


def disk(point, root="/"):
    return MountEntry("8:2", point, "ext4", "/dev/sda2", root=root)


def dfs(point, device="0:50"):
    return MountEntry(device, point, KIND, "dfs:v")


ROOT = MountEntry("8:1", "/", "ext4", "/dev/sda1")
IMAGE = MountEntry("0:70", "/", "overlay", "overlay")
MACHINE = [ROOT, disk("/var/lib")]
MOUNTS = [dfs(TARGET), dfs(f"/var/lib/kubelet/pods/{BIND}")]
TABLES = {
    "a container": ([IMAGE, dfs("/data")], True),
    "a volume in a host directory": ([IMAGE, disk("/app", "/app"), dfs("/app/data")], True),
    "a copy that also has a volume": ([*MACHINE, *MOUNTS, dfs("/mnt/data")], True),
    "another volume": ([IMAGE, dfs("/data", "0:51")], False),
    "a copy of the table": ([*MACHINE, *MOUNTS], False),
    "an agent with /var/lib": (
        [IMAGE, disk("/b"), dfs("/b/kubelet/plugins/csi/globalmount")],
        False,
    ),
    "an agent with the pods": ([IMAGE, disk("/p", "/kubelet/pods"), dfs(f"/p/{BIND}")], False),
}


@pytest.mark.parametrize("machine", [MACHINE + MOUNTS, MACHINE], ids=["mounted", "unmounted"])
@pytest.mark.parametrize("name", TABLES)
def test_only_a_mount_on_a_directory_of_the_container_is_a_volume(name, machine):
    table, expected = TABLES[name]
    assert has_volume("0:50", TARGET, machine, table) == expected


def test_a_raw_device_is_held_by_the_pod_that_its_bind_mount_names(monkeypatch, tmp_path):
    uid = "0c1d2e3f-0000-4000-8000-00000000abcd"
    raw = stack.BlockStack(LoopDevice("loop999999"), "0:50")
    points = TARGET, f"/var/lib/kubelet/plugins/csi/volumeDevices/publish/pv/{uid}"
    machine = [*MACHINE, *(MountEntry("0:51", at, "tmpfs", raw.raw_source) for at in points)]
    cgroups = {1: f"kubepods-pod{uid.replace('-', '_')}.slice", 2: "kubepods/pod7", 3: "agent"}
    for pid, cgroup in cgroups.items():
        (tmp_path / f"proc/{pid}").mkdir(parents=True)
        (tmp_path / f"proc/{pid}/cgroup").write_text(f"0::/{cgroup}")
    namespaces = [("pod", 1, [IMAGE]), ("another pod", 2, [IMAGE]), ("copy", 3, machine)]
    monkeypatch.setattr(holders, "Path", lambda path: tmp_path / path.lstrip("/"))
    monkeypatch.setattr(holders, "mounts", lambda: machine)
    monkeypatch.setattr(holders, "other_namespaces", lambda: namespaces)
    assert holders.containers_with_stack(raw, TARGET) == [1]


def test_a_container_is_named_as_its_users_know_it(monkeypatch, tmp_path):
    uid, container = "0c1d2e3f-0000-4000-8000-00000000abcd", "ab" * 32
    in_pod = f"0::/kubepods-pod{uid.replace('-', '_')}.slice/cri-containerd-{container}.scope"
    monkeypatch.setattr(broken_containers, "POD_LOGS", tmp_path)
    assert broken_containers.identify(1, in_pod).name == f"pod {uid}"
    (tmp_path / f"shop_db-0_{uid}").mkdir()
    assert broken_containers.identify(1, in_pod) == (uid, "pod shop/db-0", True)
    assert broken_containers.identify(1, f"0::/docker/{container}").name == "container abababababab"
