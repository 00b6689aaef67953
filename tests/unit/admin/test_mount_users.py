"""Who keeps a mount from going."""

from dfs.admin import mount_users
from dfs.system.mountinfo import MountEntry


def test_the_number_of_a_mount_that_is_gone_may_be_another_ones(monkeypatch):
    gone = MountEntry("0:77", "/mnt/photos", "fuse.dfs", "dfs:photos")
    there = [
        MountEntry("0:77", "/tmp/x", "tmpfs", "tmpfs"),
        MountEntry("0:77", "/a", "fuse.dfs", "dfs:a"),
    ]
    monkeypatch.setattr(mount_users, "mounts", lambda _pid="self": there)
    assert mount_users.copies(gone) == []
    there.append(gone._replace(point="/elsewhere"))
    assert mount_users.copies(gone)[0] == mount_users.MountCopy("/elsewhere", None)
