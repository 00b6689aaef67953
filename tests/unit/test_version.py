"""The release number and the commit: in checkouts, archives, commands and manifests."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner
from hatchling.builders.wheel import WheelBuilder

from dfs.cli.commands import cli
from dfs.system.git_commit import RECORD, find_commit
from dfs.version import VERSION, describe

ROOT = Path(__file__).resolve().parents[2]


def git(where, *words):
    command = ["git", "-c", "user.name=Test", "-c", "user.email=test@example.com", *words]
    return subprocess.check_output(command, cwd=where, text=True).strip()


def commit(where):
    git(where, "commit", "-q", "--allow-empty", "-m", "Change")
    return git(where, "rev-parse", "HEAD")


@pytest.fixture
def checkout(tmp_path):
    root = tmp_path / "checkout"
    (root / "dfs").mkdir(parents=True)
    for name in (RECORD, ".gitattributes"):
        shutil.copy(ROOT / name, root / name)
    git(root, "init", "-q")
    git(root, "add", ".")
    return root


def test_a_checkout_reports_its_head(checkout):
    assert find_commit(checkout) is None
    first = commit(checkout)
    assert find_commit(checkout) == first
    git(checkout, "pack-refs", "--all")
    assert find_commit(checkout) == first
    second = commit(checkout)  # packed-refs still has the first
    assert find_commit(checkout) == second
    git(checkout, "checkout", "-q", first)
    assert find_commit(checkout) == first


def test_a_linked_work_tree_reports_its_own_head(checkout, tmp_path):
    first, linked = commit(checkout), tmp_path / "linked"
    git(checkout, "worktree", "add", "-q", "-b", "topic/a", linked)
    second = commit(linked)
    assert (find_commit(checkout), find_commit(linked)) == (first, second)
    git(checkout, "pack-refs", "--all")
    assert find_commit(linked) == second
    shutil.rmtree(checkout)
    assert find_commit(linked) is None


def test_an_archive_keeps_its_commit(checkout, tmp_path):
    made = commit(checkout)
    git(checkout, "archive", "-o", tmp_path / "dfs.zip", "HEAD")
    shutil.unpack_archive(tmp_path / "dfs.zip", tmp_path / "unpacked")
    assert find_commit(tmp_path / "unpacked") == made


def test_the_repository_of_another_project_is_not_used(checkout):
    commit(checkout)
    shutil.copytree(checkout / "dfs", checkout / "vendor/dfs")
    assert find_commit(checkout / "vendor") is None
    (checkout / RECORD).write_text("unknown\n")  # as after `pip install --target`
    assert find_commit(checkout) is None
    assert describe("0.3.0", None) == "0.3.0 (commit unknown)"


@pytest.mark.parametrize("head", [b"", b"\xff\0", b"ref: HEAD", b"ref: \0", b"0123abc"])
def test_a_damaged_head_is_unknown(checkout, head):
    (checkout / ".git/HEAD").write_bytes(head)
    assert find_commit(checkout) is None


def test_the_build_takes_the_commit_from_the_environment(monkeypatch, tmp_path):
    (hook,) = WheelBuilder(str(ROOT)).get_build_hooks(str(tmp_path)).values()
    data = {"force_include": {}}
    monkeypatch.setenv("DFS_COMMIT", "ab" * 20)
    hook.initialize("standard", data)
    ((file, name),) = data["force_include"].items()
    assert (name, Path(file).read_text()) == (RECORD, "ab" * 20 + "\n")
    hook.finalize("standard", data, "")
    monkeypatch.setenv("DFS_COMMIT", "main")
    with pytest.raises(ValueError, match="full commit hash"):
        hook.initialize("standard", data)
    hook.finalize("standard", data, "")


@pytest.mark.parametrize("word", ["--version", "version"])
def test_the_command_shows_number_and_commit(word):
    head = git(ROOT, "rev-parse", "HEAD")
    assert CliRunner().invoke(cli, [word]).output == f"dfs {VERSION} (commit {head[:12]})\n"


def test_manifests_name_the_image_of_this_release():
    files = git(ROOT, "ls-files", "deploy/docker", "deploy/k8s/base", "deploy/k8s/chart").split()
    text = "".join((ROOT / name).read_text() for name in files if not name.endswith(".md"))
    tags = re.findall(r'(?:\bdfs:|newTag: "|appVersion: ")(\d+\.\d+)', text)
    assert set(tags) == {VERSION.rpartition(".")[0]}
    assert f"\nversion: {VERSION}\n" in (ROOT / "deploy/k8s/chart/Chart.yaml").read_text()
