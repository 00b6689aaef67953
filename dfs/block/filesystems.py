"""How each file system is made, checked and mounted, and the settings of its loop device.

A volume moves between machines, so its image has only features that Linux 5.10 knows, whatever the
defaults of the formatting machine are. `tests/bench/block_settings.py` compares the alternatives.

The other settings have these reasons:

- With sectors of 512 bytes and blocks of 4 KiB, O_DIRECT works with either alignment, and XFS
  writes shorter log records.
- With direct I/O on the loop device, reads run concurrently.
- The kernel's scheduler and read-ahead stay, because the mount process joins writes and reads ahead
  by itself.
- The queue has 32 requests of up to 512 KiB and no write-back throttling, so that a small write
  does not wait behind a copy in the kernel (`device_queue.py`).
- ext4 has neither `fast_commit` nor `data=journal`. They do not avoid the second flush of an
  append, and they add flushes elsewhere.
- With `discard`, deleted files give their space back.
- ext4 has no reserved blocks, so all users get the whole size. With `errors=remount-ro`, writing
  stops when the kernel finds damage.
"""

from typing import NamedTuple

from dfs.system.vfs import loop
from dfs.volume.block import BLOCK_SIZE, EXT4, XFS

LOOP_FLAGS = loop.DIRECT_IO  # Otherwise the kernel would cache every page twice.
SECTOR_SIZE = 512  # Disk images of virtual machines, and some users of O_DIRECT, assume it.

# `none` drops the features of mke2fs.conf.
_EXT4_FEATURES = (
    "none,64bit,dir_index,dir_nlink,ext_attr,extent,extra_isize,filetype,flex_bg,has_journal,"
    "huge_file,large_file,metadata_csum,resize_inode,sparse_super"
)


class LocalFileSystem(NamedTuple):
    """One type of file system. Each command takes the device as its last argument."""

    package: str  # has the programs
    mkfs: tuple[str, ...]
    check: tuple[str, ...]  # runs before a writable mount, and has the exit statuses of fsck(8)
    repair: str  # what an operator runs
    options: tuple[str, ...]  # for mount(2)
    # Features that mkfs must omit if its usage text names them, each after its flag.
    too_new: tuple[tuple[str, str], ...] = ()


FILE_SYSTEMS = {
    EXT4: LocalFileSystem(
        package="e2fsprogs",
        mkfs=(
            "mkfs.ext4",
            "-q",
            "-m0",
            f"-b{BLOCK_SIZE}",
            "-I256",  # Smaller inodes have no dates after 2038.
            f"-O{_EXT4_FEATURES}",
            # A new image reads as zeros, so neither mkfs nor the kernel (`noinit_itable`) writes
            # any. `assume_storage_prezeroed` says the same, but needs e2fsprogs 1.47.
            "-Enodiscard,lazy_itable_init=1,lazy_journal_init=1",
        ),
        check=("e2fsck", "-p"),
        repair="e2fsck -f",
        options=("errors=remount-ro", "discard", "noinit_itable"),
    ),
    XFS: LocalFileSystem(
        package="xfsprogs",
        mkfs=("mkfs.xfs", "-q", "-K", "-mbigtime=1,rmapbt=0"),
        check=(),
        repair="xfs_repair",
        options=("discard", "nouuid"),  # Clones and snapshots have the UUID of their origin.
        too_new=(("-i", "nrext64"), ("-i", "exchange"), ("-n", "parent"), ("-m", "metadir")),
    ),
}
