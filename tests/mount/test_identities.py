"""Mapping of user and group IDs on a mount: `--map-uid` and `--map-gid`."""

import contextlib
import os
from pathlib import Path

import pytest

from dfs.client.posix import acl
from tests.mount.differential import user

pytestmark = pytest.mark.mount
ALICE, BOB, TEAM = 4001, 4002, 5000
NOBODY = 2**32 - 1


def owner(path):
    found = os.lstat(path)
    return found.st_uid, found.st_gid


def sync(where="."):
    """Make the changes in a directory visible to other clients."""
    here = os.open(where, os.O_RDONLY)
    os.fsync(here)
    os.close(here)


@pytest.fixture
def inside(mount):
    """A mount with these flags, which is the working directory."""
    with contextlib.ExitStack() as stack:

        def start(*flags):
            m = mount(*flags)
            stack.enter_context(contextlib.chdir(m.path))
            os.chmod(".", 0o777)
            return m

        yield start


def test_user_and_group_ids_are_mapped_in_the_volume(inside):
    m = inside(f"uids={ALICE}:2000:2", f"gids={TEAM}:3000")
    with user(ALICE, TEAM):
        Path("file").write_bytes(b"hers")
        os.mkdir("directory")
        os.symlink("file", "link")
        os.mkfifo("fifo")
        os.chmod("file", 0o600)
    sync()
    for name in ("file", "directory", "fifo"):
        assert owner(name) == (ALICE, TEAM)
        assert m.other("owner", name) == "2000:3000"
    assert owner("link") == (ALICE, TEAM)

    with user(BOB), pytest.raises(PermissionError):
        Path("file").read_bytes()
    os.chown("file", BOB, -1)
    assert owner("file") == (BOB, TEAM)
    with user(BOB):
        assert Path("file").read_bytes() == b"hers"
    sync()
    assert m.other("owner", "file") == "2001:3000"

    m.other("write", "theirs", "x")
    m.other("chown", "theirs", "2001:9")
    assert owner("theirs") == (BOB, 9)  # IDs without a mapping are unchanged


def test_access_control_lists_are_mapped_too(inside):
    m = inside("acls", f"uids={ALICE}:2000", f"gids={TEAM}:3000")
    Path("file").write_bytes(b"secret")
    value = acl.encode(
        [
            *((acl.USER_OBJ, 6, NOBODY), (acl.USER, 4, 77), (acl.USER, 4, ALICE)),
            *((acl.GROUP_OBJ, 0, NOBODY), (acl.GROUP, 4, TEAM)),
            *((acl.MASK, 4, NOBODY), (acl.OTHER, 0, NOBODY)),
        ]
    )
    os.setxattr("file", acl.ACCESS, value)
    assert os.getxattr("file", acl.ACCESS) == value
    with user(ALICE):
        assert Path("file").read_bytes() == b"secret"
    with user(BOB, TEAM):
        assert Path("file").read_bytes() == b"secret"
    with user(2000, 3000), pytest.raises(PermissionError):
        Path("file").read_bytes()
    sync()
    assert m.other("list", "file").split()[1:5] == [
        "2:4:77",
        "2:4:2000",
        f"4:0:{NOBODY}",
        "8:4:3000",
    ]

    with user(ALICE, TEAM):  # setting an ACL from outside the group clears set-group-ID
        Path("own").write_bytes(b"")
        os.chmod("own", 0o2755)
        os.setxattr("own", acl.ACCESS, value)
        assert os.stat("own").st_mode & 0o2000


def test_the_group_of_a_mount_gets_the_permissions_of_the_owner(inside):
    m = inside(f"group={TEAM}")
    m.other("write", "theirs", "x")  # by root, 0644
    m.other("write", "dump", "x")
    with user(ALICE, TEAM):
        assert owner("theirs") == (0, TEAM)
        assert os.stat("theirs").st_mode & 0o777 == 0o664
        assert Path("theirs").write_bytes(b"hers") == 4
        Path("new").touch()
        os.mkdir("private", 0o700)
    assert owner("new") == (ALICE, TEAM)
    with user(BOB, TEAM):
        assert Path("new").write_bytes(b"abc") == 3
        with pytest.raises(PermissionError):
            os.listdir("private")
    with user(BOB), pytest.raises(PermissionError):
        Path("theirs").write_bytes(b"abc")

    os.chmod("theirs", 0o600)  # an explicit chmod is honoured
    os.chown("dump", ALICE, 12)
    assert owner("dump") == (ALICE, TEAM)
    assert os.stat("theirs").st_mode & 0o777 == 0o600
    assert os.stat("dump").st_mode & 0o777 == 0o664
    m.other("write", "last", "x")  # the other client has now seen all earlier changes
    assert m.other("owner", "theirs") == f"0:{TEAM}"
    assert m.other("owner", "dump") == f"{ALICE}:{TEAM}"


def test_the_mount_command_applies_id_mappings(sides):
    where = sides.mount("identities", "--map-uid", f"{ALICE}:2000", "--map-gid", f"{TEAM}:3000")
    (where / "file").touch()
    os.chown(where / "file", ALICE, TEAM)
    assert owner(where / "file") == (ALICE, TEAM)
    sync(where)
    assert "2000" in sides.cluster.dfs("stat", "identities:/file").stdout
