"""The memory limit is found in each way that container runtimes present cgroups."""

import os

import pytest

from dfs.system.cgroup import MemoryCgroup

VERSIONS = {
    "cgroup": ("5:cpu:/x\n4:memory:{}\n0::/\n", "memory.limit_in_bytes", "9223372036854771712"),
    "cgroup2": ("0::{}\n", "memory.max", "max"),
}
VIEWS = {  # the process's path, the root of the mount, and the directory that the mount shows
    "host tree": ("/pod/a:b", "/", ""),
    "namespace": ("/", "/", "pod/a:b"),
    "bind mount": ("/pod/a:b", "/pod/a:b", "pod/a:b"),
    "host tree in a namespace": ("/", "/../..", ""),
}


@pytest.mark.parametrize("kind", VERSIONS)
@pytest.mark.parametrize("view", VIEWS)
def test_the_lowest_visible_limit_is_followed(tmp_path, kind, view):
    (membership, name, unlimited), (path, root, shown) = VERSIONS[kind], VIEWS[view]
    tree = tmp_path / "tree"
    for group in ("", "pod", "pod/a", "pod/a:b"):
        (tree / group).mkdir()
        (tree / group / name).write_text("1\n" if group == "pod/a" else f"{unlimited}\n")
        (tree / group / "cgroup.procs").write_text(f"{os.getpid()}\n" * (group == "pod/a:b"))
    (tmp_path / "cgroup").write_text(membership.format(path))
    (tmp_path / "mountinfo").write_text(
        f"2 1 0:2 {root} {tree / shown} rw - {kind} cgroup rw\n"
        f"3 1 0:3 / {tmp_path}/cpu rw - cgroup cgroup rw,cpu\n"
    )
    cgroup = MemoryCgroup(tmp_path)
    assert cgroup.limit() is None
    (tree / "pod/a:b" / name).write_text("8192\n")
    assert cgroup.limit() == 8192
    (tree / "pod" / name).write_text("4096\n")
    assert cgroup.limit() == (8192 if shown else 4096)


def test_a_kernel_without_cgroups_has_no_limit(tmp_path):
    assert MemoryCgroup(tmp_path).limit() is None
