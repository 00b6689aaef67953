"""The merge of release 0.3 and the current one in one group of simulated sites."""

import importlib

import pytest

from dfs.geo.merge.applier import Contended
from dfs.testing.geo import scenario_merge
from tests.support.plugins.tiers import tiered
from tests.support.release_trees import unpack


@pytest.fixture(scope="module")
def old_replica(tmp_path_factory):
    """COMPAT(0.3): its `SiteReplica`, imported from a package with another name."""
    tree, top = unpack("c120a5b", tmp_path_factory), tmp_path_factory.mktemp("merge")
    (package := top / "released_merge").mkdir()
    for file in (tree / "dfs/client/geo/merge").glob("*.py"):
        source = file.read_text().replace("dfs.client.geo.merge", package.name)
        (package / file.name).write_text(source)
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(top)
        patch.setattr("released_merge.applier.Contended", Contended)
        yield importlib.import_module("released_merge.replica").SiteReplica


@pytest.mark.sweep(tiered(range(10), default=0))
def test_a_group_of_both_releases_loses_no_write_and_converges(seed, old_replica):
    assert scenario_merge.run_beside(old_replica, seed) == []
