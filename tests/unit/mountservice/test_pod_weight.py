"""The mount service raises the CPU weight of its own pod and of the daemons, and of nothing else."""

import os
import subprocess
import sys

import pytest

from dfs.mountservice.pod_weight import ONE_CPU, POD_LOGS, POD_UID, PodCpuWeight


@pytest.mark.parametrize("pod", ["poda-1", "kubepods-burstable-poda_1.slice"])
@pytest.mark.parametrize(
    ("kind", "line", "name"),
    [("cgroup", "1:cpu,cpuacct", "cpu.shares"), ("cgroup2", "0:", "cpu.weight")],
)
def test_only_the_own_pod_is_raised(tmp_path, caplog, pod, kind, line, name):
    tree, groups = tmp_path / "1/root/cg", ("", "podb-2", pod, f"{pod}/c")
    for group in groups:
        (tree / group).mkdir(parents=True)
        (tree / group / name).write_text("2\n")
    (tree / "cpu.cfs_quota_us").touch()
    (tmp_path / "1/mountinfo").write_text(f"2 1 0:2 / /cg rw - {kind} cgroup rw\n")
    (tmp_path / "self").mkdir()
    (tmp_path / "self/cgroup").write_text(f"{line}:/{pod}/c\n")
    weights = [PodCpuWeight(uid, tmp_path) for uid in ("", "b-2", "a-1")]
    for before, after in ((2, ONE_CPU[name]), (4096, 4096), (2, ONE_CPU[name])):
        (tree / pod / name).write_text(f"{before}\n")
        for weight in weights:
            weight.keep_raised()
        assert [int((tree / group / name).read_text()) for group in groups] == [2, 2, after, 2]
    (warning,) = caplog.messages
    assert "pod b-2" in warning


@pytest.mark.parametrize("cgroup", ["poda-{}", "kubepods-burstable-poda_{}.slice"])
def test_only_the_daemons_of_the_own_namespace_are_raised(tmp_path, caplog, cgroup):
    pods = {  # with their weights before and after
        "dfs_mounts-x": (1, 39),
        "dfs_metadata-0": (10, 39),
        "dfs_chunkserver-12": (10, 39),
        "dfs_chunkserver-1": (79, 79),
        "dfs_backup-0": (1, 1),
        "other_metadata-0": (10, 10),
    }
    settings = [tmp_path / "1/root/cg" / cgroup.format(n) / "cpu.weight" for n in range(len(pods))]
    for setting, (before, _) in zip(settings, pods.values(), strict=True):
        setting.parent.mkdir(parents=True)
        setting.write_text(str(before))
    (tmp_path / "1/mountinfo").write_text("2 1 0:2 / /cg rw - cgroup2 cgroup rw\n")
    (tmp_path / "self").mkdir()
    (tmp_path / "self/cgroup").write_text(f"0::/{cgroup.format(0)}/c\n")

    def run_service():
        weight = PodCpuWeight("a-0", tmp_path)
        for _ in range(2):
            weight.keep_raised()
            weight.keep_daemons_raised()

    run_service()
    (warning,) = caplog.messages
    assert POD_LOGS in warning
    for number, pod in enumerate([*pods, "dfs_metadata-0"]):  # The last one has ended.
        (tmp_path / POD_LOGS / f"{pod}_a-{number}").mkdir(parents=True)
    run_service()
    assert [int(each.read_text()) for each in settings] == [after for _, after in pods.values()]
    assert caplog.messages == [warning]


def test_the_weight_is_raised_before_the_commands_are_loaded():
    command = [sys.executable, "-X", "importtime", "-m", "dfs.cli.main", "--help"]
    variables = os.environ | {POD_UID: "of-no-pod"}
    done = subprocess.run(command, env=variables, capture_output=True, text=True, check=True)
    assert done.stderr.index("raise its CPU weight") < done.stderr.index("click")
