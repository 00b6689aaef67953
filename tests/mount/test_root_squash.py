"""`--root-squash`: root may do on the mount what the anonymous user may do on tmpfs."""

import contextlib
import ctypes
import errno
import mmap
import os
import signal
import stat
import subprocess
import time

import pytest

from dfs.client.posix import acl
from tests.mount.differential import user

pytestmark = pytest.mark.mount
ALICE, NOBODY = 4001, 65534
CACHED = 1.1  # seconds after which the kernel asks for attributes
LIST = acl.encode(
    [
        *((acl.USER_OBJ, 6, 0), (acl.USER, 4, NOBODY), (acl.GROUP_OBJ, 6, 0)),
        *((acl.MASK, 6, 0), (acl.OTHER, 0, 0)),
    ]
)


def make(name, mode, content=b"hers"):
    with open(name, "wb") as file:
        file.write(content)
    os.chmod(name, mode)


def prepare():
    """Create Alice's files, her public and private directories, and a sticky directory."""
    for mode in (0o600, 0o604, 0o602, 0o606, 0o666, 0o060):
        make(f"f{mode:o}", mode)
    make("program", 0o711, reads("/bin/true"))
    make("setuid", 0o4777)
    os.symlink("f604", "link")
    for mode in (0o700, 0o705, 0o701, 0o703, 0o707, 0o1777):
        os.mkdir(f"d{mode:o}")
        make(f"d{mode:o}/file", 0o666)
        os.mkdir(f"d{mode:o}/sub")
        os.chmod(f"d{mode:o}", mode)
    os.mkdir("d2777")
    os.chmod("d2777", 0o2777)


def reads(name):
    with open(name, "rb") as file:
        return file.read()


def writes(name):
    with open(name, "r+b") as file:
        return file.write(b"abc")


def opens(name, flags):
    os.close(os.open(name, flags, 0o644))


def run(name):
    return subprocess.run([name], check=False).returncode


def link(source, target):
    return os.link(source, target, follow_symlinks=False)


def exchange(one, other):
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.renameat2(-100, os.fsencode(one), -100, os.fsencode(other), 2):
        raise OSError(ctypes.get_errno(), "renameat2")


def operations():
    files = ["f600", "f604", "f602", "f606", "f60", "link", "d700/file", "d701/file", "d705/file"]
    for name in files:
        yield reads, name
        yield writes, name
        yield opens, name, os.O_WRONLY | os.O_TRUNC
        yield opens, name, os.O_RDWR
        yield os.truncate, name, 1
        yield os.utime, name
        yield os.utime, name, (1, 1)
        yield os.chmod, name, 0o777
        yield os.chown, name, NOBODY, -1
        yield os.chown, name, -1, NOBODY
    yield run, "./program"
    yield reads, "program"
    yield writes, "setuid"
    yield os.readlink, "link"
    for name in ("d700", "d705", "d701", "d703", "d707", "d1777"):
        yield os.listdir, name
        yield opens, f"{name}/new", os.O_CREAT | os.O_WRONLY
        yield os.mkdir, f"{name}/dir"
        yield os.symlink, "x", f"{name}/symlink"
        yield os.mkfifo, f"{name}/fifo"
        yield link, "f666", f"{name}/hard"
        yield os.stat, f"{name}/file"
        yield os.stat, f"{name}/absent"
        yield os.rename, f"{name}/file", f"{name}/moved"
        yield os.rename, f"{name}/new", f"{name}/file"
        yield os.rename, f"{name}/sub", "d707/other"
        yield exchange, f"{name}/dir", "d707/sub"
        yield os.unlink, f"{name}/moved"
        yield os.unlink, f"{name}/file"
        yield os.unlink, f"{name}/new"
        yield os.unlink, f"{name}/absent"
        yield os.rmdir, f"{name}/sub"
        yield os.rmdir, f"{name}/dir"
    yield os.mknod, "device", stat.S_IFCHR | 0o666, os.makedev(1, 3)
    yield opens, "own", os.O_CREAT | os.O_WRONLY
    yield os.chmod, "own", 0o600
    yield os.chown, "own", NOBODY, NOBODY
    yield os.chown, "own", 0, -1
    yield os.chown, "own", -1, 0
    yield os.utime, "own", (1, 1)
    yield writes, "own"
    yield opens, "d2777/own", os.O_CREAT | os.O_WRONLY
    yield os.chmod, "d2777/own", 0o2775


def squashed(mount, *flags):
    """A mount with a world-writable root directory, which the squashed root user could not set up."""
    m = mount("squash", *flags)
    m.other("chmod", "/", "777")
    m.other("hear")
    time.sleep(CACHED)
    return m


