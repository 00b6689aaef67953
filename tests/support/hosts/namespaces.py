"""Mount namespaces that tests make: each begins with a copy of every mount of the machine."""

import shlex


def forgets(keep=None):
    """Shell commands that detach the volumes of other tests from a new mount namespace.

    Otherwise, unmounting one of those volumes would report that it is still mounted here. Mounts
    below `keep` stay.
    """
    others = f" | grep -v ^{shlex.quote(str(keep))}" if keep else ""
    # The size limit of a block volume's loop device has 19 digits; see `dfs.block.stack`.
    loops = "grep -slE '^[0-9]{19}$' /sys/block/loop*/loop/sizelimit | cut -d/ -f4"
    volumes = (
        "{ set +e; findmnt -rno TARGET -t fuse.dfs,fuseblk.dfs;"
        " findmnt -rno SOURCE,TARGET -t tmpfs,overlay | sed -n 's/^dfs-block:[^ ]* //p';"
        f" {loops} | xargs -rI@ findmnt -rno TARGET -S /dev/@; }}"
    )
    return f"{volumes}{others} | xargs -rd '\\n' umount -i -l || true; "
