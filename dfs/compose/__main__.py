"""The entry point of containers: `python -m dfs.compose daemon|client|coordinator [COMMAND...]`."""

import os
import signal
import sys
import threading
from functools import partial
from pathlib import Path

from dfs.compose.flags import StopFlag, StopFlags
from dfs.compose.wrappers import run_client, run_daemon


def main(role: str, *command: str) -> int:
    """Return the container's exit status."""
    signalled = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: signalled.set())
    cluster_file = Path(os.environ["DFS_CLUSTER"])
    flags = StopFlags(cluster_file.parent)
    if role != "coordinator":
        run = {"daemon": run_daemon, "client": run_client}[role]
        return run([*command], flags, signalled.is_set)

    flags.add(StopFlag.HOLD_DAEMONS)  # before the slow imports, because a stop can come at once
    import trio

    from dfs.compose.coordinator import StopCoordinator
    from dfs.compose.mounts import flush_mounts
    from dfs.system.logs import start_logging

    start_logging(os.environ.get("DFS_LOG", "info"))
    trio.run(StopCoordinator(flags, signalled.is_set, partial(flush_mounts, cluster_file)).run)
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
