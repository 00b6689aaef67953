"""Tells whether kubelet evicts pods when a file system fills up."""

import os
import shutil

# In a container, the root shows the file system of the node's images, and the other file is mounted
# from kubelet's own directory. Kubelet watches both.
_SEEN_IN_A_POD = ("/", "/etc/hosts")
_SEEN_ON_A_NODE = ("/var/lib/kubelet",)


def watches_disk(total_bytes: int) -> bool:
    """Whether this machine has a kubelet that watches a file system of this size.

    The size must identify it, because an overlay has a device number and an ID of its own.
    """
    paths = _SEEN_IN_A_POD if "KUBERNETES_SERVICE_HOST" in os.environ else _SEEN_ON_A_NODE
    return total_bytes in map(_size_of_file_system, paths)


def _size_of_file_system(path: str) -> int | None:
    try:
        return shutil.disk_usage(path).total
    except OSError:  # The machine has no kubelet, or hides it from this daemon.
        return None
