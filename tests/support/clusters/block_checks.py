"""The file system's own check of a block volume."""

from tests.support.rig.commands import run

CHECKS = {"ext4": ("e2fsck", "-fn"), "xfs": ("xfs_repair", "-n")}


def check_file_system(cluster, volume, fs_type, directory):
    """Require that an unmounted volume is clean once its journal is replayed.

    `dfs mount` may repair a file system, so this function asks only for the device.
    """
    target = cluster.mount(volume, directory / "mount", "--device")
    try:
        replayed = directory / "replayed"
        replayed.mkdir()
        options = "nouuid" if fs_type == "xfs" else "defaults"  # Its origin may be mounted.
        run("mount", "-t", fs_type, "-o", options, target / "device", replayed, timeout=600)
        run("umount", replayed, timeout=600)
        run(*CHECKS[fs_type], target / "device", timeout=600)
    finally:
        cluster.umount(target)
        cluster.mounts.remove(target)
