"""POSIX access control lists on a mount: kept, inherited, enforced; compared with tmpfs."""

import errno
import os

import pytest

from dfs.client.posix.acl import ACCESS, DEFAULT, GROUP, USER, USER_OBJ
from tests.mount.acls import NOBODY, acl, listed
from tests.mount.differential import content, create, errno_of, put, umask, user

pytestmark = pytest.mark.mount
ALICE, BOB, TEAM, PODS = 4001, 4002, 5000, 5001


ALICE_READS = listed(6, 0, 0, (USER, 4, ALICE), mask=4)
TEAM_WRITES = listed(7, 5, 0, (GROUP, 7, TEAM), (USER, 0, BOB), mask=7)


def show(s, *names):
    for name in names:
        s.look(name)
        for key in (ACCESS, DEFAULT):
            s.do(os.getxattr, name, key.decode())


def test_an_acl_sets_the_mode_and_chmod_changes_the_acl(same):
    def script(s):
        create("f")
        os.mkdir("d")
        for name in ("f", "d"):
            show(s, name)
            s.do(os.setxattr, name, ACCESS, ALICE_READS)
            show(s, name)
            for mode in (0o777, 0o640, 0o007):
                s.do(os.chmod, name, mode)
                show(s, name)
            s.do(os.setxattr, name, ACCESS, listed(7, 5, 1))  # equivalent to a mode, so not stored
            show(s, name)
            s.do(os.setxattr, name, ACCESS, TEAM_WRITES)
            s.do(os.removexattr, name, ACCESS)
            show(s, name)
            s.do(os.setxattr, name, DEFAULT, TEAM_WRITES)
            show(s, name)
            s.do(os.removexattr, name, DEFAULT)
            s.do(os.setxattr, name, ACCESS, b"nonsense")
            s.do(os.setxattr, name, ACCESS, acl((USER_OBJ, 7, NOBODY)))

    same(script)


def test_acls_are_enforced(same):
    def script(s):
        create("f", b"secret", 0o600)
        os.mkdir("d")
        create("d/x", b"x")
        os.setxattr("f", ACCESS, ALICE_READS)
        os.setxattr("d", ACCESS, TEAM_WRITES)
        for who, groups in (
            (ALICE, ()),
            (BOB, ()),
            (BOB, (TEAM,)),
            (ALICE, (TEAM,)),
            (4009, (TEAM,)),
        ):
            with user(who, groups=groups):
                s.note(who, groups)
                s.do(content, "f")
                s.do(put, "f", b"x")
                s.do(lambda: sorted(os.listdir("d")))
                s.do(content, "d/x")
                s.do(create, f"d/new{who}{len(groups)}")
                s.do(os.setxattr, "f", ACCESS, TEAM_WRITES)
        os.chmod("f", 0o600)  # this clears the mask, so Alice loses access
        with user(ALICE):
            s.do(content, "f")

    same(script)


def test_default_acls_are_inherited(same):
    def script(s):
        os.mkdir("d")
        os.setxattr("d", DEFAULT, TEAM_WRITES)
        with umask(0):
            for mode in (0o666, 0o777, 0o600, 0o2751):
                os.close(os.open(f"d/f{mode:o}", os.O_CREAT | os.O_WRONLY, mode))
                os.mkdir(f"d/d{mode:o}", mode)
                os.mkfifo(f"d/p{mode:o}", mode)
                show(s, f"d/f{mode:o}", f"d/d{mode:o}", f"d/p{mode:o}")
            os.symlink("x", "d/l")
            s.look("d/l")
            os.mkdir("d/d777/below")
            show(s, "d/d777/below")
        os.mkdir("plain")
        os.setxattr("plain", DEFAULT, listed(7, 5, 0))
        with umask(0):
            os.mkdir("plain/d", 0o777)
            create("plain/f", mode=0o640)
        show(s, "plain/d", "plain/f")
        os.removexattr("d", DEFAULT)
        os.mkdir("d/after")
        show(s, "d/after")

    same(script)


