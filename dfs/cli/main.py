"""The entry point of `dfs`.

Ctrl-C must give one line on stderr and an exit status, even while modules are loading.  This module
therefore imports nothing large, not even click, before `main` handles the signal.
"""

import os
import sys

from dfs.system.interrupt import QuietInterrupt
from dfs.system.memory.python_gc import tune_for_startup


def main(argv: list[str] | None = None) -> None:
    """Run the command line and end the process."""
    with QuietInterrupt("dfs: interrupted"):
        tune_for_startup()
        _fill_standard_descriptors()
        _raise_pod_weight()
        from dfs.cli.runner import run

        status = run(argv)
    sys.exit(status)


def _raise_pod_weight() -> None:
    """On a busy node, the mount service would need minutes to load with its pod's first weight."""
    if uid := os.environ.get("DFS_POD_UID"):
        from dfs.mountservice.pod_weight import PodCpuWeight

        PodCpuWeight(uid).keep_raised()


def _fill_standard_descriptors() -> None:
    """Open /dev/null on closed standard descriptors, so that no file or socket gets them.

    Python keeps the stream of such a descriptor at None.
    """
    for number in (0, 1, 2):
        try:
            os.fstat(number)
        except OSError:
            os.open(os.devnull, os.O_RDWR)


if __name__ == "__main__":
    main()
