"""Keeps the kernel's OOM killer from ending a whole container of mounts."""

import os
from collections.abc import Callable
from pathlib import Path

from dfs.system.cgroup import MemoryCgroup
from dfs.system.vfs import pathcheck

OWN_CGROUP = "DFS_OWN_CGROUP"  # set to 1 if a supervisor is the main process of its container
NEVER_KILLED = -1000  # the value of oom_score_adj that exempts a process


class GroupKillSwitch:
    """The `memory.oom.group` setting of this process's cgroup, which the caller must own.

    Kubelet turns it on under cgroup v2, and the kernel then kills every process of the container
    together with its victim.  A privileged container can write to all cgroups of the host, so only
    the one that lists this process is changed.
    """

    def __init__(self, warn: Callable[[str], None], proc: Path = Path("/proc/self")) -> None:
        """`warn` receives each new failure."""
        self._cgroup = MemoryCgroup(proc)
        self._warn = warn
        self._problem = ""

    def keep_off(self) -> None:
        """Turn the setting off.  Call this often: each update of the container restores it."""
        try:
            problem = self._turn_off()
        except OSError as e:
            problem = str(e)
        if problem and problem != self._problem:
            self._warn(
                "one OOM kill would end every mount of this container, because memory.oom.group"
                f" cannot be cleared ({problem}): make the container privileged, or set kubelet's"
                " singleProcessOOMKill"
            )
        self._problem = problem

    def _turn_off(self) -> str:
        for own in self._cgroup.directories()[:1]:
            setting = own / "memory.oom.group"  # cgroup v1 has none
            if pathcheck.exists(setting) and setting.read_text().strip() == "1":
                if str(os.getpid()) not in (own / "cgroup.procs").read_text().split():
                    return f"this process is not in {own}"
                setting.write_text("0")
        return ""


def set_oom_adjustment(value: int) -> int:
    """Set this process's oom_score_adj, which its children inherit, and return the previous one.

    Raises `OSError`; lowering the value needs CAP_SYS_RESOURCE.
    """
    path = Path("/proc/self/oom_score_adj")
    previous = int(path.read_text())
    path.write_text(str(value))
    return previous
