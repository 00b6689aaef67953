"""The reason that the supervisor logs when it ends a mount."""

import subprocess
import sys

import pytest

# A mount process that reports a mount, serves if it is the first or always, and is killed.
PROCESS = """
import os, socket, sys
_, control, device, *_ = sys.argv[-2].removeprefix("--held=").split(":")
control = socket.socket(fileno=int(control))
if device == "-1":
    socket.send_fds(control, [b"m0:0"], [os.pipe()[0]])
if device == "-1" or sys.argv[1] == "always":
    control.send(b"s")
os.kill(os.getpid(), 9)
"""
SUPERVISOR = """
import sys
from dfs.fuse.survive import supervisor
supervisor.RESTART_TIMEOUT, supervisor.CRASH_LOOP, supervisor.STABLE = 2.0, 2, 60.0
supervisor.command = lambda words, **_: ([sys.executable, "-S", "-c", *words], -1)
supervisor.MountSupervisor._unmount = lambda _self: True
sys.exit(supervisor.main(sys.argv[1:]))
"""


@pytest.mark.full
@pytest.mark.parametrize(
    ("serves", "cause"),
    [
        ("once", "no mount process started in time"),
        ("always", "mount processes in a row crashed within 60 s"),
    ],
)
def test_the_last_message_names_the_cause(serves, cause, tmp_path):
    process = "import time; time.sleep(0.2)" + PROCESS
    command = [sys.executable, "-c", SUPERVISOR, process, serves, tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 1
    assert done.stderr.endswith(f"{cause}, so the mount has ended\n")


SLOW_SUCCESSOR = """
import os, socket, sys, time
_, control, device, *_ = sys.argv[-2].removeprefix("--held=").split(":")
control = socket.socket(fileno=int(control))
if device == "-1":
    socket.send_fds(control, [b"m0:0"], [os.pipe()[0]])
    control.send(b"s")
    os.kill(os.getpid(), 9)
time.sleep(float(sys.argv[1]))
control.send(b"s")
"""


@pytest.mark.parametrize(
    ("limit", "wait", "is_unmounted", "status"),
    [(60, 0.8, True, 0), (0.5, 30, True, 1), (0.2, 0.8, False, 0)],
)
def test_a_successor_that_waits_has_a_longer_limit_or_none(
    limit, wait, is_unmounted, status, tmp_path
):
    limits = f"supervisor.RESTART_TIMEOUT, supervisor.START_TIMEOUT = 0.4, {limit}"
    limits += f"; supervisor.is_disconnected = lambda _: {is_unmounted}"
    script = SUPERVISOR.replace("sys.exit", f"{limits}; supervisor.POLL_INTERVAL = 0.05; sys.exit")
    command = [sys.executable, "-c", script, SLOW_SUCCESSOR, str(wait), tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == status, done.stderr
