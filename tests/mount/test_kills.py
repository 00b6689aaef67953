"""Programs that are killed while they wait for the mount: the kernel takes their requests back."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.support.waiting import wait_until

pytestmark = pytest.mark.mount
KILLS = Path(__file__).resolve().parents[1] / "bench" / "kills.py"
ASKS = "import os, sys; input(); os.stat(sys.argv[1])"


def killed_while_it_asks(m, *more):
    """Kill a program when the mount has seen its request, before it is read."""
    program = subprocess.Popen([sys.executable, "-c", ASKS, m.path / "absent"], stdin=-1)
    assert m.other("kill", str(program.pid), *more) == "ok"
    program.communicate(b"\n")
    assert program.returncode == -signal.SIGKILL


def test_the_mount_keeps_working_when_a_caller_is_killed(mount):
    m = mount()
    for _ in range(3):
        killed_while_it_asks(m)
        assert m.other("mkdir", "d", timeout=5) in {"ok", "error 17"}  # the mount is idle
    assert (m.path / "d").is_dir()
    assert m.unmount() == 0


def test_an_unmount_while_a_caller_is_killed_ends_all_workers(mount):
    m = mount("no-loop")  # With a barrier, the unmount would wait for the process that runs it.
    (m.path / "d").mkdir()  # several workers
    killed_while_it_asks(m, "umount")
    assert m.line(timeout=5).startswith("saved")
    assert m.process.wait(5) == 0


def test_a_mount_killed_during_shutdown_releases_all_callers(mount):
    """No thread of the mount process may wait for the mount then, or the process could not be
    killed.
    """
    m = mount()
    file = os.open(m.path / "f", os.O_RDWR | os.O_CREAT)  # The mount will ask for its dirty pages.
    m.other("split")
    time.sleep(2.5)  # from now on an answer takes seconds
    m.process.terminate()
    time.sleep(0.5)
    m.process.kill()
    assert m.process.wait(5) == -signal.SIGKILL
    with pytest.raises(OSError, match="not connected"):
        (m.path / "absent").stat()
    with contextlib.suppress(OSError):  # Its FLUSH fails likewise.
        os.close(file)


def stacks(pid):
    """The kernel stacks of the threads of a process."""
    found = ""
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(OSError):  # it has ended
            found += (thread / "stack").read_text()
    return found


MAKES = """if True:
    import os, sys
    try:
        for n in range(10**9):
            os.mkdir(f"{sys.argv[1]}/{os.getpid()}-{n}")
    except OSError:
        pass
"""


@pytest.mark.full
@pytest.mark.both_transports
@pytest.mark.parametrize("held", [False, True])
def test_a_mount_killed_inside_the_kernel_releases_all_callers(mount, held):
    """A mount thread waits for a directory lock whose holder waits for the mount.

    See `dfs.fuse.processes.guard`. With `held`, the wait lasts until the supervisor is dead too,
    because the supervisor could start another serving process.
    """
    holder = subprocess.Popen(["sleep", "60"])
    m = mount(*[f"holder={holder.pid}"][: int(held)])
    assert m.other("fill", "f", "1000") == "ok"
    for n in range(1000):
        (m.path / f"f{n}").stat()  # the next change then needs a kernel notification
    programs = [subprocess.Popen([sys.executable, "-c", MAKES, m.path]) for _ in range(3)]
    m.process.stdin.write("empty f 1000\n")
    late = time.monotonic() + 2  # where the kernel does not show it, any moment will do
    while "fuse_reverse_inval" not in stacks(m.process.pid) and time.monotonic() < late:
        time.sleep(0.01)
    m.process.kill()
    time.sleep(2 * held)
    holder.kill()
    holder.wait()
    try:
        assert [program.wait(10) for program in programs] == [0, 0, 0]
    except subprocess.TimeoutExpired:
        m.close()  # otherwise they would never exit
        for program in programs:
            program.wait(10)
        raise
    assert m.process.wait(10) == -signal.SIGKILL
    guard = ["pgrep", "-f", f"dfs-guard {m.process.pid} "]
    wait_until(lambda: not subprocess.run(guard, capture_output=True).stdout, 5, "the guard ends")
    with pytest.raises(OSError, match="not connected"):
        (m.path / "absent").stat()


@pytest.mark.full
@pytest.mark.kernel_transport("pyfuse3 may stand still for a moment after each kill")
@pytest.mark.parametrize("options", [("--no-survive",), ()])
@pytest.mark.parametrize("kills", [150, pytest.param(1000, marks=pytest.mark.slow)])
def test_many_killed_callers_do_not_disturb_the_mount(sides, options, kills):
    """Programs are killed in the middle of a request, on an otherwise idle mount."""
    mount = (f"kills{kills}" + "".join(options), *options)
    where = sides.mount(*mount)
    command = [sys.executable, KILLS, "--mount", where, "--kills", str(kills), "--pause", "0.002"]
    made = json.loads(subprocess.run(command, stdout=-1, check=True, timeout=300).stdout)
    assert sum(made.values()) > kills // 10
    sides.umount(*mount)
    where = sides.mount(*mount)
    for name, count in made.items():
        assert set(map(str, range(1, count + 1))) <= set(os.listdir(where / name))
    sides.umount(*mount)
