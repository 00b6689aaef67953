"""Who keeps a mount from going."""

from dfs.admin import holders
from dfs.mountinfo import MountEntry


def test_the_number_of_a_mount_that_is_gone_may_be_another_ones(monkeypatch):
    gone = MountEntry("0:77", "/mnt/photos", "fuse.dfs", "dfs:photos")
    there = [
        MountEntry("0:77", "/tmp/x", "tmpfs", "tmpfs"),
        MountEntry("0:77", "/a", "fuse.dfs", "dfs:a"),
    ]
    monkeypatch.setattr(holders, "mounts", lambda _pid="self": there)
    assert holders.copies(gone) == []
    there.append(gone._replace(point="/elsewhere"))
    assert holders.copies(gone)[0] == holders.MountCopy("/elsewhere", None)
