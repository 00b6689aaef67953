"""Mounting in place of a fenced mount, for which a tmpfs stands in."""

import errno
import os
import subprocess
from unittest.mock import Mock

import pytest

from dfs.errors import ConfigError
from dfs.fuse import mountpoint
from dfs.mounts.fence_note import MountFence
from dfs.mountservice import mountcalls
from dfs.system.vfs.mountinfo import mounts, mounts_at

pytestmark = [pytest.mark.mount, pytest.mark.realtime]


def mount_tmpfs(directory):
    subprocess.run(["mount", "-t", "tmpfs", "stand-in", directory], check=True)


@pytest.fixture
def fenced(tmp_path, monkeypatch):
    mount_tmpfs(tmp_path)
    fence = MountFence(mounts_at(tmp_path)[-1].device, "a conflict")
    old = os.open(tmp_path, os.O_RDONLY)

    def fence_at(path):
        return fence if mounts_at(path)[-1].device == fence.device else None

    monkeypatch.setattr(mountpoint, "fence_at", fence_at)
    monkeypatch.setattr(mountpoint, "fenced_processes", lambda _: {os.getpid(): fence})
    yield fence
    os.close(old)
    for _ in mounts_at(tmp_path):
        mountcalls.detach(str(tmp_path))


@pytest.mark.parametrize("privileged", [True, False])
async def test_a_busy_fenced_mount_is_replaced_once(fenced, tmp_path, monkeypatch, privileged):
    if not privileged:
        monkeypatch.setattr(mountcalls, "copy", Mock(side_effect=OSError(errno.EPERM, "refused")))
    new = await mountpoint.mount_at(str(tmp_path), mount_tmpfs)
    assert new.replaces_fenced
    assert [mount.device for mount in mounts_at(tmp_path)] == [new.device] != [fenced.device]
    assert [mount.point for mount in mounts() if mount.device == new.device] == [str(tmp_path)]
    with pytest.raises(ConfigError, match="is busy"):
        await mountpoint.mount_at(str(tmp_path), mount_tmpfs)


async def test_a_failed_mount_leaves_the_fenced_one_in_place(fenced, tmp_path):
    with pytest.raises(ConfigError, match="no device"):
        await mountpoint.mount_at(str(tmp_path), Mock(side_effect=ConfigError("no device")))
    assert [mount.device for mount in mounts_at(tmp_path)] == [fenced.device]
