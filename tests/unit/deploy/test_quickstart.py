"""`deploy/quickstart.sh down` cleans up a directory whose cluster is not running."""

import os
import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).resolve().parents[3] / "deploy" / "quickstart.sh"


@pytest.fixture
def demo(tmp_path):
    """A demo directory with an added node and an unrelated file."""
    made = tmp_path / "demo"
    for name in ("node1/metadata", "node4/metadata", "far/chunks"):
        (made / name).mkdir(parents=True)
        (made / name / "MARKER").touch()
        (made / name).with_name("map").touch()
    for name in ("run", "log", "mnt", "mine/metadata"):
        (made / name).mkdir(parents=True)
    (made / "log/node1-metadata.log").write_text("2026-01-01T00:00:00.000Z INFO dfs.daemon: up\n")
    for name in ("copied", "credential.pem", "port"):
        (made / name).touch()
    return made


def down(demo):
    done = subprocess.run(
        [SCRIPT, "down"], env={**os.environ, "DFS_DEMO_DIR": str(demo)},
        capture_output=True, text=True, timeout=60, check=True,
    )  # fmt: skip
    return done.stdout, sorted(os.listdir(demo)) if demo.exists() else []


def test_down_removes_added_nodes_and_keeps_unrelated_files(demo):
    assert down(demo) == (f"== left other files in {demo}\n== stopped and removed\n", ["mine"])


def test_down_keeps_a_temporary_directory_that_the_user_has_added(demo):
    (demo / "tmp/thesis").mkdir(parents=True)
    assert down(demo)[1] == ["mine", "tmp"]


def test_down_removes_nothing_where_the_demo_never_ran(tmp_path):
    names = ("tmp/thesis", "log/mine.log", "incomplete/film", "node1/chunks/MARKER", "cluster.json")
    for name in names:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    before = sorted(tmp_path.rglob("*"))
    output, _ = down(tmp_path)
    assert "has no demo cluster" in output
    assert sorted(tmp_path.rglob("*")) == before


def test_down_says_where_it_found_nothing(tmp_path):
    output, _ = down(tmp_path / "other")
    assert output.startswith(f"== nothing to stop: there is no {tmp_path / 'other'} ")


@pytest.mark.parametrize("what", ["an error", "no end"])
def test_down_keeps_the_logs_when_something_went_wrong(demo, what):
    (demo / "mine/metadata").rmdir()
    (demo / "mine").rmdir()
    if what == "an error":
        with (demo / "log/node1-metadata.log").open("a") as log:
            log.write("2026-01-01T00:00:01.000Z ERROR dfs.daemon: no\n")
    else:
        (demo / "copied").unlink()
    output, left = down(demo)
    assert f"the logs stay in {demo}/log" in output
    assert left == ["log"]


def test_down_removes_the_sites_and_keeps_the_logs_of_an_unfinished_one(demo):
    for name in ("seoul/node1", "seoul/log", "ship/node1", "ship/log"):
        (demo / "sites" / name).mkdir(parents=True)
    for name in ("seoul/copied", "seoul/port", "ship/port"):
        (demo / "sites" / name).touch()
    down(demo)
    assert sorted((demo / "sites").rglob("*")) == [demo / "sites/ship", demo / "sites/ship/log"]
