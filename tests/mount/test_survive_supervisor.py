"""How the supervisor finds out whether its mount still exists."""

import os
from pathlib import Path

import pytest

from dfs.fuse.kernel.mounting import mount, unmount
from dfs.fuse.survive.supervisor import is_mounted
from dfs.system.vfs.mountinfo import mounts_at

pytestmark = [pytest.mark.mount, pytest.mark.kernel_transport("needs no transport")]


def test_a_reused_mount_number_is_not_mistaken_for_the_original_mount(tmp_path):
    """The kernel reuses the number of a removed mount for the next mount of any user."""
    where = tmp_path / "a place"
    where.mkdir()
    device = mount(str(where), {"fsname=dfs:v", "subtype=dfs"})
    try:
        number = mounts_at(where)[-1].device
        table = Path("/proc/self/mountinfo").read_text()
        elsewhere = f"99 1 {number} / /mnt/of\\040others rw - fuse.dfs dfs:w rw\n"
        assert is_mounted(device, number, str(where), table)
        assert is_mounted(device, number, str(where), elsewhere)  # it was bound there, or moved
        unmount(str(where))
        assert not is_mounted(device, number, str(where), elsewhere)
        assert is_mounted(device, number, str(where), table)  # disconnected, but still mounted
        assert not is_mounted(device, number, str(where), "")
    finally:
        os.close(device)
