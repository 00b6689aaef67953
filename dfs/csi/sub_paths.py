"""Renews the bind mounts that kubelet keeps for the `subPath` volumes of a pod.

Kubelet examines such a mount whenever it starts the container, and replaces it if it shows the
wrong directory. A fenced mount or a failed XFS cannot be examined, so the container would never
start again. Unmounting would not do: a container that is just starting would get the node's disk.
Running containers keep their own copies.
"""

import contextlib
import logging
import os
import re
from pathlib import Path

from dfs.mountservice import mountcalls
from dfs.mountservice.nesting import root_of
from dfs.system import linux
from dfs.system.vfs.mountinfo import MountEntry, canonical, mounts

log = logging.getLogger(__name__)

_TARGET = re.compile(r"(?P<pod>.+)/volumes/kubernetes\.io~csi/(?P<volume>[^/]+)/mount")


def renew(target: str) -> None:
    """Move a pod's bind mounts to the mount that is published at a target.  This call blocks."""
    target = str(canonical(Path(target)))
    visible = {mount.point: mount for mount in mounts()}
    found = _TARGET.fullmatch(target)
    if found is None or target not in visible:
        return
    directory = Path(found["pod"], "volume-subpaths", found["volume"])  # has CONTAINER/NUMBER
    for point, mount in visible.items():
        if Path(point).parent.parent == directory and mount.device != visible[target].device:
            try:
                _replace(mount, target)
            except OSError as e:  # The pod's other containers can still start.
                log.warning("the subPath at %s stays broken, so delete its pod: %s", point, e)


def _replace(mount: MountEntry, target: str) -> None:
    if mount.kind == "tmpfs":  # This is the empty directory of an earlier call.
        return
    with contextlib.ExitStack() as held:
        held.callback(os.close, old := mountcalls.find(mount.point))
        held.callback(os.close, root := mountcalls.find(target))
        try:
            place = mountcalls.find(f".{root_of(mount)}", root, mountcalls.SAME_MOUNT)
        except OSError as e:
            log.info("the subPath at %s is empty until kubelet binds it again: %s", mount.point, e)
            held.callback(os.close, new := linux.mount_detached("tmpfs"))
            mountcalls.configure(new, propagation=0, options="ro")
        else:
            held.callback(os.close, place)
            held.callback(os.close, new := mountcalls.copy(place))
        mountcalls.exchange(old, mount.point, new)
