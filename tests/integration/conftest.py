import pytest

from tests.support.clusters.geoclusters import running
from tests.support.release_trees import unpack

RELEASED = "eacc23f"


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


@pytest.fixture(scope="session")
def released_with_keyspaces(tmp_path_factory):
    """The programs of release 0.4, the first with keyspaces, directory quotas and cluster backups."""
    return unpack("289427f", tmp_path_factory)


@pytest.fixture(scope="session")
def released_with_fences(tmp_path_factory):
    """The programs of release 0.5, the first with fences, ordered keyspaces and backup spares."""
    return unpack("7cfa7bd", tmp_path_factory)


@pytest.fixture(scope="session")
def released_with_block_volumes(tmp_path_factory):
    """The programs of release 0.6, the first with block volumes, paged chunks and tree patches."""
    return unpack("0f38d05", tmp_path_factory)


@pytest.fixture(scope="session")
def released_previous(tmp_path_factory):
    """The programs of release 0.7, from which a rolling upgrade must work."""
    return unpack("fe8673c", tmp_path_factory)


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
