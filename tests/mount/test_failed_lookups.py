"""A LOOKUP that fails for a temporary reason detaches no mount inside the dfs mount.

Each fault begins between two requests of one path walk. An earlier fault would fail the GETATTR of
the parent directory, which detaches nothing. `fakemount.faulty` makes every kernel as strict as
Linux 6.1.
"""

import errno
import os
import signal
import subprocess
import time

import pytest

from dfs.system.vfs.mountinfo import mounts_at
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.full]

DEADLINE = 3.0  # seconds, in `fakemount.py`
POINTS = ("uploads", "deep/cache", "secret")  # The last one is a file.


@pytest.fixture
def site(mount, tmp_path):
    """`site(flag, ...)`: a mount with a file, and with local mounts on `POINTS`."""
    started = []

    def start(*flags):
        started.append(outer := mount("faulty", *flags))
        assert outer.other("chmod", "/", "777") == "ok"
        (outer.path / "page").write_text("page")
        (outer.path / "link").symlink_to(tmp_path)
        for point in POINTS:
            source, target = tmp_path / os.path.basename(point), outer.path / point
            for path in (source, target):
                if point == "secret":
                    path.touch()
                else:
                    path.mkdir(parents=True)
            subprocess.run(["mount", "--bind", source, target], check=True)
        return outer

    yield start
    for outer in started:
        outer.other("join")
        subprocess.run(["umount", "--recursive", "--lazy", outer.path], check=False)


def stat_during(outer, fault, path):
    """Return the errno of a `stat`, or 0, with a fault from its first LOOKUP until it returns."""
    outer.other("at", path.split("/")[0], fault)
    try:
        (outer.path / path).stat()
    except OSError as e:
        return e.errno
    else:
        return 0
    finally:
        assert outer.other("armed") == "0"
        recover(outer)


def recover(outer):
    outer.other("join")
    wait_until(lambda: os.access(outer.path, os.X_OK), what="the end of the fault")


def detached(outer):
    return [point for point in POINTS if not mounts_at(outer.path / point)]


def test_writes_after_an_outage_reach_the_nested_mount(site, tmp_path):
    outer = site()
    stat_during(outer, "expire", "uploads")
    (outer.path / "uploads" / "new").write_text("new")
    assert (tmp_path / "uploads" / "new").exists()


@pytest.mark.both_transports
@pytest.mark.parametrize(
    "flags", [(), ("squash",), ("folder=/sub",)], ids=["plain", "squash", "rooted"]
)
def test_a_denied_lookup_keeps_nested_mounts_and_shows_no_dfs_file(site, flags):
    outer = site(*flags)
    errors = [stat_during(outer, "deny", path) for path in (*POINTS, "page")]
    assert not detached(outer)
    assert errors == [0, errno.EACCES, 0, errno.EACCES]
    assert (outer.path / "page").read_text() == "page"


@pytest.mark.parametrize(
    ("call", "path", "flags"),
    [
        (open, "page", ()),
        (os.unlink, "page", ()),
        (os.utime, "page", ()),
        (os.readlink, "link", ()),
        (os.listdir, "deep", ("squash",)),
    ],
    ids=["open", "unlink", "utime", "readlink", "squash"],
)
def test_a_call_on_a_dfs_file_fails_with_eio_after_one_deadline(site, call, path, flags):
    outer = site(*flags)
    outer.other("at", path, "expire")
    began = time.monotonic()
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        call(outer.path / path)
    assert time.monotonic() - began < 2 * DEADLINE
    assert not detached(outer)


def test_a_mount_point_that_is_removed_during_a_fault_vanishes_afterwards(site):
    outer = site()
    outer.other("at", "uploads", "deny")
    (outer.path / "uploads").stat()
    assert outer.other("rmdir", "uploads") == "ok"
    recover(outer)
    assert not (outer.path / "uploads").exists()
    assert detached(outer) == ["uploads"]


@pytest.mark.both_transports
def test_killing_a_program_that_waits_on_a_hard_mount_keeps_nested_mounts(site):
    outer = site("hard")
    outer.other("at", "deep", "expire")
    with subprocess.Popen(["stat", outer.path / "deep/cache"]) as program:
        try:
            wait_until(lambda: outer.other("armed") == "0", what="the LOOKUP")
            program.kill()
            assert program.wait(20) == -signal.SIGKILL
        finally:
            recover(outer)
    assert not detached(outer)
