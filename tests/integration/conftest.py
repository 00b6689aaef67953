import os
import subprocess
from pathlib import Path

import pytest

from tests.support.clusters.geoclusters import running

RELEASED = "eacc23f"
ROOT = Path(__file__).resolve().parents[2]


def unpack(release, tmp_path_factory):
    """The programs of a release, in a new directory."""
    git = ["git", "-C", str(ROOT)]
    found = subprocess.run(
        [*git, "rev-parse", "--verify", f"{release}^{{commit}}"], capture_output=True, check=False
    )
    if found.returncode and not os.environ.get("CI"):
        pytest.skip(f"no commit {release} here: needs a clone with its history")
    tree = tmp_path_factory.mktemp("released")
    programs = ("dfs", "metadata", "chunkserver", "fuse")
    archive = subprocess.run([*git, "archive", release, *programs], capture_output=True, check=True)
    subprocess.run(["tar", "-x", "-C", tree], input=archive.stdout, check=True)
    return tree


@pytest.fixture(scope="session")
def released(tmp_path_factory):
    """The programs of the first release."""
    return unpack(RELEASED, tmp_path_factory)


@pytest.fixture(scope="session")
def released_with_survive(tmp_path_factory):
    """The programs of the first release that has `--survive`."""
    return unpack("7bc1a43", tmp_path_factory)


@pytest.fixture(scope="session")
def released_with_sites(tmp_path_factory):
    """The programs of release 0.3, the first with sites, erasure coding and subtree leases."""
    return unpack("c120a5b", tmp_path_factory)


@pytest.fixture(scope="module")
def seoul(tmp_path_factory):
    """A cluster of one node, for the mirrors and sites of a module."""
    with running(tmp_path_factory.mktemp("geo"), "seoul") as site:
        yield site


@pytest.fixture(scope="module")
def busan(tmp_path_factory):
    """The peer of `seoul`."""
    with running(tmp_path_factory.mktemp("geo"), "busan") as site:
        yield site
