"""Calls that use the kernel's cached file size, after another client has changed the file.

Each test first lets the kernel cache the old size, and avoids calls that would refresh it.
"""

import fcntl
import os
import threading

import pytest

pytestmark = pytest.mark.mount


@pytest.fixture
def changed(mount):
    """`changed(text, command, argument)`: a file that this mount wrote, and another then changed."""
    m = mount()

    def change(text, command, argument):
        path = m.path / "f"
        path.write_text(text)
        assert path.stat().st_size == len(text)
        assert m.other(command, "f", argument) == "ok"
        return path

    change.other = m.other
    return change


def append(path, data):
    fd = os.open(path, os.O_WRONLY | os.O_APPEND)
    assert os.write(fd, data) == len(data)
    os.close(fd)


@pytest.mark.full
@pytest.mark.both_transports
@pytest.mark.parametrize(
    ("command", "argument", "left"),
    [("append", "-two", "one-two"), ("cut", "0", ""), ("cut", "2", "on")],
)
def test_an_append_goes_to_the_end(changed, command, argument, left):
    path = changed("one", command, argument)
    append(path, b"-three")
    assert changed.other("read", "f") == f"{left}-three"
    assert path.read_text() == f"{left}-three"


def test_two_clients_append_in_turn(changed):
    path = changed("0", "append", "1")
    for n in range(2, 40, 2):
        append(path, b"%d" % n)
        assert changed.other("append", "f", f"{n + 1}") == "ok"
    assert path.read_text() == "".join(map(str, range(40)))


def test_an_append_through_a_reopened_descriptor_goes_to_the_end(changed):
    """/proc/self/fd leads to the inode itself: the kernel looks no name up."""
    path = changed("one", "append", "-two")
    fd = os.open(path, os.O_RDONLY)
    assert changed.other("append", "f", "-three") == "ok"
    append(f"/proc/self/fd/{fd}", b"")
    os.close(fd)
    append(path, b"-four")
    assert path.read_text() == "one-two-three-four"


def test_an_open_log_appends_after_the_changes_of_other_clients(changed):
    """Loggers do this, also while the log is truncated (logrotate's copytruncate)."""
    path = changed("", "append", "")
    with path.open("ab", buffering=0) as log:
        for n in range(4):
            log.write(b"%d" % n)
            os.fsync(log.fileno())
            assert changed.other("append", "f", "-") == "ok"
            changed.other("hear")
        assert path.read_text() == "0-1-2-3-"
        assert changed.other("cut", "f", "1") == "ok"
        changed.other("hear")
        log.write(b"!")
        flags = fcntl.fcntl(log, fcntl.F_GETFL)
        fcntl.fcntl(log, fcntl.F_SETFL, flags & ~os.O_APPEND)
        os.fsync(log.fileno())
        assert changed.other("append", "f", "?") == "ok"
        changed.other("hear")
        os.pwrite(log.fileno(), b"1", 0)  # not at the end, and not meant to be
    assert path.read_text() == "1!?"


def test_a_copy_inside_the_kernel_is_complete(changed, tmp_path):
    path = changed("", "append", "0")
    with (tmp_path / "copy").open("wb") as target:
        for n in range(1, 30):
            source = os.open(path, os.O_RDONLY)
            assert os.sendfile(target.fileno(), source, 0, 100) == n
            os.close(source)
            assert changed.other("append", "f", "x") == "ok"


@pytest.mark.full
@pytest.mark.both_transports
def test_many_threads_open_at_once(changed):
    """Each open is retried to refresh the size, and all of them succeed."""
    path = changed("", "append", "1")
    failures = []

    def appending():
        try:
            for _ in range(20):
                append(path, b"a")
        except OSError as e:
            failures.append(e)

    threads = [threading.Thread(target=appending) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
    assert failures == []
    assert path.read_text() == "1" + "a" * 160
