"""`dfs locks` and `dfs client evict`, on one of the mounts that a seed leaves behind."""

import errno
import os

from tests.combined.actions import CLEANUPS
from tests.combined.compare import eventually, expect, fails_with
from tests.support.clusters.localcluster import wait_gone


def expect_locks(rig, model, mount, client):
    """An exclusive mount must be named as unreported, and any other must list its locks."""
    report = rig.json("locks", mount.volume.name)
    unreported = client in [each["client"] for each in report["unreported"]]
    expect(f"unreported locks of mount {mount.name}", unreported, mount.exclusive)
    held = [
        (call, handle.notes[call], os.getpid())
        for handle in model.handles_on(mount)
        for call in ("flock", "fcntl")
        if handle.notes.get(call) and not (handle.snapshot or mount.exclusive)
    ]
    listed = [(k["call"], k["mode"], k["pid"]) for k in report["locks"] if k["client"] == client]
    expect(f"locks of mount {mount.name}", sorted(listed), sorted(held))


def evict_a_mount(rig, model):
    """The final audit then shows that the volume has everything that the mount had synced."""
    mount = next((mount for mount in model.mounts.values() if mount.writable), None)
    if mount is None:
        return
    path, pid = rig.path(mount), int(rig.pid_file(mount.name).read_text())
    clients = rig.json("client", "list", mount.volume.name)
    (client,) = {each["id"] for each in clients if each["pid"] == pid}
    eventually(expect_locks, rig, model, mount, client)
    rig.visibility.sync(mount.volume)
    for handle in model.handles_on(mount):
        rig.close(handle)
    rig.dfs("client", "evict", client)
    if mount.exclusive:
        wait_gone(pid)
    else:
        with fails_with("mkdir on an evicted mount", errno.EIO):
            os.mkdir(path / "after the eviction")
        rig.run("umount", path)  # Its status depends on whether anything was left to commit.
    expect(f"mount {mount.name} after its eviction", os.path.ismount(path), False)
    rig.visibility.unmounted(mount)
    model.unmount(mount)


CLEANUPS.insert(0, evict_a_mount)  # before the cleanup that unmounts everything
