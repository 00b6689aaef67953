"""The record of the mounts that containers have inside dfs mounts."""

from dfs.mountservice import nesting
from dfs.mountservice.nesting import NestedMount
from dfs.system.vfs.mountinfo import KIND, MountEntry

DISK = MountEntry("8:1", "/", "ext4", "/dev/sda1", 1, 1)
DATA = MountEntry("0:50", "/data", KIND, "dfs:data", 10, 9)
WAL = MountEntry("8:1", "/data/wal", "ext4", "/dev/sda1", 11, 10, "/srv/wal")


def tmpfs(point, number, parent):
    return MountEntry(f"0:{number}", point, "tmpfs", "tmpfs", number, parent)


def after(record, table, *, ours=(DISK,), alive=True):
    return nesting.updated(record, {"container": table}, ours, lambda _: alive)


def test_only_visible_mounts_are_nested():
    table = [
        DATA,
        tmpfs("/data/a/hidden", 20, 10),
        tmpfs("/data/a/hidden/too", 21, 20),
        tmpfs("/data/a", 22, 10),
        tmpfs("/data/a/deep", 23, 22),
        tmpfs("/data/ab", 24, 10),
        tmpfs("/data/ab/hidden", 25, 24),
        tmpfs("/data/ab", 26, 24),
        tmpfs("/database", 27, 9),
    ]
    assert [mount.number for mount in nesting.inside(DATA, table)] == [22, 23, 26]


def test_a_nested_mount_is_forgotten_only_while_the_outer_mount_is_alive(tmp_path):
    record = after({}, [DATA, WAL])
    assert [*record.values()] == [[NestedMount(WAL, DISK)]]
    assert after(record, [DATA], alive=False) == record
    assert after(record, [DATA], alive=True) == {}
    assert after(record, [], alive=False) == {}
    (tmp_path / "record").write_bytes(nesting.encode(record))
    assert nesting.read(tmp_path / "record") == record


def test_an_origin_is_remembered_while_it_is_being_mounted_again():
    record = after({}, [DATA, WAL])
    assert after(record, [DATA, WAL], ours=()) == record


def test_a_deleted_directory_of_another_file_system_has_no_origin():
    deleted = WAL._replace(root="/srv/wal//deleted")
    assert [*after({}, [DATA, deleted]).values()] == [[NestedMount(deleted, None)]]
