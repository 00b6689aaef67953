"""The guard of a mount: a small process that lets everybody go when the mount was killed.

Telling the kernel that a name or a page is old waits for whoever uses it now, and he may wait for
an answer of ours.  A `kill -9` at such a moment leaves one thread inside the kernel: it cannot end
before the answer that nobody gives any more, and keeps /dev/fuse open, so that the kernel never
learns of it.  Every program on the mount would hang for ever, and could not be killed either.

So the kernel tells the guard when our main thread ends (PR_SET_PDEATHSIG).  If other threads are
still there a second later, it ends the connection, as /sys/fs/fuse/connections is for: then the
mount is as dead as after any other kill, and says so to who uses it.

Where another process goes on with the mount the thread gets its answer.  There the guard only acts
if the holder (`dfs.fuse.survive.supervisor`) has ended as well.
"""

import contextlib
import logging
import os
import signal
import subprocess
from collections.abc import Iterator

log = logging.getLogger(__name__)

# $1: the mount's process, $2: number of its connection, $3: the holder, if there is one.  A process
# whose threads have all ended has none but the first, and its connection is over; the number may be
# another mount's by then.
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
control=/sys/fs/fuse/connections
[ -e "$control/$2" ] || exec unshare --mount sh -c \
    'mount -t fusectl none "$1" && echo 1 >"$1/$2/abort"' sh "$control" "$2"
echo 1 >"$control/$2/abort"
"""


@contextlib.contextmanager
def guarded(device: str, holder: int = 0) -> Iterator[None]:
    """Have a guard for the length of the block; call it from the main thread.

    `device` is the mount's as in /proc/self/mountinfo, `holder` a process that has others go on.
    """
    number = device.partition(":")[2]
    # A shell cannot trap what is ignored when it starts, and that is inherited.
    command = ["env", "--default-signal=USR1", "setpriv", "--pdeathsig", "USR1"]
    command += ["sh", "-c", _SCRIPT, "dfs-guard"]
    try:
        guard = subprocess.Popen(  # noqa: S603 - our own script
            [*command, str(os.getpid()), number, str(holder)],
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
