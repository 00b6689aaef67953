"""Parsing of the kernel's mount table."""

import os
from pathlib import Path

from dfs.system.vfs import mountinfo

# The format of /proc/self/mountinfo:
# number, parent, device, root, mount point, options, any tags, "-", type, source, more options
TEXT = (
    b"22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/root rw\n"
    b"50 27 0:45 / /mnt/with\\040space rw,nosuid - fuse.dfs dfs:my\\040volume rw,user_id=0\n"
    b"52 50 0:46 / /mnt/with\\040space rw shared:7 master:3 - tmpfs tmpfs rw\n"
    b"53 22 0:47 / /mnt/\xc3\xbc rw - fuse.dfs dfs:v rw\n"
    b"54 22 0:48 / /mnt/\xff rw - none  rw\n"
    b"55 50 0:49 / /mnt/a\rb\x0b\x0c\x1c\x85 rw - tmpfs a\rb rw\n"
)


def test_every_form_of_line_is_parsed():
    found = mountinfo.parse(TEXT)
    assert [m.point for m in found] == [
        "/",
        "/mnt/with space",
        "/mnt/with space",
        "/mnt/\u00fc",
        os.fsdecode(b"/mnt/\xff"),
        os.fsdecode(b"/mnt/a\rb\x0b\x0c\x1c\x85"),
    ]
    _root, escaped, stacked, _utf8, without_source, with_line_breaks = found
    assert str(escaped) == "dfs:my volume (fuse.dfs)"
    assert (stacked.device, str(stacked)) == ("0:46", "tmpfs (tmpfs)")
    assert without_source.source == ""
    assert with_line_breaks.source == "a\rb"
    assert (stacked.number, stacked.parent) == (52, 50)


def test_the_mount_table_of_this_machine_is_read():
    assert [str(m) for m in mountinfo.mounts_at("/proc")][-1:] == ["proc (proc)"]
    assert mountinfo.mounts_at(Path("/proc/self")) == []


def test_symlinks_are_resolved_up_to_the_mount_point(tmp_path, monkeypatch):
    (tmp_path / "real" / "m").mkdir(parents=True)
    (tmp_path / "link").symlink_to("real")
    (tmp_path / "to_m").symlink_to("link/m")
    (tmp_path / "loop").symlink_to("loop")
    looked = []
    mounted = mountinfo.MountEntry(device="0:45", point="/m", kind=mountinfo.KIND, source="dfs:v")
    wanted = tmp_path.resolve() / "real" / "m"
    monkeypatch.setattr(mountinfo, "mounts_at", lambda path: [mounted] if path == wanted else [])

    def recording(real):
        def call(path, *args, **options):
            looked.append(path)
            return real(path, *args, **options)

        return call

    monkeypatch.setattr(os, "stat", recording(os.stat))
    monkeypatch.setattr(os, "lstat", recording(os.lstat))
    for path in ("to_m", "link/m", "real/m", "real/../link/m"):
        assert mountinfo.canonical(tmp_path / path) == wanted
    assert looked
    assert wanted not in map(Path, looked)
    monkeypatch.undo()
    assert mountinfo.canonical(tmp_path / "none" / "x") == tmp_path.resolve() / "none" / "x"
    assert mountinfo.canonical(tmp_path / "loop").name == "loop"
