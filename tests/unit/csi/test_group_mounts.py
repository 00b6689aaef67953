"""Which group a mount has, and when a group's mount can end."""

import pytest

from dfs.csi import group_mounts
from dfs.csi.requests import VolumeAccess
from dfs.mountservice.client import MountRequest, MountStatus
from dfs.system.vfs.mountinfo import KIND, MountEntry

SOURCES = {"0:1": "/staged", "0:2": "/staged.fsgroup-7", "0:3": "/staged.fsgroup-none"}


@pytest.mark.parametrize("options", [(), ("noexec", "gid=7")])
@pytest.mark.parametrize("group", [None, 0, 7])
def test_a_mount_option_is_not_taken_for_the_group(options, group):
    request = MountRequest("v", "/staged", options=options, group=group)
    staged = MountStatus("v", "/staged", request.all_options, "", 0)
    assert group_mounts.group_of(staged, VolumeAccess(False, False, options=options)) == group


@pytest.mark.parametrize(
    ("bound", "unused"), [([], ["0:2", "0:3"]), (["0:1", "0:2"], ["0:3"]), (["0:99"], [])]
)
def test_a_group_mount_ends_only_if_no_pod_can_be_using_it(monkeypatch, bound, unused):
    points = [*SOURCES.items(), *((device, f"/pods/{device}") for device in bound)]
    table = [MountEntry(device, point, KIND, "dfs:v") for device, point in points]
    table.append(MountEntry("0:50", "/pods/other", KIND, "dfs:other"))
    monkeypatch.setattr(group_mounts, "mounts", lambda: table)
    assert group_mounts.unused("v", list(SOURCES.values())) == [SOURCES[one] for one in unused]
