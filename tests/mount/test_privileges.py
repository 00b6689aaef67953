"""Every change of a file takes its set-ID bits and capabilities away as Linux does."""

import contextlib
import ctypes
import itertools
import os

import pytest

from tests.mount.differential import call, create, put, user
from tests.support import syscalls

pytestmark = [pytest.mark.mount, pytest.mark.kernel_transport("pyfuse3 does not name who writes")]
CAPABILITY, SOME = "security.capability", b"\1\0\0\2" + bytes(16)
OWNER, STRANGER = 4001, 4002
FSETID = 1 << 4


@contextlib.contextmanager
def fsetid(*, held):
    """Give this thread CAP_FSETID, or take it away, for the length of the block."""
    head, sets = (ctypes.c_uint32 * 2)(0x20080522, 0), (ctypes.c_uint32 * 6)()
    call("capget", head, sets)
    before = sets[0]
    sets[0] = before | FSETID if held else before & ~FSETID
    call("capset", head, sets)
    try:
        yield
    finally:
        sets[0] = before
        call("capset", head, sets)


def punch(fd, _source):
    call("fallocate", fd, 3, ctypes.c_long(0), ctypes.c_long(2))


CHANGES = {
    "write": lambda fd, _: os.write(fd, b"x"),
    "ftruncate": lambda fd, _: os.ftruncate(fd, 3),
    "O_TRUNC": lambda fd, _: put(f"/proc/self/fd/{fd}", b"", os.O_TRUNC),
    "fallocate": lambda fd, _: os.posix_fallocate(fd, 0, 9000),
    "punch": punch,
    "copy_file_range": lambda fd, source: syscalls.copy_file_range(source, fd, 4, 0, 0),
}


@pytest.mark.full
@pytest.mark.parametrize(
    ("volume", "options"),
    [("posix", ()), ("xattrs", ("--no-xattrs",)), ("privileges", ("--exclusive",))],
    ids=["default", "no-xattrs", "exclusive"],
)
def test_keeping_set_id_bits_depends_on_cap_fsetid_and_not_on_the_user(
    same, sides, volume, options
):
    def script(s):
        create("source", b"source")
        source = os.open("source", os.O_RDONLY)
        callers = itertools.product((0, STRANGER), (False, True))
        for (uid, held), how, mode in itertools.product(callers, CHANGES, (0o6777, 0o2666)):
            name = f"{how}-{uid}-{held}-{mode:o}"
            create(name, b"content")
            os.chown(name, OWNER, OWNER)
            os.chmod(name, mode)
            capable = "--no-xattrs" not in options and mode == 0o6777
            if capable:
                os.setxattr(name, CAPABILITY, SOME)
            fd = os.open(name, os.O_WRONLY)
            with user(uid), fsetid(held=held):
                CHANGES[how](fd, source)
            s.note(name, oct(os.fstat(fd).st_mode), capable and os.listxattr(fd))
            os.close(fd)
        os.close(source)

    same(script, *options, volume=volume)
    if "--exclusive" in options:
        sides.umount(volume, *options)


def test_a_chown_without_ids_clears_the_bits_only_for_the_owner_and_root(sides):
    place = sides.mount("xattrs", "--xattrs")
    top = os.open(place, os.O_PATH)
    for uid, left in ((STRANGER, 0o6755), (OWNER, 0o755), (0, 0o755)):
        name = f"chown-{uid}"
        create(place / name)
        os.chown(place / name, OWNER, OWNER)
        os.chmod(place / name, 0o6755)
        with user(uid), contextlib.suppress(PermissionError):
            os.chown(name, -1, -1, dir_fd=top)
        assert os.stat(place / name).st_mode & 0o7777 == left
    os.close(top)


@pytest.mark.full
def test_a_write_clears_privileges_that_another_mount_gave_to_an_open_file(sides):
    """The kernel of the writer has the old mode, and its mount serves no extended attributes."""
    here, there = sides.mount("xattrs", "--no-xattrs", which=1), sides.mount("xattrs", "--xattrs")
    create(here / "source", b"source")
    source = os.open(here / "source", os.O_RDONLY)
    # In the second round, the mounts have shared leases on the directory.
    for number, (how, change) in itertools.product((1, 2), CHANGES.items()):
        name = f"given-{how}-{number}"
        create(here / name, b"content", 0o777)
        fd = os.open(here / name, os.O_WRONLY)
        os.write(fd, b"c")
        os.fsync(fd)
        os.chmod(there / name, 0o6777)
        os.setxattr(there / name, CAPABILITY, SOME)
        assert not (here / "absent").exists()  # which brings the mount's view up to date
        with user(STRANGER):
            change(fd, source)
        os.close(fd)
        assert not (there / "absent").exists()
        assert os.listxattr(there / name) == [], how
        assert os.stat(here / name).st_mode & 0o7777 == 0o777, how
    os.close(source)
    sides.umount("xattrs", "--no-xattrs", which=1)
