"""Starts the new children of a dfs mount's supervisor with another installation of dfs.

`dfs mount --upgrade` copies this module into the environment from which a mount was started, and a
.pth file calls `forward` at each start of Python there. The directory beside the copy has a link to
an interpreter for each upgraded supervisor. All other processes are left alone.

The copy runs without the rest of its release, so it imports only the standard library. It must
also run on Python 3.11, as the releases up to 0.6 do.
"""

import os
import sys

LINKS = ".d"  # replaces the suffix of the copy


def identity(pid: int) -> str:
    """A name that no other process has, even after a reboot. Raises `OSError` if it has ended."""
    with open(f"/proc/{pid}/stat", "rb") as stat:  # noqa: PTH123 - pathlib would slow each start
        started = int(stat.read().rpartition(b")")[2].split()[19])  # `starttime`
    with open("/proc/sys/kernel/random/boot_id") as boot:  # noqa: PTH123 - as above
        return f"{pid}-{started}-{boot.read().strip()}"


def forward() -> None:
    """Replace this process with the interpreter of its parent's link, if there is one."""
    links = __file__.removesuffix(".py") + LINKS
    try:
        interpreter = os.readlink(f"{links}/{identity(os.getppid())}")  # noqa: PTH115 - as above
    except OSError:  # The parent is not an upgraded supervisor.
        return
    os.execv(interpreter, [interpreter, *sys.orig_argv[1:]])  # noqa: S606 - set by the owner
