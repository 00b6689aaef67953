"""How close a daemon is to its limits of memory and descriptors, for `LIMIT_NEAR`."""

import errno
import logging
import os
import resource
from pathlib import Path

from dfs.system.cgroup import MemoryCgroup

log = logging.getLogger(__name__)

ResourceUse = tuple[str, int, int]  # what, used, limit


class ProcessResources:
    """Measures this process. Its limits may change at any time."""

    def __init__(self, proc: Path = Path("/proc/self")) -> None:
        self._proc = proc
        self._cgroup = MemoryCgroup(proc)

    def measure(self) -> tuple[ResourceUse, ...]:
        """Return the field `resources` of `node.status`."""
        files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        found: list[ResourceUse] = []
        try:
            found.append(("open files", len(os.listdir(self._proc / "fd")), files))  # noqa: PTH208 - no Path for each of thousands
            own = int((self._proc / "statm").read_text().split()[1]) * resource.getpagesize()
            # Other programs share the machine, so the limit is what they leave.
            most = own + max(0, self._cgroup.spare())
            found.append(("MiB of memory available on the machine", own >> 20, most >> 20))
            if usage := self._cgroup.usage():
                found.append(("MiB of memory in the cgroup", usage[0] >> 20, usage[1] >> 20))
        except OSError as e:
            if e.errno == errno.EMFILE:
                return (("open files", files, files),)
            log.debug("cannot measure this process: %s", e)  # a sandbox hides the counters
        return tuple(found)
