"""Extended attributes, and the options that turn them or the setting of ACLs off."""

import errno
import os
import struct

import pytest

from tests.mount.differential import create, put, user

pytestmark = pytest.mark.mount
KEEP, CREATE, REPLACE = 0, os.XATTR_CREATE, os.XATTR_REPLACE
ACL = struct.pack("<I", 2) + b"".join(
    struct.pack("<HHI", tag, bits, who)
    for tag, bits, who in ((1, 6, 2**32 - 1), (2, 4, 4001), (4, 4, 2**32 - 1), (16, 4, 2**32 - 1), (32, 0, 2**32 - 1))
)  # fmt: skip


def everything(s, name):
    s.do(lambda: sorted(os.listxattr(name, follow_symlinks=False)))


def test_user_attributes_match_tmpfs(same):
    def script(s):
        create("f")
        os.mkdir("d")
        for name in ("f", "d"):
            s.do(os.getxattr, name, "user.none")
            s.do(os.removexattr, name, "user.none")
            s.do(os.setxattr, name, "user.a", b"1", KEEP)
            s.do(os.setxattr, name, "user.a", b"2", CREATE)
            s.do(os.setxattr, name, "user.b", b"2", REPLACE)
            s.do(os.setxattr, name, "user.b", b"22", CREATE)
            s.do(os.setxattr, name, "user.a", b"", REPLACE)
            s.do(os.setxattr, name, "user.bytes", bytes(range(256)), KEEP)
            s.do(os.setxattr, name, "user." + "n" * 250, b"long", KEEP)
            s.do(os.setxattr, name, "user." + "n" * 251, b"too long", KEEP)
            s.do(os.setxattr, name, "user.", b"nothing", KEEP)
            for key in ("user.a", "user.b", "user.bytes", "user." + "n" * 250):
                s.do(os.getxattr, name, key)
            everything(s, name)
            s.do(os.removexattr, name, "user.b")
            everything(s, name)
        os.rename("f", "g")
        os.link("g", "h")
        s.do(os.getxattr, "h", "user.bytes")
        os.unlink("g")
        os.unlink("h")

    same(script)


def test_attributes_follow_the_file_and_change_ctime(same):
    def script(s):
        create("f")
        s.changes(os.setxattr, "f", "user.a", b"1", watch=("f",))
        s.changes(os.getxattr, "f", "user.a", watch=("f",))
        s.changes(os.listxattr, "f", watch=("f",))
        s.changes(os.removexattr, "f", "user.a", watch=("f",))
        os.setxattr("f", "user.a", b"1")
        os.unlink("f")
        create("f")
        everything(s, "f")

    same(script)


def test_attribute_permissions_and_namespaces_match_tmpfs(same):
    def script(s):
        create("f", mode=0o644)
        os.symlink("f", "l")
        os.mkfifo("p")
        os.setxattr("f", "user.a", b"1")
        os.mkdir("t")
        os.chmod("t", 0o1777)
        with user(4001):
            s.do(os.getxattr, "f", "user.a")
            s.do(os.setxattr, "f", "user.b", b"1")
            s.do(os.removexattr, "f", "user.a")
            s.do(os.getxattr, "f", "trusted.a")
            s.do(os.setxattr, "f", "trusted.a", b"1")
            s.do(os.setxattr, "t", "user.b", b"1")  # only the owner, of a sticky directory
        for name in ("p", "l"):
            s.do(os.setxattr, name, "user.a", b"1", follow_symlinks=False)
            s.do(os.getxattr, name, "user.a", follow_symlinks=False)
        for key in ("trusted.a", "security.a"):
            s.do(os.setxattr, "f", key, b"1")
            s.do(os.getxattr, "f", key)
        os.removexattr("f", "security.a")
        os.removexattr("f", "trusted.a")
        for key in ("user", "user.", "trusted.", "foo.a", "system.a", "foo", "USER.a"):
            s.do(os.setxattr, "f", key, b"1")
            s.do(os.getxattr, "f", key)
            s.do(os.removexattr, "f", key)
        everything(s, "f")

    same(script)


def test_changing_a_file_removes_its_capabilities(same):
    """A write, a truncation and a change of owner take `security.capability` away."""

    def script(s):
        create("f", b"content")
        for fn, *args in (
            (put, "f", b"x"),
            (os.truncate, "f", 3),
            (os.chown, "f", 1, 1),
            (os.chmod, "f", 0o600),
            (os.link, "f", "l"),
        ):
            os.setxattr("f", "security.capability", b"\1\0\0\2" + bytes(16))
            s.do(fn, *args)
            s.do(os.getxattr, "f", "security.capability")

    same(script)


def test_large_values_are_stored_up_to_the_limit(mnt):
    """One attribute holds up to 62 KiB, whereas Linux allows 64 KiB."""
    f = mnt / "large"
    create(f)
    os.setxattr(f, "user.large", b"v" * 60_000)
    assert os.getxattr(f, "user.large") == b"v" * 60_000
    with pytest.raises(OSError, match="too long") as caught:
        os.setxattr(f, "user.large", b"v" * 65_000)
    assert caught.value.errno == errno.E2BIG


def test_extended_attributes_are_unsupported_when_turned_off(sides):
    mnt = sides.mount("xattrs", "--no-xattrs")
    create(mnt / "f")
    assert os.listxattr(mnt / "f") == []
    for call, *args in (
        (os.setxattr, "user.a", b"1"),
        (os.getxattr, "user.a"),
        (os.removexattr, "user.a"),
    ):
        with pytest.raises(OSError, match="not supported") as caught:
            call(mnt / "f", *args)
        assert caught.value.errno == errno.EOPNOTSUPP


def test_acls_cannot_be_set_on_a_volume_without_them(sides):
    m = sides.mount("no-acls", params={"acls": False})
    os.setxattr(m, "user.a", b"1")
    for name in ("system.posix_acl_access", "system.posix_acl_default"):
        with pytest.raises(OSError, match="not supported") as caught:
            os.setxattr(m, name, ACL)
        assert caught.value.errno == errno.EOPNOTSUPP


def test_a_write_clears_set_id_bits(same):
    """With extended attributes, the mount must clear them instead of the kernel."""

    def script(s):
        for how in ("write", "truncate", "chown", "O_TRUNC"):
            create("f", b"content", 0o6777)
            fd = os.open("f", os.O_RDWR)
            with user(0 if how == "chown" else 1000):
                if how == "write":
                    s.do(os.pwrite, fd, b"x", 0)
                elif how == "truncate":
                    s.do(os.truncate, "f", 3)
                elif how == "chown":
                    s.do(os.chown, "f", 1, 1)
                else:
                    os.close(os.open("f", os.O_WRONLY | os.O_TRUNC))
            s.do(lambda: oct(os.stat("f").st_mode))
            os.close(fd)
            os.unlink("f")

    same(script)
