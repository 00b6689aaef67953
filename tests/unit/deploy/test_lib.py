"""deploy/lib.sh: which Python the environment is built with."""

import os
import subprocess
from pathlib import Path

import pytest

LIB = Path(__file__).resolve().parents[3] / "deploy" / "lib.sh"


@pytest.fixture
def pythons(tmp_path, monkeypatch):
    """Create fake interpreters with given properties, in a separate PATH."""
    monkeypatch.setenv("PATH", f"{tmp_path}:/usr/bin:/bin")
    monkeypatch.delenv("DFS_PYTHON", raising=False)

    def make(name, kind):
        path = tmp_path / name
        path.write_text(f"#!/bin/sh\necho {kind}\n")
        path.chmod(0o755)
        return str(path)

    return make


def find(**more):
    """Run `find_python` as on a machine where packages can be installed."""
    text = f"ROOT=/nowhere; . '{LIB}'; can_install() {{ true; }}; find_python"
    done = subprocess.run(
        ["bash", "-c", text],
        capture_output=True,
        text=True,
        env={**os.environ, **more},
        check=False,
    )
    return done.stdout.strip() or done.stderr.strip()


def test_an_optimised_python_is_preferred(pythons):
    plain = pythons("python3.15", "plain")
    quick = pythons("python3", "optimised")
    assert find() == quick
    assert find(DFS_PYTHON=plain) == plain, "an explicitly named interpreter is used"
    pythons("python3.15", "optimised")
    assert find() == plain


def test_a_python_that_was_asked_for_and_cannot_be_used_is_named(pythons):
    pythons("python3", "optimised")
    old = pythons("old", "")
    assert find(DFS_PYTHON=old).endswith(f"DFS_PYTHON={old} is not Python 3.15 or newer")


def test_copies_are_compared_by_the_text_of_their_symlinks(tmp_path):
    for name in ("a", "b/c"):
        (tmp_path / name).mkdir(parents=True)
        (tmp_path / name / "link").symlink_to("../there")
    (
        tmp_path / "there"
    ).touch()  # the link of the original leads somewhere, that of the copy does not

    def same():
        text = f". '{LIB}'; same_trees '{tmp_path}/a' '{tmp_path}/b/c'"
        return subprocess.run(
            ["bash", "-c", text], env={"ROOT": "/nowhere"}, check=False
        ).returncode

    assert same() == 0
    (tmp_path / "b/c/link").unlink()
    (tmp_path / "b/c/link").symlink_to("../elsewhere")
    assert same() == 1
