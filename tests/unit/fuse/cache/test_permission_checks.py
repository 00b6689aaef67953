"""The files through which a mount reads the kernel stacks of its callers."""

import os
import subprocess

import pytest

from dfs.fuse.cache import permission_checks
from dfs.fuse.cache.permission_checks import is_permission_check
from tests.support.plugins.needs import require


@pytest.fixture
def stack_files(monkeypatch):
    files = {}
    monkeypatch.setattr(permission_checks, "_stack_files", files)
    monkeypatch.setattr(permission_checks, "MAX_OPEN", 2)
    monkeypatch.setattr(permission_checks, "LOOKS", 1)
    require("CAP_SYS_ADMIN")  # to read kernel stacks
    assert is_permission_check(os.getpid()) is not None
    yield files
    for fd in files.values():
        os.close(fd)


def inspect_short_lived_process():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        assert is_permission_check(process.pid) is False
    return process.pid


def test_the_number_of_open_files_is_bounded(stack_files):
    inspect_short_lived_process()
    before = len(os.listdir("/proc/self/fd"))
    for _ in range(3):
        inspect_short_lived_process()
    assert len(os.listdir("/proc/self/fd")) <= before


def test_an_ended_thread_is_hidden(stack_files):
    assert is_permission_check(inspect_short_lived_process()) is None
    assert [*stack_files] == [os.getpid()]


def test_a_thread_with_the_id_of_an_ended_one_is_inspected(stack_files):
    ended = inspect_short_lived_process()
    os.dup2(stack_files[ended], stack_files[os.getpid()], inheritable=False)
    assert is_permission_check(os.getpid()) is False
