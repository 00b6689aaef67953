"""Mount namespaces that tests make: each begins with a copy of every mount of the machine."""

import shlex


def forgets(keep=None):
    """Shell commands by which a new one lets go of the volumes that other tests have mounted.

    Otherwise who unmounts one of those meanwhile is told that it is mounted here, too.  What is
    below `keep` stays.
    """
    others = f" | grep -v ^{shlex.quote(str(keep))}" if keep else ""
    return f"findmnt -rno TARGET -t fuse.dfs{others} | xargs -rd '\\n' umount -i -l || true; "
