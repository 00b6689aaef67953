"""A mount that stops, flushes or meets an outage saves the kernel's dirty pages."""

import contextlib
import subprocess
import sys
import time

import pytest

pytestmark = [pytest.mark.mount, pytest.mark.full]

SIZE = 160 * 8192
WRITER = f"""
import mmap, os, sys
file = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
os.ftruncate(file, {SIZE})
pages = mmap.mmap(file, {SIZE})
for offset in range(0, {SIZE}, 8192):  # more requests than the kernel sends at once
    pages[offset] = 1
print(flush=True)
for _ in sys.stdin:
    pages[0] += 1
    print(flush=True)
"""


@contextlib.contextmanager
def dirty_pages(m):
    command = [sys.executable, "-c", WRITER, m.path / "mapped"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as writer:
        assert writer.stdout.readline()
        yield writer


def stop_with_dirty_pages(m, detach=False):
    with dirty_pages(m):
        if detach:
            subprocess.run(["umount", "-i", "-l", m.path], check=True)
        m.process.terminate()
        return m.process.wait(90)


def test_a_slow_write_back_is_awaited(mount):
    m = mount("stalled")
    assert stop_with_dirty_pages(m) == 0, m.log.read_text()
    assert m.line() == "160 pages"


def test_an_unfinished_write_back_is_reported(mount):
    m = mount("stalled", "hurried")
    assert stop_with_dirty_pages(m) == 1
    assert "lost changes to" in m.log.read_text()


def test_a_detached_mount_also_asks_for_its_pages(mount):
    m = mount("stalled", "hurried")
    assert stop_with_dirty_pages(m, detach=True) == 1
    assert "lost changes to" in m.log.read_text()


def test_a_flush_is_confirmed_only_with_all_pages(mount):
    m = mount("stalled")
    with dirty_pages(m):
        assert m.other("flush") == "ok"
        assert m.other("sum", "mapped") == "160"


@pytest.mark.kernel_transport("pyfuse3 cannot tell written-back pages from a write(2)")
def test_a_failed_commit_does_not_make_the_kernel_drop_later_pages(mount):
    m = mount()
    with dirty_pages(m) as writer:
        m.other("break")
        assert m.other("flush") == "error 5"
        writer.stdin.write(b"\n")
        writer.stdin.flush()
        assert writer.stdout.readline()
        assert m.other("flush") == "error 5"
        m.other("repair")
        assert m.other("flush") == "ok"
        assert m.other("sum", "mapped") == "161"


@pytest.mark.parametrize(("then", "status"), [("repair", 0), ("break", 1)])
def test_a_stopping_mount_waits_for_chunkservers_that_refuse_connections(mount, then, status):
    m = mount()
    with dirty_pages(m):
        m.other("break")
        m.process.terminate()
        while "not everything is committed" not in m.log.read_text():
            assert m.process.poll() is None
            time.sleep(0.05)
        with pytest.raises(subprocess.TimeoutExpired):
            m.process.wait(1)
        m.other(then)
        assert m.process.wait(40) == status, m.log.read_text()


def test_a_stopping_mount_saves_pages_that_become_dirty_during_its_commit(mount):
    m = mount("held")
    with dirty_pages(m) as writer:
        m.process.terminate()
        assert m.line() == "committing"
        writer.stdin.write(b"\n")
        writer.stdin.flush()
        assert writer.stdout.readline()
        m.other("resume")
        assert m.process.wait(40) == 0, m.log.read_text()
    assert m.line() == "161 pages"
