"""Keeps a killed mount process from waiting for itself.

The last process of a mount namespace unmounts before its files are closed. The unmount of a
`fuseblk` mount waits for replies while its FUSE devices are open, so it would never end. The same
holds for a file system on an image that the process serves.
"""

import os

from dfs.system.network.unix_sockets import keep_in_socket


def pin_mount_namespace() -> None:
    """Keep this process's mount namespace until the kernel has closed all files of the process.

    That includes the files in the queues of its sockets.
    """
    namespace = os.open("/proc/self/ns/mnt", os.O_RDONLY)
    try:
        keep_in_socket(namespace)
    finally:
        os.close(namespace)
