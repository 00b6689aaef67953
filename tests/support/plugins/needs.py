"""What a test needs from the machine.  A test that lacks something is skipped with the remedy.

A test declares its needs with `@pytest.mark.needs(NAME, ...)`, and a fixture calls `require`.
A name is one of these:

- a program of `tests/tiers/programs.txt`;
- `root`, or one of the `CAPABILITIES`;
- `fuse`, for root with the right to mount, which the mark `mount` implies;
- `loop`, for loop devices;
- `separate memory`, for a mount that shares no memory limit with the test;
- `pyfuse3`, which a user without a compiler cannot install;
- the oldest suitable kernel, such as `Linux 6.12`.
"""

import functools
import importlib.util
import os
import re
from pathlib import Path

import pytest

from dfs.block.memory import shared_limit
from dfs.system.cgroup import MemoryCgroup
from dfs.system.vfs.fuse_support import mount_obstacle
from tests.tiers.programs import programs

CAPABILITIES = {  # the bits of linux/capability.h
    "CAP_LINUX_IMMUTABLE": 9,
    "CAP_NET_ADMIN": 12,
    "CAP_SYS_PTRACE": 19,
    "CAP_SYS_ADMIN": 21,
    "CAP_MKNOD": 27,
}


class Needs:
    """The plugin that checks the marks of a test before its fixtures start."""

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> None:
        names = ["fuse"] if item.get_closest_marker("mount") else []
        for mark in item.iter_markers("needs"):
            names.extend(mark.args)
        require(*names)


def require(*names: str) -> None:
    """Skip the running test unless the machine has everything that is named."""
    if lacks := [lack for name in names if (lack := lack_of(name))]:
        pytest.skip(lacks[0])


def program_path(name: str) -> str:
    """Return the path of a program, or skip the running test."""
    require(name)
    return programs()[name].find()


@functools.cache
def lack_of(name: str) -> str | None:
    """Say what is missing and how to get it, or return None if the machine has it."""
    if program := programs().get(name):
        return None if program.find() else f"needs the program {name}: {program.remedy}"
    if name == "root":
        return "needs privileges (root): run the tests as root" if os.geteuid() else None
    if name in CAPABILITIES:
        return lack_of("root") or _lack_of_capability(name)
    if name == "fuse":
        return _lack_of_mounts() or lack_of("root")
    if name == "loop":
        return lack_of("CAP_SYS_ADMIN") or _lack_of_loop_devices()
    if name == "separate memory":
        return _lack_of_separate_memory()
    if name == "pyfuse3":
        remedy = "run `tests/run.sh` as root, which installs a compiler and libfuse3-dev"
        return None if importlib.util.find_spec(name) else f"needs pyfuse3: {remedy}"
    if name.startswith("Linux "):
        is_older = _version(os.uname().release) < _version(name)
        return f"needs {name} or newer" if is_older else None
    raise ValueError(f"the need {name!r} is unknown: add the program to tests/tiers/programs.txt")


def _lack_of_capability(name: str) -> str | None:
    effective = re.search(r"CapEff:\s*(\w+)", Path("/proc/self/status").read_text())[1]
    if int(effective, 16) & (1 << CAPABILITIES[name]):
        return None
    option = f"--cap-add {name.removeprefix('CAP_')}"
    return f"needs privileges ({name}): start the container with `{option}`"


def _lack_of_mounts() -> str | None:
    if obstacle := mount_obstacle():
        return f"needs privileges (the right to mount), but {obstacle}"
    return None


def _lack_of_separate_memory() -> str | None:
    """The mount of a block volume must be able to leave the memory limit of its writers."""
    cgroups = MemoryCgroup(Path("/proc/self")).directories()
    limited = shared_limit(cgroups)
    if limited is None or (limited != cgroups[-1] and os.access(cgroups[-1], os.W_OK)):
        return None
    return "needs privileges (leaving a memory limit): start the container without `--memory`"


def _lack_of_loop_devices() -> str | None:
    if os.access("/dev/loop-control", os.W_OK):
        return None
    return "needs privileges (loop devices): start the container with `--privileged`"


def _version(text: str) -> tuple[int, ...]:
    return tuple(map(int, re.search(r"(\d+)\.(\d+)", text).groups()))
