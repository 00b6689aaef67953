"""`dfs context`, and the order in which commands and programs look for a cluster."""

import json
import os
from pathlib import Path

import pytest

import dfs.blocking
from dfs.cli.runner import run
from dfs.errors import ConfigError
from dfs.system import configfile, contexts
from dfs.system.contexts import find_cluster

CLUSTER = json.dumps({"format": 1, "cluster_id": "00" * 16, "seeds": ["unix:///nonexistent"]})
OTHER_USER = 1234


@pytest.fixture(autouse=True)
def two_contexts(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("DFS_CLUSTER", raising=False)
    monkeypatch.delenv("DFS_CONTEXT_DIR")
    monkeypatch.delenv("SUDO_UID", raising=False)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setattr(contexts, "MACHINE_FILE", tmp_path / "machine")
    for name in "ab":
        Path(f"{name}.json").write_text(CLUSTER)
        assert run(["context", "add", name, f"{name}.json"]) == 0
    capsys.readouterr()


def test_the_order_of_the_search(tmp_path, monkeypatch, capsys):
    with pytest.raises(ConfigError, match="no cluster is chosen"):
        find_cluster()
    Path("machine").touch()
    assert find_cluster().name == "machine"
    Path("cluster.json").touch()
    assert find_cluster().name == "cluster.json"
    assert run(["context", "use", "a"]) == 0
    assert find_cluster() == tmp_path / "a.json"
    assert run(["config", "check"]) == 1  # It finds no dfs.toml.
    assert "cluster.json is ignored, because the context a" in capsys.readouterr().err
    monkeypatch.setenv("DFS_CLUSTER", "@b")
    assert find_cluster().name == "b.json"
    assert find_cluster("@a").name == "a.json"
    Path("@a").touch()
    assert find_cluster("@a").name == "@a"


@pytest.mark.needs("root")
@pytest.mark.parametrize(
    "planted", [".demo", ".demo/cluster.json", *(f".demo/{name}" for name in contexts.COMPANIONS)]
)
def test_a_cluster_in_the_working_directory_with_a_file_of_another_user_is_ignored(
    planted, monkeypatch, capsys
):
    Path(".demo").mkdir()
    Path(".demo/cluster.json").write_text(CLUSTER)
    Path(planted).touch()
    assert find_cluster() == Path(".demo/cluster.json")
    os.chown(planted, OTHER_USER, OTHER_USER)
    with pytest.raises(ConfigError, match=f"{planted} belongs to another user"):
        find_cluster()
    assert run(["volume", "list"]) == 1
    assert capsys.readouterr().err.count(f"{planted} belongs to another user") == 1
    Path("machine").touch()
    assert find_cluster().name == "machine"
    assert find_cluster(".demo") == Path(".demo/cluster.json")
    monkeypatch.setenv("SUDO_UID", str(OTHER_USER))
    assert find_cluster() == Path(".demo/cluster.json")


@pytest.mark.needs("root")
def test_the_link_of_another_user_selects_no_cluster():
    Path("cluster.json").symlink_to("a.json")
    os.lchown("cluster.json", OTHER_USER, OTHER_USER)
    with pytest.raises(ConfigError, match="belongs to another user"):
        find_cluster()


@pytest.mark.needs("root")
def test_no_cluster_is_created_in_the_directory_of_another_user(capsys):
    Path(".demo").mkdir()
    os.chown(".demo", OTHER_USER, OTHER_USER)
    assert run(["cluster", "init"]) == 1
    assert "belongs to another user" in capsys.readouterr().err
    assert not os.listdir(".demo")


@pytest.mark.needs("root")
def test_the_configuration_of_another_user_does_not_count_in_a_shared_directory(
    tmp_path, monkeypatch
):
    monkeypatch.delenv(configfile.VARIABLE, raising=False)
    Path("dfs.toml").touch()
    os.chown("dfs.toml", OTHER_USER, OTHER_USER)
    assert configfile.locate(Path("a.json"))
    tmp_path.chmod(0o1777)
    assert configfile.locate(Path("a.json")) is None
    os.chown("a.json", OTHER_USER, OTHER_USER)
    assert configfile.locate(Path("a.json"))


def test_a_missing_file_does_not_select_another_cluster(capsys):
    Path("machine").touch()
    assert run(["context", "use", "a"]) == 0
    Path("a.json").unlink()
    assert run(["volume", "list"]) == 1
    assert "a.json" in capsys.readouterr().err
    with pytest.raises(ConfigError, match=r"a\.json does not exist"):
        dfs.blocking.connect().__enter__()


def test_replacing_and_removing(tmp_path, capsys):
    for words in "use a", "add -f b a.json", "remove a":
        assert run(["context", *words.split()]) == 0
    assert contexts.current_context() is None
    assert Path("a.json").exists()
    capsys.readouterr()
    assert run(["context", "list", "--json"]) == 0
    listed = json.loads(capsys.readouterr().out)
    assert listed == [{"name": "b", "file": str(tmp_path / "a.json"), "current": False}]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("add a b.json", "--force replaces it"),
        ("add ../x a.json", "not a context name"),
        ("add x /dev/null", "is empty"),
        ("use x", "(contexts: a, b)"),
        ("remove ../../../a.json", "no context is named"),
    ],
)
def test_mistakes_change_nothing(words, message, capsys):
    before = contexts.list_contexts()
    assert run(["context", *words.split()]) == 1
    assert message in capsys.readouterr().err
    assert contexts.list_contexts() == before
