"""Atomic replacement of files that other programs and users read.

Root writes the map and `cluster.json` in `/etc/dfs`, but unprivileged daemons and users read them.
"""

import os
from pathlib import Path

from dfs.base.buffers import write_all
from dfs.system.durable import errors_named, replacing


def replace_file(path: Path, data: bytes, *, secret: bool = False, shared: bool = True) -> None:
    """Write a file so that a crash leaves the old or the new content. Raises `OSError`.

    An existing file keeps its owner, mode, ACL and labels, and a symbolic link keeps pointing to
    it. A new file gets its mode from the umask, or is private to its owner if it is `secret`.
    A secret that is not `shared` also becomes private if every user could read the existing file.
    """
    path = path.resolve()
    temporary = f".{path.name}.{os.urandom(6).hex()}"
    with errors_named(path), replacing(path, temporary, secret=secret, shared=shared) as file:
        write_all(file.write, data)
