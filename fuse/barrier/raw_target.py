"""`python -m dfs.fuse.barrier.raw_target SOURCE LOOP SOCKET`: the mount for a raw device's node.

The unmount of a tmpfs waits for nothing. So the node gets an overlay, with a tmpfs as its upper
layer, and an empty `fuseblk` mount on the barrier's device LOOP as its lower layer. The overlay's
last unmount also ends that layer, which writes the device out, and thus passes the barrier.

The result is a directory that only the upper layer has. The lower layer therefore needs no server
after this program, and the node outlasts all processes. The program mounts in a namespace of its
own, and sends a detached copy of the directory through the descriptor SOCKET.
"""

import os
import socket
import stat
import sys
from mmap import PAGESIZE
from pathlib import Path

from dfs.block.stack import OVERLAY_ROOT
from dfs.fuse import protocol as wire
from dfs.fuse.barrier import gate
from dfs.system import linux
from dfs.system.vfs.namespace_pin import pin_mount_namespace

_RECURSIVELY_PRIVATE = 1 << 14 | 1 << 18  # MS_REC and MS_PRIVATE


def send_target(source: str, device: str, parent: socket.socket) -> None:
    """Make the mount, and send its descriptor. Raises `OSError`."""
    os.unshare(os.CLONE_NEWNS)
    pin_mount_namespace()
    linux.mount("", Path("/"), "", _RECURSIVELY_PRIVATE, "")
    fuse = os.open(wire.DEVICE, os.O_RDWR | os.O_NONBLOCK)
    scratch = linux.mount_detached("tmpfs")
    linux.attach_mount(scratch, Path("/"))  # This hides nothing from a process that is running.
    os.fchdir(scratch)
    for name in (f"upper{OVERLAY_ROOT}", "work", "lower", "merged"):
        Path(name).mkdir(parents=True)
    settings = f"fd={fuse},rootmode=40700,user_id=0,group_id=0,blksize={PAGESIZE}"
    linux.mount(device, Path("lower"), "fuseblk", 0, settings)

    def mount_overlay() -> None:
        layers = "lowerdir=lower,upperdir=upper,workdir=work,index=off,xino=on"
        linux.mount(source, Path("merged"), "overlay", 0, layers)
        directory = os.open(f"merged{OVERLAY_ROOT}", os.O_PATH)
        socket.send_fds(parent, [b"m"], [linux.clone_mount(directory)])

    try:
        gate.serve_child(fuse, mount_overlay, stat.S_IFDIR)
    finally:
        os.close(fuse)  # Otherwise the end of this namespace could wait for a reply.


if __name__ == "__main__":
    try:
        send_target(sys.argv[1], sys.argv[2], socket.socket(fileno=int(sys.argv[3])))
    except OSError as e:
        sys.exit(str(e))
