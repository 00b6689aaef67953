"""The parents of the daemons and clients, which decide when those get SIGTERM.

Each function returns its container's exit status. `signalled` says whether Docker has asked the
container to stop.
"""

import subprocess
import time
from collections.abc import Callable

from dfs.compose.flags import POLL, SETTLE, StopFlag, StopFlags


def run_daemon(command: list[str], flags: StopFlags, signalled: Callable[[], bool]) -> int:
    """Run a daemon, and delay its stop while the coordinator holds it."""

    def may_stop() -> bool:
        if not signalled():
            return False
        flags.add(StopFlag.DAEMON_WAITS)
        return StopFlag.HOLD_DAEMONS not in flags

    flags.add(StopFlag.DAEMON_RUNS)
    with subprocess.Popen(command) as child:  # noqa: S603 - the container's own command
        _terminate_when(may_stop, child)
        flags.discard(StopFlag.DAEMON_WAITS)
        flags.discard(StopFlag.DAEMON_RUNS)
    return child.returncode if child.returncode >= 0 else 128 - child.returncode


def run_client(command: list[str], flags: StopFlags, signalled: Callable[[], bool]) -> int:
    """Run a client until Docker or the coordinator ends it.

    The status is for `restart: on-failure`: 0 keeps the container stopped, and 1 brings it back.
    """
    flags.add(StopFlag.CLIENT_RUNS)
    with subprocess.Popen(command) as child:  # noqa: S603 - the container's own command
        if not _terminate_when(lambda: signalled() or StopFlag.END_CLIENTS in flags, child):
            return 1
        # A stopping engine signals the daemons too. The client then returns together with them.
        for _ in range(round(SETTLE / POLL) if signalled() else 0):
            if StopFlag.DAEMON_WAITS in flags:
                return 1
            time.sleep(POLL)
    return 0


def _terminate_when(condition: Callable[[], bool], child: subprocess.Popen[bytes]) -> bool:
    """Return False if the child has ended by itself first."""
    while child.poll() is None:
        if condition():
            child.terminate()
            return True
        time.sleep(POLL)
    return False
