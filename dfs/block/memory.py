"""Keeps the processes of an image mount from waiting in memory reclaim for their own write-back.

Only the mount process can clean the dirty pages of a block volume, and it needs memory to do so.

- Under cgroup v1, a process that reaches a memory limit waits until a page in that cgroup has been
  written. If the mount process shares the limit with a writer, it waits for itself forever.
- Under cgroup v2, and when the whole machine is short of memory, reclaim skips such pages. It can
  still enter the upper file system to evict an inode, and wait for the journal there.

PR_SET_IO_FLUSHER forbids both waits. A shared limit would still let a writer starve the mount or
get it killed, so the mount also leaves such a cgroup. The supervisor does both before it starts a
process. All threads, spares and upgraded processes inherit the result.
"""

import contextlib
import os
import re
from collections.abc import Callable
from pathlib import Path

from dfs.errors import ConfigError
from dfs.mounts import stop_order
from dfs.system import linux
from dfs.system.cgroup import MemoryCgroup, inherited_limit, is_version_1, limit_of
from dfs.system.memory.oom import OWN_CGROUP
from dfs.system.progress import with_descendants

NO_FLUSHER = (
    "this mount lacks CAP_SYS_RESOURCE or Linux 5.6, so it cannot set PR_SET_IO_FLUSHER, and the"
    " block volume may hang when memory runs out: grant the capability, for example with"
    " `--cap-add SYS_RESOURCE`"
)
# The systemd units in which only mounts run. An fstab entry has a `.mount` unit.
_OWN_UNITS = re.compile(r"dfs-(mount@.+|mounts|shutdown)\.service|.+\.mount")
_POD = re.compile(r"\bpod[0-9a-f]{8}")  # kubelet names a pod's cgroup after its UID
_READ_ONLY_MAPPING = re.compile(
    rb"^(?P<start>\w+)-(?P<end>\w+) r-(?P<executable>.)p \S+ \S+ \d+ +(?P<file>/.*)", re.MULTILINE
)


def is_dedicated(cgroup: Path) -> bool:
    """Whether this process's cgroup is a unit or a container in which only mounts run."""
    if os.environ.get(OWN_CGROUP) == "1" or os.environ.get(stop_order.VARIABLE):
        return True
    return bool(_OWN_UNITS.fullmatch(cgroup.name))


def shared_limit(cgroups: list[Path]) -> Path | None:
    """Return the outermost of `MemoryCgroup.directories` with a limit that writers may share."""
    if not cgroups:
        return None
    if inherited_limit(cgroups[-1]) not in (None, limit_of(cgroups[-1])):
        return cgroups[-1]  # It stands for an ancestor that the container cannot see.
    shared = cgroups
    if is_dedicated(cgroups[0]):
        shared = cgroups[1:]
        if shared and _POD.search(shared[0].name):
            shared = shared[1:]  # A pod repeats the limit of its container.
    return next(filter(limit_of, reversed(shared)), None)


def lock_code(warn: Callable[[str], None]) -> None:
    """Keep the interpreter and the loaded libraries in memory. Children do not inherit this.

    When all other cached pages are dirty, the kernel evicts the very code that would clean them.
    It counts each such eviction as progress, so the OOM killer does not end the shortage either.
    mlockall(2) would also lock the heap, which the allocator then could not return to the kernel.
    """
    mappings = list(_READ_ONLY_MAPPING.finditer(Path("/proc/self/maps").read_bytes()))
    programs = {mapping["file"] for mapping in mappings if mapping["executable"] == b"x"}
    try:
        for mapping in mappings:
            if mapping["file"] in programs:
                start = int(mapping["start"], 16)
                linux.lock_memory(start, int(mapping["end"], 16) - start)
    except OSError as e:
        warn(
            f"the mount cannot lock its code in memory ({e.strerror}), so the block volume may hang"
            " when memory runs out: grant CAP_IPC_LOCK, or raise `ulimit -l`"
        )


class ReclaimProtection:
    """Protects this process and its descendants."""

    def __init__(self, report: Callable[[str], None], proc: Path = Path("/proc/self")) -> None:
        """`report` receives lines for the mount's log."""
        self._report = report
        self._cgroup = MemoryCgroup(proc)
        self._is_flusher = linux.become_io_flusher()
        self._problem = ""
        if not self._is_flusher:
            report(f"warning: {NO_FLUSHER}")

    def require(self) -> None:
        """Leave a limit that writers may share. Raises `ConfigError` if the mount is unsafe."""
        cgroups = self._cgroup.directories()
        limited = shared_limit(cgroups)
        if limited is None:
            return
        if not is_dedicated(cgroups[0]):
            self._leave(limited, top=cgroups[-1])
        elif is_version_1(limited) and not self._is_flusher:
            # The processes of a unit or a pod must stay where their manager finds them.
            raise ConfigError(
                f"{_danger(limited)}: grant the mount CAP_SYS_RESOURCE on Linux 5.6 or later,"
                " remove that limit, or use cgroup v2"
            )

    def maintain(self) -> None:
        """Like `require`, but only warns. Call this often: a limit can be set at any time."""
        problem = ""
        try:
            self.require()
        except (ConfigError, OSError) as e:
            problem = str(e)
        if problem and problem != self._problem:
            self._report(f"warning: {problem}")
        self._problem = problem

    def _leave(self, limited: Path, top: Path) -> None:
        """Move to an existing cgroup above `limited`, so that nothing has to be removed later."""
        if limited == top:
            raise _cannot_leave(limited, "it covers the whole container")
        # In version 2, only the root can have both processes and children with limits.
        destination = limited.parent if is_version_1(limited) else top
        try:
            _move_with_descendants(destination)
        except OSError as e:
            raise _cannot_leave(limited, f"{destination}: {e.strerror}") from e
        self._report(f"moved to the cgroup {destination}, out of the memory limit of {limited}")


def _move_with_descendants(cgroup: Path) -> None:
    moved: set[int] = set()
    # A process may fork between the listing and its move.
    while remaining := set(with_descendants([os.getpid()])) - moved:
        for pid in remaining:
            with contextlib.suppress(ProcessLookupError):  # it has exited
                (cgroup / "cgroup.procs").write_text(str(pid))
        moved |= remaining


def _danger(limited: Path) -> str:
    return f"a block volume can hang if its mount and a writer share the memory limit of {limited}"


def _cannot_leave(limited: Path, cause: str) -> ConfigError:
    return ConfigError(
        f"{_danger(limited)}, and the mount cannot leave that limit ({cause}): mount the volume on"
        f" the host, or set {OWN_CGROUP}=1 if no program in this cgroup writes to it"
    )