@pytest.mark.kernel_transport("libfuse has the umask count everywhere")
def test_the_umask_applies_only_without_a_default_acl(same):
    def script(s):
        os.mkdir("d")
        os.setxattr("d", DEFAULT, TEAM_WRITES)
        os.mkdir("plain")
        for mask in (0o077, 0o027):
            for where in ("d", "plain"):
                with umask(mask):
                    os.close(os.open(f"{where}/f{mask}", os.O_CREAT | os.O_WRONLY, 0o666))
                    os.mkdir(f"{where}/d{mask}", 0o777)
                    os.mkfifo(f"{where}/p{mask}", 0o666)
                    os.symlink("x", f"{where}/l{mask}")
                    os.close(os.open(where, os.O_TMPFILE | os.O_RDWR, 0o666))
                show(s, f"{where}/f{mask}", f"{where}/d{mask}", f"{where}/p{mask}")

    same(script)


def may_open(directory, name, flags, uid, gid):
    """Open a path relative to the mount, because only root can enter the directories above it."""
    top = os.open(directory, os.O_RDONLY)
    try:
        with user(uid, gid):
            os.close(os.open(name, flags, dir_fd=top))
    except PermissionError:
        return False
    finally:
        os.close(top)
    return True


@pytest.mark.full
@pytest.mark.both_transports
@pytest.mark.parametrize("option", ["", "--no-xattrs", f"--gid={TEAM}", f"--gid={PODS}"])
def test_no_mount_turns_an_acl_into_wider_access(sides, option):
    setter = sides.mount("old-acls", "--acls", params={"acls": False})
    mnt, name = sides.mount("old-acls", *option.split(), which=1), f"f{option}"
    create(setter / name, b"x", 0o600)
    os.chown(setter / name, 1, TEAM)
    os.setxattr(setter / name, ACCESS, listed(6, 0, 4, (USER, 6, ALICE), (USER, 0, BOB), mask=4))

    def check():
        assert may_open(mnt, name, os.O_RDONLY, ALICE, TEAM)
        assert not may_open(mnt, name, os.O_WRONLY, ALICE, TEAM)  # the mask
        assert not may_open(mnt, name, os.O_RDONLY, BOB, BOB)  # although others may read
        assert not may_open(mnt, name, os.O_RDONLY, 4003, TEAM)  # the group bits are the mask

    check()
    assert may_open(mnt, name, os.O_WRONLY, 4003, PODS) == (option == f"--gid={PODS}")
    os.chmod(mnt / name, os.stat(mnt / name).st_mode | 0o100)
    check()
    assert may_open(mnt, name, os.O_WRONLY, 4003, PODS) == (option == f"--gid={PODS}")
    assert errno_of(os.setxattr, mnt / name, ACCESS, ALICE_READS) == errno.EOPNOTSUPP
    os.setxattr(setter / name, ACCESS, listed(6, 0, 4, (USER, 0, ALICE), mask=4))
    assert not may_open(mnt, name, os.O_RDONLY, ALICE, TEAM)

    copy = f"copy{option}"  # as `cp -p` and `sed -i` make it
    create(mnt / copy, b"x", 0o600)
    os.setxattr(mnt / copy, ACCESS, os.getxattr(mnt / name, ACCESS))
    assert not may_open(setter, copy, os.O_RDONLY, ALICE, ALICE)
    assert may_open(setter, copy, os.O_RDONLY, BOB, BOB)
    os.setxattr(mnt / copy, ACCESS, listed(6, 0, 0))  # `setfacl -b`
    assert errno_of(os.getxattr, setter / copy, ACCESS) == errno.ENODATA

    os.mkdir(setter / (directory := f"d{option}"))
    os.setxattr(setter / directory, DEFAULT, listed(7, 5, 0, (USER, 7, ALICE), mask=7))
    os.close(os.open(mnt / directory / "f", os.O_CREAT, 0o640))
    assert may_open(setter, f"{directory}/f", os.O_RDONLY, ALICE, ALICE)
    assert not may_open(setter, f"{directory}/f", os.O_WRONLY, ALICE, ALICE)
    os.removexattr(mnt / directory, DEFAULT)
    assert errno_of(os.getxattr, setter / directory, DEFAULT) == errno.ENODATA
    sides.umount("old-acls", *option.split(), which=1)
