"""How busy the machine's CPUs are. A container sees the load of its whole host."""

import logging
import os
from pathlib import Path
from typing import NamedTuple

log = logging.getLogger(__name__)


class CpuLoad(NamedTuple):
    """One reading of proc_stat(5)."""

    idle: float  # seconds since the boot, summed over the CPUs that this process may use
    per_thread: float  # the machine's CPUs divided by its runnable threads


def read_cpu_load(stat: Path = Path("/proc/stat")) -> CpuLoad | None:
    """Return None if a sandbox hides the counters, or shows only zeros."""
    try:
        lines = stat.read_text().splitlines()
    except OSError as e:
        log.debug("the load of the CPUs is unknown: %s", e)
        return None
    usable = {f"cpu{number}" for number in os.sched_getaffinity(0)}
    cpus = 0
    ticks = 0
    runnable = 1
    for line in lines:
        name, _, values = line.partition(" ")
        if name == "procs_running":
            runnable = max(1, int(values))
        elif name.removeprefix("cpu").isdigit():
            cpus += 1
            if name in usable:
                _user, _nice, _system, idle, iowait, *_ = values.split()
                ticks += int(idle) + int(iowait)
    if not ticks:
        return None
    return CpuLoad(idle=ticks / os.sysconf("SC_CLK_TCK"), per_thread=cpus / runnable)
