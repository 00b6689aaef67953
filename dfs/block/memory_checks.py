"""Checks that nothing which an image mount needs for its write-back waits for that write-back.

`dfs.block.memory` protects the mount's own processes. They also depend on their local files, and on
the cluster's daemons, which run without the privilege for PR_SET_IO_FLUSHER.
"""

import contextlib
import os
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from dfs.block.memory import NO_FLUSHER, shared_limit
from dfs.errors import ConfigError
from dfs.mounts.local_daemons import daemons_of
from dfs.system import linux
from dfs.system.cgroup import MemoryCgroup, is_version_1, locate_on_host, members


def flusher_warning() -> str | None:
    """Return a warning if a mount that this process starts cannot set PR_SET_IO_FLUSHER."""
    with ThreadPoolExecutor(1) as trial:  # The flag ends with the thread.
        return None if trial.submit(linux.become_io_flusher).result() else NO_FLUSHER


def check_local_files(target: Path, files: Iterable[Path]) -> None:
    """Raise `ConfigError` if the volume would cover one of the mount process's own files."""
    for file in files:
        if Path(os.path.realpath(file)).is_relative_to(target):
            raise ConfigError(
                f"the mount needs {file}, which would lie on the block volume, so the mount would"
                f" wait for itself: choose a place outside {target}, or another mount point"
            )


def check_local_daemons(cluster_file: Path, proc: Path = Path("/proc")) -> None:
    """Raise `ConfigError` if a daemon shares a limit of cgroup v1 with the caller's programs."""
    cgroups = MemoryCgroup(proc / "self").directories()
    limited = shared_limit(cgroups)
    if limited is None or not is_version_1(limited):
        return
    if limited == cgroups[-1]:  # The limit may be that of a hidden ancestor, such as `kubepods`.
        with contextlib.suppress(PermissionError):  # Only a privileged container can see it.
            limited = shared_limit(locate_on_host("memory", proc)) or limited
    if daemons := members(limited).intersection(daemons_of(cluster_file)):
        raise ConfigError(
            f"a block volume can hang if a daemon of its cluster (process {min(daemons)}) and a"
            f" writer share the memory limit of {limited}: start the daemons outside that cgroup,"
            " remove the limit, or use cgroup v2"
        )
