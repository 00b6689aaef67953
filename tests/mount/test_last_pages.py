"""A mount that is told to stop saves the kernel's dirty pages, or reports their loss."""

import subprocess
import sys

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
sys.stdin.read()
"""


def stop_with_dirty_pages(m, detach=False):
    command = [sys.executable, "-c", WRITER, m.path / "mapped"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as writer:
        assert writer.stdout.readline()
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
