"""`dfs sync --delete` removes nothing that is in the source or excluded."""

import os
import subprocess

import pytest

from dfs.cli.runner import run
from dfs.client.transfer.exclusions import ExcludePatterns
from dfs.client.transfer.local import LocalTree
from tests.unit.client.tiny_pages import use_tiny_pages


@pytest.fixture(autouse=True)
def tiny_pages(monkeypatch):
    use_tiny_pages(monkeypatch)


def create(*names):
    for name in names:
        os.makedirs(os.path.dirname(name), exist_ok=True)
        os.mknod(name)
        os.utime(name, (1, 1))


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_bracket_expressions_match_what_git_matches(tmp_path):
    names = [f"x{chr(code)}y" for code in range(32, 127)]
    classes = ["alnum", "alpha", "blank", "digit", "graph", "lower", "print", "punct", "space", "upper", "xdigit"]  # fmt: skip
    sets = [f"[:{name}:]" for name in classes]
    sets += ["![:digit:]", "^a", "[:digit:]a-c_", r"a\]", "]a", "!]", r"a\-c", "a-", "[a", "a&&b"]
    subprocess.run(["git", "init", "-q"], check=True)
    for members in sets:
        (tmp_path / ".gitignore").write_text(pattern := f"x[{members}]y")
        check = ["git", "check-ignore", "-z", "--stdin"]
        ignored = subprocess.check_output(check, input="\0".join(names), text=True).split("\0")[:-1]
        patterns = ExcludePatterns([pattern])
        assert [n for n in names if patterns.match(n.encode(), is_dir=False)] == ignored, pattern


@pytest.mark.parametrize("pattern", ["Verträge".encode("cp1252"), b"V[[:letter:]]*"])
def test_unreadable_pattern_is_refused(tmp_path, pattern):
    create("source/a", "target/Verträge")
    (tmp_path / "list").write_bytes(pattern)
    assert run(["sync", "--delete", "--exclude-from=list", "source", "target"]) == 2
    assert os.listdir("target") == ["Verträge"]


def test_excluded_temporary_file_is_kept():
    create("source/a", temporary := f"target/.dfs-sync-{0:016}")
    assert run(["sync", "--delete", "--exclude=.*", "source", "target"]) == 0
    assert os.path.exists(temporary)


@pytest.mark.parametrize("flags", [[], ["--exclude=report"], ["--exclude=Report"]])
def test_target_that_ignores_case_keeps_renamed_file(monkeypatch, flags):
    create("source/Report", "target/report", "target/extra")
    find = LocalTree.find
    monkeypatch.setattr(
        LocalTree, "find", lambda tree, slot: find(tree, slot._replace(name=slot.name.lower()))
    )
    assert run(["sync", "--delete", *flags, "source", "target"]) == 0
    assert os.listdir("target") == ["report"]


@pytest.mark.mount
@pytest.mark.parametrize("point", ["target", "target/view"])
@pytest.mark.parametrize("shown", ["top", "top/source", "top/source/d"])
def test_bind_mount_of_source_in_target_is_refused(shown, point, capsys):
    create("top/source/d/file", "target/view/covered")
    subprocess.run(["mount", "--bind", shown, point], check=True)
    try:
        assert run(["sync", "--delete", "top/source", "target"]) == 1
    finally:
        subprocess.run(["umount", point], check=True)
    assert "overlaps the source" in capsys.readouterr().err
    assert os.listdir("top/source/d") == ["file"]


def test_local_operands_get_a_hint(capsys):
    create("source/a")
    assert run(["sync", "source", "photos"]) == 0
    assert "both SOURCE and TARGET are local" in capsys.readouterr().err
    for operands in ("source/a", "photos:/"), ("photos:/a", "."):
        assert run(["cp", *operands]) == 2
        assert "`dfs put` and `dfs get`" in capsys.readouterr().err


def test_comment_in_a_code_page_is_ignored(tmp_path):
    create("source/a", "target/kept")
    (tmp_path / "list").write_bytes("# Verträge\rkept\r# Ü\n".encode("cp1252"))
    assert run(["sync", "--delete", "--exclude-from=list", "source", "target"]) == 0
    assert sorted(os.listdir("target")) == ["a", "kept"]
