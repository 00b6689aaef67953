"""The source trees of earlier releases, from the history of the repository."""

import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]

_trees = {}  # commit -> directory


def unpack(release, tmp_path_factory):
    """The programs of a release.  All tests share the directory and its bytecode."""
    if release in _trees:
        return _trees[release]
    git = ["git", "-C", str(ROOT)]
    found = subprocess.run(
        [*git, "rev-parse", "--verify", f"{release}^{{commit}}"], capture_output=True, check=False
    )
    if found.returncode:
        pytest.skip(f"no commit {release} here: needs a clone with its history")
    tree = tmp_path_factory.mktemp("released")
    programs = ("dfs", "metadata", "chunkserver", "fuse")
    archive = subprocess.run([*git, "archive", release, *programs], capture_output=True, check=True)
    subprocess.run(["tar", "-x", "-C", tree], input=archive.stdout, check=True)
    _trees[release] = tree
    return tree


def is_release(tree):
    """Whether `unpack` has returned this path, whose code therefore never changes."""
    return tree in _trees.values()
