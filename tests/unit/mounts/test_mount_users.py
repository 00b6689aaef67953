"""Finding the processes and bind mounts that keep a mount busy."""

from dfs.mounts import mount_users
from dfs.system.vfs.mountinfo import MountEntry


def test_a_reused_device_number_is_not_mistaken_for_a_copy_of_the_mount(monkeypatch):
    gone = MountEntry("0:77", "/mnt/photos", "fuse.dfs", "dfs:photos")
    there = [
        MountEntry("0:77", "/tmp/x", "tmpfs", "tmpfs"),
        MountEntry("0:77", "/a", "fuse.dfs", "dfs:a"),
    ]
    monkeypatch.setattr(mount_users, "mounts", lambda _pid="self": there)
    assert mount_users.copies(gone) == []
    there.append(gone._replace(point="/elsewhere"))
    assert mount_users.copies(gone)[0] == mount_users.MountCopy("/elsewhere", None)
