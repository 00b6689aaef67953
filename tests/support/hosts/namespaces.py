"""Mount namespaces that tests make: each begins with a copy of every mount of the machine."""

import shlex


def forgets(keep=None):
    """Shell commands that detach the volumes of other tests from a new mount namespace.

    Otherwise, unmounting one of those volumes would report that it is still mounted here. Mounts
    below `keep` stay.
    """
    others = f" | grep -v ^{shlex.quote(str(keep))}" if keep else ""
    return f"findmnt -rno TARGET -t fuse.dfs,fuseblk.dfs{others} | xargs -rd '\\n' umount -i -l || true; "