def outcome(work, *arguments):
    try:
        found = work(*arguments)
    except OSError as e:
        return errno.errorcode[e.errno]
    if isinstance(found, os.stat_result):
        return found.st_uid, found.st_gid, found.st_mode
    return sorted(found) if isinstance(found, list) else found


def everything():
    """The path, owner and type of every file."""
    found = {}
    for path, directories, files in os.walk("."):
        for name in directories + files:
            s = os.lstat(os.path.join(path, name))
            found[os.path.join(path, name)] = (s.st_uid, s.st_gid, oct(s.st_mode))
    return found


def test_root_has_the_permissions_of_the_anonymous_user(mount, sides):
    reference = sides.reference() / "squash"
    reference.mkdir()
    reference.chmod(0o777)
    m = squashed(mount)
    outcomes = []
    for place, who in ((m.path, 0), (reference, NOBODY)):
        with contextlib.chdir(place):
            with user(ALICE):
                prepare()
            time.sleep(CACHED)
            with user(who) if who else contextlib.nullcontext():
                done = {
                    f"{n} {work.__name__}{arguments}": outcome(work, *arguments)
                    for n, (work, *arguments) in enumerate(operations())
                }
            with user(ALICE):
                outcomes.append((done, everything()))
    (done, left), (expected, expected_left) = outcomes
    other = {k: (v, expected[k]) for k, v in done.items() if v != expected[k]}
    # The kernel refuses this before it asks the mount.
    if int(reads("/proc/sys/fs/protected_regular")):
        again = next(k for k in done if "opens['d1777/new'" in k)
        assert other.pop(again) == ("EACCES", None)
    assert other == {}
    assert left == expected_left
    assert "EACCES" in done.values()


def test_other_users_are_not_affected(mount):
    m = squashed(mount)
    with contextlib.chdir(m.path):
        with user(ALICE):
            os.mkdir("private", 0o700)
            make("private/file", 0o666)
            make("private/given", 0o600)
            os.mkdir("private/sub")
            given = open("private/given", "rb")
            os.chdir("private/sub")
        with given:  # as in `sudo cat < file`
            time.sleep(CACHED)
            assert given.read() == b"hers"
        assert outcome(os.stat, "../file") == "EACCES"
        assert outcome(os.stat, m.path / "private/sub") == "EACCES"
        assert os.readlink("/proc/self/cwd") == str(m.path / "private/sub")  # not "(deleted)"
        with user(ALICE):
            assert reads("../file") == b"hers"
        assert outcome(reads, "../file") == "EACCES"  # although the kernel has cached the path


@pytest.mark.full
@pytest.mark.both_transports
def test_access_control_lists_apply_to_the_squashed_root(mount):
    m = squashed(mount, "acls")
    with contextlib.chdir(m.path):
        with user(ALICE):
            make("file", 0o600)
            make("other", 0o666)
            os.setxattr("file", acl.ACCESS, LIST)
        assert reads("file") == b"hers"
        assert outcome(writes, "file") == "EACCES"
        assert outcome(os.setxattr, "file", acl.ACCESS, LIST) == "EPERM"
        assert outcome(os.setxattr, "file", "user.x", b"x") == "EACCES"
        assert outcome(os.setxattr, "other", "user.x", b"x") is None
        assert outcome(os.setxattr, "other", "trusted.x", b"x") == "EPERM"
        assert outcome(os.getxattr, "other", "trusted.x") == "ENODATA"
        assert outcome(os.removexattr, "other", "user.x") is None
        make("own", 0o600, b"abc")
        os.setxattr("own", acl.ACCESS, LIST)
        assert os.stat("own").st_uid == NOBODY


@pytest.mark.full
@pytest.mark.both_transports
def test_open_files_are_written_back_although_root_cannot_enter_the_mount(mount):
    m = squashed(mount)
    with contextlib.chdir(m.path), user(ALICE):
        make("file", 0o600, bytes(4096))
        file = open("file", "r+b")
        pages = mmap.mmap(file.fileno(), 4096)
        pages[:4] = b"late"
    m.other("chown", "/", f"{ALICE}:{ALICE}")
    m.other("chmod", "/", "700")
    m.other("hear")
    assert outcome(os.listdir, m.path) == "EACCES"
    m.process.send_signal(signal.SIGTERM)
    assert m.line().startswith("saved")
    assert m.process.wait(20) == 0
    assert "may be lost" not in m.log.read_text()
    assert "may not be stored" not in m.log.read_text()
    pages.close()
    with contextlib.suppress(OSError):  # its mount has ended
        file.close()
