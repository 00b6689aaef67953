"""How each file system is made, checked and mounted, and the settings of its loop device."""

from typing import NamedTuple

from dfs.system.vfs import loop
from dfs.volume.block import BLOCK_SIZE, EXT4, RAW, XFS

LOOP_FLAGS = loop.DIRECT_IO  # Otherwise the kernel would cache every page twice.


class LocalFileSystem(NamedTuple):
    """One type of file system. Each command takes the device as its last argument."""

    package: str  # has the programs
    mkfs: tuple[str, ...]
    check: tuple[str, ...]  # runs before a writable mount, and has the exit statuses of fsck(8)
    repair: str  # what an operator runs
    options: tuple[str, ...]  # for mount(2)


FILE_SYSTEMS = {
    EXT4: LocalFileSystem(
        package="e2fsprogs",
        mkfs=("mkfs.ext4", "-q", "-m0", "-b4096", "-Enodiscard,assume_storage_prezeroed=1"),
        check=("e2fsck", "-p"),
        repair="e2fsck -f",
        options=("errors=remount-ro", "discard"),
    ),
    XFS: LocalFileSystem(
        package="xfsprogs",
        mkfs=("mkfs.xfs", "-q", "-K"),
        check=(),
        repair="xfs_repair",
        options=("discard", "nouuid"),  # Clones and snapshots have the UUID of their origin.
    ),
}


def sector_size(fs_type: str) -> int:
    """Return the logical block size of the device. Disk images of virtual machines assume 512."""
    return 512 if fs_type == RAW else BLOCK_SIZE
