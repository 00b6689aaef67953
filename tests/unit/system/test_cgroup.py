"""Limits and the group OOM kill are found in each way that container runtimes present cgroups."""

import os

import pytest

from dfs.system.cgroup import MemoryCgroup, usable_cores
from dfs.system.memory.oom import GroupKillSwitch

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


@pytest.mark.parametrize("kind", VERSIONS)
def test_spare_memory_is_the_least_of_the_machine_and_shared_ancestors(tmp_path, kind):
    (membership, name, _), proc, tree = VERSIONS[kind], tmp_path / "self", tmp_path / "pods"
    usage, prefix = ("usage_in_bytes", "total_") if kind == "cgroup" else ("current", "")
    for group, limit, used in (("", 800, 700), ("pod", 400, 400), ("pod/a", 400, 400)):
        (tree / group).mkdir()
        (tree / group / name).write_text(f"{limit << 20}\n")
        (tree / group / f"memory.{usage}").write_text(f"{used << 20}\n")
        (tree / group / "memory.stat").write_text(
            f"{prefix}active_file {20 << 20}\n{prefix}inactive_file {30 << 20}\n"
        )
    proc.mkdir()
    (proc / "cgroup").write_text(membership.format("/pod/a"))
    (proc / "mountinfo").write_text(f"2 1 0:2 / {tree} rw - {kind} cgroup rw\n")
    for free, spare in ((4096, 50), (266, 10), (56, -200)):
        (tmp_path / "meminfo").write_text(f"MemTotal: 8388608 kB\nMemAvailable: {free << 10} kB\n")
        assert MemoryCgroup(proc).spare() == spare << 20

    (tmp_path / "meminfo").write_text("MemTotal: 8388608 kB\n")  # as some sandboxes emulate it
    assert MemoryCgroup(proc).spare() == 50 << 20
    (tmp_path / "meminfo").unlink()
    (tree / "memory.stat").unlink()
    assert MemoryCgroup(proc).spare() > 400 << 20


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


GROUPS = ("", "pod", "pod/a", "pod/a:b")
OWN = GROUPS[-1]


def make_tree(proc, path, root, shown):
    tree = proc / "tree"
    for group in GROUPS:
        (tree / group).mkdir()
        (tree / group / "memory.oom.group").write_text("1\n")
        (tree / group / "cgroup.procs").write_text(f"{os.getpid()}\n" * (group == OWN))
    (proc / "cgroup").write_text(f"0::{path}\n")
    (proc / "mountinfo").write_text(f"2 1 0:2 {root} {tree / shown} rw - cgroup2 cgroup rw\n")
    return tree


def cleared(tree):
    return [group for group in GROUPS if not int((tree / group / "memory.oom.group").read_text())]


@pytest.mark.parametrize("view", VIEWS)
def test_only_the_own_cgroup_is_changed_and_again_after_an_update(tmp_path, view):
    tree, switch = make_tree(tmp_path, *VIEWS[view]), GroupKillSwitch(pytest.fail, tmp_path)
    for _ in range(2):
        switch.keep_off()
        assert cleared(tree) == [OWN]
        (tree / OWN / "memory.oom.group").write_text("1\n")


def test_a_cgroup_that_does_not_list_the_process_is_left_alone(tmp_path):
    tree, warnings = make_tree(tmp_path, "/", "/", "pod"), []
    GroupKillSwitch(warnings.append, tmp_path).keep_off()
    assert not cleared(tree)
    assert "is not in" in warnings[0]


def test_a_missing_setting_is_no_failure_and_a_failure_is_reported_once(tmp_path):
    setting, warnings = make_tree(tmp_path, *VIEWS["namespace"]) / OWN / "memory.oom.group", []
    switch = GroupKillSwitch(warnings.append, tmp_path)
    setting.unlink()
    switch.keep_off()
    assert not warnings
    setting.mkdir()
    switch.keep_off()
    switch.keep_off()
    assert len(warnings) == 1
