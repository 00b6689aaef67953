"""`dfs sync --delete` removes nothing that is in the source or excluded."""

import errno
import os
import subprocess
from pathlib import Path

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


def names_in(top):
    return sorted(str(path.relative_to(top)) for path in Path(top).rglob("*"))


@pytest.mark.parametrize(
    ("line", "name"),
    [
        ("uploads/\t", "uploads"),
        ("uploads/\N{NO-BREAK SPACE}", "uploads"),
        ("  uploads/", "uploads"),
        ("\N{LEFT-TO-RIGHT EMBEDDING}uploads\N{ZERO WIDTH SPACE}", "uploads"),
        ("my\N{NO-BREAK SPACE}files", "my files"),
        ("Vertra\N{COMBINING DIAERESIS}ge/", "Verträge"),
        ("Verträge/", "Vertra\N{COMBINING DIAERESIS}ge"),
        ("  indented", "  indented"),
        ("space\\ ", "space "),
        ("\\#recycle", "#recycle"),
        ("a[\\\\]b", "a\\b"),
        ("Photos [2020]/", "Photos [2020]"),
        ("#recycle", "#recycle"),
        ("\\#*\\#", "#draft#"),
        ("$tf/", "$tf"),
        ("* 2.*", "photo 2.jpg"),
    ],
)
def test_line_protects_what_it_looks_like(line, name):
    create("source/a", f"target/{name}/file", "target/extra")
    Path("list").write_text(f"  # a comment\n{line}\n")
    assert run(["sync", "--delete", "--exclude-from=list", "source", "target"]) == 0
    assert names_in("target") == sorted(["a", name, f"{name}/file"])


@pytest.mark.parametrize(
    "line",
    [
        *("uploads\\scans", "uploads\\*.pdf", "uploads\\\\scans", "uploads\\", "C:/data/uploads"),
        *(
            '"uploads"',
            "uploads #keep",
            "*.log,*.db",
            "uploads, cache",
            "P uploads",
            "uploads;;",
            "uploads,",
            "uploads\tscans",
            "{uploads,tmp}",
        ),
        *(
            "uploads//scans",
            "~/uploads",
            "uploads/***",
            "--exclude=uploads",
            " !uploads",
            "HERE/uploads",
        ),
    ],
)
def test_line_with_a_mistake_is_refused_with_its_number(tmp_path, capsys, line):
    create("source/a", "target/uploads/scans/a.pdf")
    Path("list").write_text(f"# a comment\n\n{line.replace('HERE', f'{tmp_path}/source')}\n")
    assert run(["sync", "--delete", "--exclude-from=list", "source", "target"]) == 2
    assert "list, line 3: " in capsys.readouterr().err
    assert os.listdir("target") == ["uploads"]


@pytest.mark.parametrize("when", ["--delete", "--delete-before"])
@pytest.mark.parametrize(("limit", "status"), [(0, 1), (3, 1), (4, 0)])
def test_max_delete_deletes_all_or_nothing(capsys, when, limit, status):
    create("source/new", "target/a", "target/d/b", "target/kept/c", "target/kept/x.o")
    before = names_in("target")
    assert (
        run(["sync", when, f"--max-delete={limit}", "--exclude=*.o", "source", "target"]) == status
    )
    assert names_in("target") == ([*before, "new"] if status else ["kept", "kept/x.o", "new"])
    assert ("target: nothing was deleted" in capsys.readouterr().err) == bool(status)


@pytest.mark.parametrize("flags", [[], ["--dry-run"]])
def test_delete_before_deletes_first(capsys, flags):
    create("source/d/new", "source/turns", "target/d/old", "target/turns/inside")
    assert run(["sync", "-v", "--delete-before", *flags, "source", "target"]) == 0
    actions = [line.split()[0] for line in capsys.readouterr().out.splitlines()[:-1]]
    assert [action for action in actions if action != "update"] == ["delete"] * 3 + ["copy"] * 2
    assert flags or names_in("target") == ["d", "d/new", "turns"]


def test_delete_before_deletes_nothing_unless_the_whole_source_is_readable(monkeypatch):
    create("source/a/file", "source/z/file", "target/a/old", "target/renamed/file", "target/old")
    listing = LocalTree.listing

    async def fail_for_one(self, directory):
        if directory.path.endswith(b"source/z"):
            raise OSError(errno.EIO, "unreadable")
        return await listing(self, directory)

    monkeypatch.setattr(LocalTree, "listing", fail_for_one)
    assert run(["sync", "--delete-before", "source", "target"]) == 1
    assert names_in("target") == ["a", "a/file", "a/old", "old", "renamed", "renamed/file"]


def test_update_skips_newer_files():
    create("source/older", "source/newer", "target/older", "target/newer")
    for name, time in ("older", 0), ("newer", 2):
        Path("target", name).write_text("the target's")
        os.utime(f"target/{name}", (time, time))
    assert run(["sync", "--update", "--delete", "source", "target"]) == 0
    assert [Path("target", name).read_text() for name in ("older", "newer")] == ["", "the target's"]


def test_refused_deletion_leaves_the_permissions_of_the_target():
    create("source/new", "target/old")
    Path("source").chmod(0o700)
    Path("target").chmod(0o2770)
    assert run(["sync", "--delete", "--max-delete=0", "source", "target"]) == 1
    assert Path("target").stat().st_mode & 0o7777 == 0o2770


@pytest.mark.mount
def test_source_in_a_layer_of_the_target_is_refused(tmp_path):
    create("lower/a", "upper/export/report", "work/.keep", "merged/.keep")
    layers = ",".join(f"{name}dir={tmp_path}/{name}" for name in ("lower", "upper", "work"))
    if subprocess.run(
        ["mount", "-t", "overlay", "-o", layers, "none", "merged"], check=False
    ).returncode:
        pytest.skip("this machine cannot mount an overlay here")
    try:
        assert run(["sync", "--delete", "upper/export", "merged"]) == 1
    finally:
        subprocess.run(["umount", "merged"], check=True)
    assert names_in("upper") == ["export", "export/report"]
