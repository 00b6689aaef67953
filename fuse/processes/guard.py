"""The guard process, which aborts the FUSE connection if a killed mount process cannot exit.

A cache invalidation waits in the kernel for the programs that use the name or page, and those may
be waiting for a reply from the mount. After a `kill -9` at that moment, the invalidating thread
never ends and keeps /dev/fuse open. Every program on the mount would hang and be unkillable.

The kernel signals the guard when the mount's main thread ends (PR_SET_PDEATHSIG). If other threads
remain a second later, the guard aborts the connection through /sys/fs/fuse/connections. Programs
then get errors, as after any other kill.

With `--survive`, the next process sends the missing reply, so the guard acts only if the supervisor
has died too.
"""

import contextlib
import logging
import os
import signal
import subprocess
from collections.abc import Iterator

from dfs.system.vfs.mountinfo import fuse_connection

log = logging.getLogger(__name__)

# $1 is the mount process, $2 the number of its connection, and $3 the supervisor or 0. Once only
# the first thread is left, the connection is closed, and another mount may reuse its number.
_SCRIPT = """
trap : USR1
sleep infinity &
wait
kill $!
left=10
while [ $left -gt 0 ]; do
    [ "$(ls "/proc/$1/task" 2>/dev/null | wc -l)" -gt 1 ] || exit 0
    grep -qs '^State:.[^XZ]' "/proc/$3/status" || left=$((left - 1))
    sleep 0.1
done
"""
_ABORT = """
control=/sys/fs/fuse/connections
[ -e "$control/$2" ] || exec unshare --mount sh -c \
    'mount -t fusectl none "$1" && echo 1 >"$1/$2/abort"' sh "$control" "$2"
echo 1 >"$control/$2/abort"
"""


def abort_connection(device: str) -> None:
    """Fail all requests of a mount that is still connected, which frees a blocked invalidation."""
    command = ["sh", "-c", _ABORT, "dfs-guard", "", str(fuse_connection(device))]
    if subprocess.run(command, cwd="/", check=False).returncode:  # noqa: S603 - our own script
        log.warning("cannot abort the FUSE connection %s, so its programs may hang", device)


@contextlib.contextmanager
def guarded(device: str, supervisor: int = 0) -> Iterator[None]:
    """Run a guard for the duration of the block; call this from the main thread.

    `device` is the mount's device in /proc/self/mountinfo, and `supervisor` is a process ID or 0.
    """
    number = str(fuse_connection(device))
    # A shell cannot trap what is ignored when it starts, and that is inherited.
    command = ["env", "--default-signal=USR1", "setpriv", "--pdeathsig", "USR1"]
    command += ["sh", "-c", _SCRIPT + _ABORT, "dfs-guard"]
    try:
        guard = subprocess.Popen(  # noqa: S603 - our own script
            [*command, str(os.getpid()), number, str(supervisor)],
            cwd="/",
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
    except OSError as e:
        log.warning(
            "cannot start the guard process, so programs may hang if this process is killed: %s", e
        )
        yield
        return
    try:
        yield
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(guard.pid, signal.SIGKILL)
        guard.wait()
