"""A test that hangs fails and is named, and the run ends."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [
    pytest.mark.mount,
    pytest.mark.kernel_transport("is about no transport"),
    pytest.mark.full,
]
TESTS = Path(__file__).parents[1]

HANGING = """
import ctypes, os, signal, threading, time, pytest
from tests.mount.fakeprocess import FakeMount

@pytest.fixture
def allow(request):
    watchdog = request.config.pluginmanager.get_plugin("watchdog")
    return lambda seconds: watchdog.allow(request.node.name, seconds)

def test_sleeps(allow):
    try:
        allow(4)
        time.sleep(1000)
    finally:
        allow(100)

def test_waits_for_a_mount(allow, tmp_path):
    (tmp_path / "m").mkdir()
    mount = FakeMount(tmp_path / "m")
    os.kill(mount.process.pid, signal.SIGSTOP)
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR2])
    allow(4)
    ctypes.PyDLL(None).mkdir(bytes(mount.path / "d"), 0o755)  # keeps the interpreter's lock
    allow(100)
    mount.close()
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGUSR2])

def test_leaves_a_thread(allow):
    def stay():
        threading.main_thread().join()
        allow(1)
        time.sleep(1000)
    threading.Thread(target=stay).start()
    signal.signal(signal.SIGUSR2, signal.SIG_IGN)
"""


def test_hanging_tests_fail_and_the_run_ends(tmp_path):
    (tmp_path / "test_hanging.py").write_text(HANGING)
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "conftest", "--basetemp=tmp", "-rA"],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": f"{TESTS}:{TESTS.parent}"},
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert "test_sleeps hangs: interrupt" in done.stderr
    assert "FAILED test_hanging.py::test_sleeps - Failed: it hangs" in done.stdout
    assert "test_waits_for_a_mount hangs: abort_mounts" in done.stderr
    assert "FAILED test_hanging.py::test_waits_for_a_mount" in done.stdout
    assert "PASSED test_hanging.py::test_leaves_a_thread" in done.stdout
    assert "test_leaves_a_thread hangs: kill" in done.stderr
    assert "in stay" in done.stderr
    assert done.returncode < 0
