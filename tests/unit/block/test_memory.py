"""Where an image mount stays, moves or is refused, in cgroup trees made of plain files."""

import os

import pytest

from dfs.block import memory_checks
from dfs.block.memory import NO_FLUSHER, ReclaimProtection
from dfs.block.memory_checks import check_local_files
from dfs.errors import ConfigError
from dfs.mounts import stop_order
from dfs.system import linux

LIMIT = 64 << 20
SHELL = "user.slice/user-0.slice/session-1.scope"
UNIT = "system.slice/dfs-mount@db.service"
POD = "kubepods/kubepods-pod0123abcd_ef.slice"
CONTAINER = f"{POD}/mounts"
STAYS, REFUSED = "stays", "refused"


class CgroupTree:
    def __init__(self, proc, version, own):
        self.top = proc / "tree"
        self._limit_file = {1: "memory.limit_in_bytes", 2: "memory.max"}[version]
        (self.top / own).mkdir(parents=True)
        for directory in self.top.glob("**/"):
            (directory / self._limit_file).write_text("max")
        controller, kind = {1: ("memory", "cgroup"), 2: ("", "cgroup2")}[version]
        (proc / "cgroup").write_text(f"0:{controller}:/{own}\n")
        (proc / "mountinfo").write_text(f"2 1 0:2 / {self.top} rw - {kind} cgroup rw\n")
        self.log = []
        self.protection = ReclaimProtection(self.log.append, proc)

    def limit(self, *cgroups):
        for cgroup in cgroups:
            (self.top / cgroup / self._limit_file).write_text(str(LIMIT))

    def outcome(self):
        try:
            self.protection.require()
        except ConfigError:
            return REFUSED
        entered = self.top.rglob("cgroup.procs")
        return next((os.path.relpath(file.parent, self.top) for file in entered), STAYS)


@pytest.fixture
def cgroups(tmp_path, monkeypatch):
    def make(version, own, *, is_flusher=True):
        monkeypatch.setattr(linux, "become_io_flusher", lambda: is_flusher)
        monkeypatch.setenv(stop_order.VARIABLE, "1" if own == CONTAINER else "")
        return CgroupTree(tmp_path, version, own)

    return make


@pytest.mark.parametrize(
    ("version", "own", "limited", "with_flag", "without_flag"),
    [
        (1, SHELL, [], STAYS, STAYS),
        (1, SHELL, [SHELL, "user.slice/user-0.slice"], "user.slice", "user.slice"),
        (2, SHELL, [SHELL], ".", "."),
        (2, SHELL, ["user.slice"], ".", "."),
        (1, "", [""], REFUSED, REFUSED),
        (2, "", [""], REFUSED, REFUSED),
        (1, UNIT, [UNIT], STAYS, STAYS),
        (1, UNIT, ["system.slice"], STAYS, REFUSED),
        (2, UNIT, ["system.slice"], STAYS, STAYS),
        (2, "system.slice/srv.mount", ["system.slice"], STAYS, STAYS),
        (1, CONTAINER, [CONTAINER, POD], STAYS, STAYS),
        (1, CONTAINER, [CONTAINER, POD, "kubepods"], STAYS, REFUSED),
        (2, CONTAINER, [CONTAINER, POD, "kubepods"], STAYS, STAYS),
    ],
)
@pytest.mark.parametrize("is_flusher", [True, False])
def test_the_place_of_a_mount(cgroups, version, own, limited, with_flag, without_flag, is_flusher):
    tree = cgroups(version, own, is_flusher=is_flusher)
    tree.limit(*limited)
    assert tree.outcome() == (with_flag if is_flusher else without_flag)
    assert (f"warning: {NO_FLUSHER}" in tree.log) != is_flusher


def test_a_limit_above_the_container_is_found(cgroups):
    tree = cgroups(1, "")
    (tree.top / "memory.stat").write_text(f"hierarchical_memory_limit {LIMIT}\n")
    assert tree.outcome() == REFUSED


def test_a_later_limit_that_cannot_be_left_is_reported_once(cgroups):
    tree = cgroups(2, SHELL)
    (tree.top / "cgroup.procs").mkdir()
    tree.protection.require()
    tree.limit(SHELL)
    tree.protection.maintain()
    tree.protection.maintain()
    (warning,) = tree.log
    assert "cannot leave" in warning


def test_a_volume_must_not_cover_the_log_of_its_mount(tmp_path):
    (tmp_path / "link").symlink_to("target")
    check_local_files(tmp_path / "target", [tmp_path, tmp_path / "target2"])
    with pytest.raises(ConfigError, match="would lie on the block volume"):
        check_local_files(tmp_path / "target", [tmp_path / "link/logs"])


def test_the_mounts_pod_finds_a_daemon_under_the_hidden_limit_of_all_pods(
    cgroups, tmp_path, monkeypatch
):
    tree = cgroups(1, CONTAINER)
    tree.limit("kubepods")
    own = tree.top / CONTAINER
    (own / "memory.stat").write_text(f"hierarchical_memory_limit {LIMIT}\n")
    (tmp_path / "self").symlink_to(".")
    (tmp_path / "1").mkdir()
    (tmp_path / "1/root").symlink_to("/")
    (tmp_path / "mountinfo").rename(tmp_path / "1/mountinfo")
    (tmp_path / "mountinfo").write_text(f"2 1 0:2 /{CONTAINER} {own} rw - cgroup cgroup rw\n")
    monkeypatch.setattr(memory_checks, "daemons_of", lambda _: [77])
    (tree.top / "cgroup.procs").write_text("77")
    memory_checks.check_local_daemons(tmp_path / "cluster.json", tmp_path)
    (tree.top / "cgroup.procs").rename(tree.top / "kubepods/cgroup.procs")
    with pytest.raises(ConfigError, match=r"process 77.*kubepods:"):
        memory_checks.check_local_daemons(tmp_path / "cluster.json", tmp_path)
