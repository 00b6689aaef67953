"""Checks that this machine has what a FUSE mount needs."""

import os
from pathlib import Path

from dfs.errors import ConfigError


def check_system(device: str = "/dev/fuse") -> None:
    """Raise `ConfigError` when this machine cannot mount FUSE file systems."""
    if not Path(device).exists():
        raise ConfigError(
            f"{device} does not exist: load the kernel module (`modprobe fuse`), or give the"
            " container the device"
        )
    if not os.access(device, os.R_OK | os.W_OK):
        raise ConfigError(f"this user has no permission to open {device}")
    paths = os.environ.get("PATH", os.defpath).split(os.pathsep)
    if not any(os.access(Path(p, "fusermount3"), os.X_OK) for p in paths):
        raise ConfigError("fusermount3 is not installed; install the package fuse3")
