"""The trees of the oldest releases run on builds of Python that lack some system calls."""

import subprocess
import sys

import pytest

from tests.support.release_trees import WITHOUT_PORTABLE_BUILDS, unpack

pytestmark = pytest.mark.full

# A chunkserver appends in this way only if it has missed a chunk, which a test cannot foresee.
UNCACHED_APPEND = """
import pathlib, sys
from dfs.disk import RealDisk

file = RealDisk(pathlib.Path(sys.argv[1])).open("segment", create=True)
file.append([b"ab", memoryview(b"c")], cached=False)
"""


@pytest.mark.parametrize("release", WITHOUT_PORTABLE_BUILDS)
def test_an_old_release_appends_past_the_page_cache(release, tmp_path, tmp_path_factory):
    tree = unpack(release, tmp_path_factory)
    subprocess.run([sys.executable, "-c", UNCACHED_APPEND, tmp_path], cwd=tree, check=True)
    assert (tmp_path / "segment").read_bytes() == b"abc"
