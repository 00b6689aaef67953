"""Completion, as bash asks for it: with the line that was typed, and words cut at colons."""

import subprocess

import pytest

from dfs.cli.commands import cli
from dfs.cli.common import completion
from dfs.cli.common.bashcompletion import BashLineComplete

VOLUMES = ["photos", "plans"]


@pytest.fixture
def complete(monkeypatch, tmp_path):
    """Return the completions of a typed line, in a folder with sample entries."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "plain.txt").touch()
    (tmp_path / "pictures").mkdir()

    def run(line):
        monkeypatch.setenv("COMP_LINE", line)
        monkeypatch.setenv("COMP_WORDBREAKS", " \t\n\"'><=;|&(:")
        return BashLineComplete(cli, {}, "dfs", "_DFS_COMPLETE").complete().splitlines()

    return run


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("dfs mk", ["plain,mkdir"]),
        ("dfs put pl", ["file,pl"]),
        ("dfs put plain.txt p", ["plain,photos:", "plain,plans:", "plain,pictures/", "plain,plain.txt"]),
        ("dfs put -r pictures x", ["file,x"]),
        ("dfs get p", ["plain,photos:", "plain,plans:"]),
        ("dfs get photos:/a ./pic", ["file,./pic"]),
        ("dfs ls pl", ["plain,plans:"]),
        ("dfs ls photos:/su", ["plain,/summer\\ 1/", "plain,/sun"]),
        ("dfs ls photos:/summer\\ 1/s", ["plain,/summer\\ 1/sea"]),
        ("dfs mount pl", ["plain,plans"]),
        ("dfs mount photos:/su", ["plain,/summer\\ 1/", "plain,/sun"]),
        ("dfs ls photos:/ --at 20", ["plain,2026-12-23T14:30:05"]),
        ("dfs ls --at ", []),
        ("dfs mount plans ", ["dir,"]),
        ("dfs snapshot delete photos no", ["plain,node1", "plain,node2"]),
        ("dfs volume clone --snapshot no", []),
        ("dfs volume clone photos new --snapshot node1", ["plain,node1"]),
        ("dfs cluster down node", ["plain,node1", "plain,node2"]),
        ("dfs cluster down node1 x", []),
        ("dfs user revoke no", ["plain,node1", "plain,node2"]),
        ("dfs user rotate node2", ["plain,node2"]),
        ("dfs user revoke alice pl", ["plain,plans"]),
        ("dfs user grant alice pl", ["plain,plans:"]),
        ("dfs user add --grant photos:r", ["plain,ro", "plain,rw"]),
    ],
)  # fmt: skip
def test_completion_suggests_the_expected_words(complete, monkeypatch, line, expected):
    monkeypatch.setattr(
        completion, "_volumes", lambda _, begin: [v for v in VOLUMES if v.startswith(begin)]
    )
    answers = {
        "su": ["photos:/summer 1/", "photos:/sun", "photos:/su\x1b"],
        "s": ["photos:/summer 1/sea"],
        " --at 20": ["2026-12-23T14:30:05", "release"],
    }
    nodes = ["node1", "node2"]
    monkeypatch.setattr(
        completion,
        "_query",
        lambda *_: (
            nodes
            if any(word in line for word in ("down", "snapshot", "user"))
            else answers[line.rpartition("/")[2]]
        ),
    )
    assert complete(line) == expected


@pytest.mark.parametrize("line", ["dfs ls ", "dfs ls v:/a", "dfs cluster up ", "dfs fsck "])
def test_completion_without_a_cluster_prints_nothing(complete, monkeypatch, capfd, line):
    monkeypatch.setenv("DFS_CLUSTER", "/no/such/file")
    assert complete(line) == []
    assert capfd.readouterr() == ("", "")


def test_bash_accepts_the_completion_script():
    script = BashLineComplete(cli, {}, "dfs", "_DFS_COMPLETE").source()
    test = f"""{script}
    dfs() {{ printf 'plain,/a\\\\ b/\\n'; }}
    compopt() {{ echo "$*"; }}
    COMP_LINE="dfs ls v:/ more" COMP_POINT=10 _dfs_completion dfs; echo "${{COMPREPLY[0]}}"
    complete -p dfs"""
    done = subprocess.run(["bash", "-c", test], capture_output=True, text=True, check=True)
    assert done.stdout == "-o nospace\n/a\\ b/\ncomplete -o nosort -F _dfs_completion dfs\n"
