"""Finds the daemons of a cluster that run on this machine, with or without pid files.

The marker in a daemon's data directory has the ID of its cluster. A daemon is left out only if it
is known to belong to another cluster, because an ordinary user cannot read that marker. A wrong
guess only prolongs a wait, and only while that daemon is starved.
"""

import contextlib
import json
import os
import threading
import time
from collections.abc import Iterable
from itertools import pairwise
from pathlib import Path

from dfs.daemon.datadir import PROGRAMS, read_marker
from dfs.errors import ConfigError
from dfs.mounts.mount_users import pids
from dfs.system import inputs
from dfs.system.command_line import command_line
from dfs.system.usertext import split_pem

SEARCH_INTERVAL = 2.0  # seconds; a daemon may be restarted during a wait
_ROLES = {(b"-m", program.encode(), b"--data"): role for role, program in PROGRAMS.items()}


class LocalDaemons:
    """The `Pids` of a cluster's daemons. A call never blocks, and the first one returns none.

    A thread searches for them. Reading a marker can block on a failed disk. Reading the command
    line of a program can block until a mount process, which may be the caller, has served it.
    """

    def __init__(self, cluster: bytes | Path) -> None:
        """See `daemons_of`."""
        self._cluster = cluster
        self._found: list[int] = []
        self._next_search = 0.0

    @classmethod
    def of_mount(cls, processes: Iterable[int]) -> LocalDaemons:
        """Return the daemons of the cluster that the command line of a mount process names."""
        for pid in processes:
            if file := _cluster_file_of(pid):
                return cls(file)
        return cls(b"")

    def __call__(self) -> list[int]:
        """Return the result of the last search, and begin the next search if it is due."""
        found = self._found
        if time.monotonic() >= self._next_search:
            self._next_search = float("inf")
            with contextlib.suppress(RuntimeError):  # without a thread, the wait is not prolonged
                threading.Thread(target=self._search, daemon=True).start()
        return found

    def _search(self) -> None:
        self._found = daemons_of(self._cluster)
        self._next_search = time.monotonic() + SEARCH_INTERVAL


def daemons_of(cluster: bytes | Path) -> list[int]:
    """Return the daemons of a cluster, given its ID (b"" if unknown) or a cluster file."""
    wanted = cluster.hex() if isinstance(cluster, bytes) else _id_in_file(cluster)
    found = []
    for pid in pids():
        arguments = command_line(pid)
        for i, data in enumerate(arguments[3:]):
            role = _ROLES.get((arguments[i], arguments[i + 1], arguments[i + 2]))
            if role and not _is_foreign(_path_in(pid, data), role, wanted):
                found.append(pid)
    return found


def uses_cluster(pid: int, cluster_id: bytes) -> bool:
    """Whether the command line of a mount process is known to name a file of this cluster."""
    file = _cluster_file_of(pid)
    return file is not None and _id_in_file(file) == cluster_id.hex()


def _cluster_file_of(pid: int) -> Path | None:
    for option, value in pairwise(command_line(pid)):
        if option == b"--cluster":
            return _path_in(pid, value)
    return None


def _id_in_file(file: Path) -> str:
    """Return the ID in a cluster file or a credential file, or "" if it cannot be read."""
    try:
        text, _ = split_pem(inputs.read_file(file, inputs.CLUSTER_FILE), str(file))
        return bytes.fromhex(json.loads(text)["cluster_id"]).hex()
    except OSError, ConfigError, ValueError, KeyError, TypeError, RecursionError:
        return ""


def _is_foreign(data: Path, role: str, wanted: str) -> bool:
    """Whether a data directory is known to belong to another cluster than `wanted`."""
    try:
        return bool(wanted) and read_marker(data, role).cluster_id != wanted
    except ConfigError, ValueError:
        return False


def _path_in(pid: int, argument: bytes) -> Path:
    """Return the path to what an argument names for a process, which may be in a container."""
    start = "root" if argument.startswith(b"/") else "cwd"
    return Path(f"/proc/{pid}/{start}/{os.fsdecode(argument)}")
