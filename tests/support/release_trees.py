"""The source trees of earlier releases, from the history of the repository."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support import syscalls

ROOT = Path(__file__).resolve().parents[2]
# Releases 0.1 and 0.2 use names that only some builds of Python have.
WITHOUT_PORTABLE_BUILDS = ("eacc23f", "7bc1a43")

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
    if release in WITHOUT_PORTABLE_BUILDS:
        _add_missing_names(tree, programs)
    _trees[release] = tree
    return tree


def _add_missing_names(tree, packages):
    """Let each package complete the standard library when it is imported."""
    shutil.copy(syscalls.__file__, tree / "_syscalls.py")
    for package in packages:
        with (tree / package / "__init__.py").open("a") as file:
            print('__import__("_syscalls").complete_standard_library()', file=file)


def is_release(tree):
    """Whether `unpack` has returned this path, whose code therefore never changes."""
    return tree in _trees.values()
