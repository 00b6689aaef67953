"""Limits are found in each way that container runtimes present cgroups."""

import os

import pytest

from dfs.system.cgroup import MemoryCgroup, usable_cores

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


@pytest.mark.parametrize("kind", VERSIONS)
@pytest.mark.parametrize(("quota", "cores"), [(None, 16), (10, 1), (250, 3), (6400, 16)])
def test_usable_cores_follow_affinity_and_quota(tmp_path, monkeypatch, kind, quota, cores):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _pid: range(16))
    assert usable_cores(tmp_path) == 16
    for group, value in (("tree", None), ("tree/pod", quota), ("tree/pod/a", None)):
        (tmp_path / group).mkdir()
        if kind == "cgroup2":
            (tmp_path / group / "cpu.max").write_text(f"{value or 'max'} 100\n")
        else:
            (tmp_path / group / "cpu.cfs_quota_us").write_text(f"{value or -1}\n")
            (tmp_path / group / "cpu.cfs_period_us").write_text("100\n")
    (tmp_path / "cgroup").write_text(
        "0::/pod/a\n" if kind == "cgroup2" else "5:cpu,cpuacct:/pod/a\n"
    )
    (tmp_path / "mountinfo").write_text(f"2 1 0:2 / {tmp_path}/tree rw - {kind} cgroup rw\n")
    assert usable_cores(tmp_path) == cores
