"""Recognizes the files that another user has put where dfs looks without being told to.

In a shared directory such as /tmp, any user can create `cluster.json` or `dfs.toml`. The first
would receive the uploads of other users, and the second can name a command to run.
"""

import os
from collections.abc import Iterable
from pathlib import Path

from dfs.system.vfs import pathcheck


def _trusted_users() -> set[int]:
    """This user and root. Under sudo, the user who has called it counts too."""
    users = {0, os.geteuid()}
    if os.geteuid() == 0 and (caller := os.environ.get("SUDO_UID", "")).isdecimal():
        users.add(int(caller))
    return users


def is_foreign(path: Path, also_trusted: Iterable[int] = ()) -> bool:
    """Whether a file exists, and it or the symbolic link of that name belongs to another user."""
    trusted = _trusted_users().union(also_trusted)
    if pathcheck.is_symlink(path) and path.lstat().st_uid not in trusted:
        return True
    return pathcheck.exists(path) and path.stat().st_uid not in trusted
