"""Busy applications beside a system whose services have the CPU weights of their systemd units.

Each service gets a cgroup, and the loops share one with the default weight.  All of these are
siblings, as in system.slice.  The workload stays in the benchmark's session.
"""

import contextlib
import re
import subprocess
from pathlib import Path

from dfs.system.cgroup import locate_cgroup
from dfs.system.progress import with_descendants
from dfs.system.vfs import mountinfo

DEFAULT_WEIGHT = 100
DEFAULT_SHARES = 1024  # the same under cgroup v1
LOOP = ["setpriv", "--pdeathsig", "KILL", "sh", "-c", "while :; do :; done"]


def unit_weight(checkout, unit):
    """The weight with which an instance of a shipped template competes with other services."""
    text = Path(checkout, "dfs/admin/etc", unit).read_text()
    settings = dict(re.findall(r"^(\w+)=(.*)", text, re.MULTILINE))
    if settings.get("Slice") != "system.slice":
        return DEFAULT_WEIGHT  # that of the template's own slice
    return int(settings.get("CPUWeight", DEFAULT_WEIGHT))


def _move(pids, cgroup):
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):  # A job has ended.
            (cgroup / "cgroup.procs").write_text(str(pid))


@contextlib.contextmanager
def _weighted(pids, weight):
    """Keep processes in a new cgroup, and then return them to that of the benchmark."""
    cgroups = locate_cgroup("cpu", Path("/proc/self/cgroup").read_text(), mountinfo.mounts())
    group = cgroups[-1] / f"dfs-bench-{pids[0]}"
    group.mkdir()
    try:
        if (group / "cpu.shares").exists():
            (group / "cpu.shares").write_text(str(weight * DEFAULT_SHARES // DEFAULT_WEIGHT))
        elif (group / "cpu.weight").exists():
            (group / "cpu.weight").write_text(str(weight))
        else:
            raise RuntimeError(f"enable the CPU controller for the children of {group.parent}")
        _move(pids, group)
        yield
    finally:
        while left := (group / "cgroup.procs").read_text().split():
            _move(left, cgroups[0])
        group.rmdir()


@contextlib.contextmanager
def running_beside(system, count):
    """Run `count` busy loops.  Without any, nothing changes."""
    with contextlib.ExitStack() as stack:
        if count:
            families = {pid: list(with_descendants([pid])) for pid in system.pids()}
            children = {each for pid in families for each in families[pid] if each != pid}
            for main in families.keys() - children:
                stack.enter_context(_weighted(families[main], system.cpu_weight(main)))
            loops = []
            for _ in range(count):
                loops.append(stack.enter_context(subprocess.Popen(LOOP)))
                stack.callback(loops[-1].kill)
            stack.enter_context(_weighted([loop.pid for loop in loops], DEFAULT_WEIGHT))
        yield
