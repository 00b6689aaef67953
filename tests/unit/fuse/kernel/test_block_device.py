"""`--syncfs` is refused where the mount would not receive the call."""

import os
from types import SimpleNamespace

import pytest

from dfs.errors import ConfigError
from dfs.fuse.kernel import block_device
from dfs.system.vfs import loop


@pytest.mark.parametrize(
    ("release", "uid", "message"),
    [
        ("6.2.0-39-generic", 0, "needs Linux 6.18"),
        ("6.18-rc1", 7, "only root"),
        ("7.0", 7, "only root"),
    ],
)
def test_an_old_kernel_and_other_users_are_refused(monkeypatch, release, uid, message):
    monkeypatch.setattr(os, "uname", lambda: SimpleNamespace(release=release))
    monkeypatch.setattr(os, "geteuid", lambda: uid)
    with pytest.raises(ConfigError, match=message):
        block_device.check_support()


def test_a_machine_without_loop_devices_gets_advice(monkeypatch, tmp_path):
    monkeypatch.setattr(loop, "CONTROL", str(tmp_path / "absent" / "loop-control"))
    with pytest.raises(ConfigError, match="modprobe loop"):
        block_device.mount_on_loop("dfs:v", pytest.fail)
