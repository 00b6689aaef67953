"""The kernel gives the device number of a mount that has ended to the next one."""

import pytest

from dfs.mounts import serving
from dfs.mountservice import holders
from dfs.mountservice.targets import dead_mounts
from dfs.mountservice.targets.files import TargetFiles
from dfs.system.vfs.mountinfo import KIND, MountEntry


def test_a_target_without_a_mount_forgets_a_number_that_another_has_got(tmp_path):
    files = TargetFiles(tmp_path)
    files.note_device("/refused", "0:50")
    files.note_device("/other", "0:51")
    files.note_device("/database", "0:50")
    files.note_device("/database", "0:52")
    assert files.devices() == {"0:51", "0:52"}


@pytest.mark.parametrize(("source", "users"), [("dfs:ours", [7]), ("dfs:another", [])])
def test_only_a_mount_of_the_same_volume_counts_as_dead(tmp_path, monkeypatch, source, users):
    machine = [MountEntry("0:51", "/staged", KIND, "dfs:ours")]
    container = [MountEntry("0:50", "/data", KIND, source)]
    monkeypatch.setattr(dead_mounts, "GRACE", 0)
    monkeypatch.setattr(dead_mounts, "mounts", lambda: machine)
    monkeypatch.setattr(dead_mounts, "other_namespaces", lambda: [("mnt:[1]", 7, container)])
    dead = TargetFiles(tmp_path).dead("/staged")
    dead.add(["0:50"])
    assert dead.users("0:51", taken=()) == users


@pytest.mark.parametrize(("served", "found"), [(None, [7]), ("/staged", [7]), ("/data", [])])
def test_a_container_that_serves_its_own_mount_does_not_have_the_target(monkeypatch, served, found):
    container = [MountEntry("0:50", point, KIND, "dfs:ours") for point in ("/staged", "/data")]
    monkeypatch.setattr(holders, "mounts", list)
    monkeypatch.setattr(holders, "other_namespaces", lambda: [("mnt:[1]", 7, container)])
    monkeypatch.setattr(serving, "pids", lambda: [7])
    monkeypatch.setattr(serving, "mount_point", lambda _: served)
    monkeypatch.setattr(serving, "mounts", lambda _: container)
    assert holders.containers_with("0:50", "/staged") == found
