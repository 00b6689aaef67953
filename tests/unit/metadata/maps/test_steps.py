"""Ordinary changes of the cluster map never reach the epoch that means a forced recovery."""

from dataclasses import replace

import pytest

from dfs.admin.membership.spec import local_nodes
from dfs.base.ids import Scheme
from dfs.cluster.eras import ERA
from dfs.cluster.map import ClusterMap
from dfs.errors import InvalidArgument
from dfs.metadata.maps.steps import SPARE_EPOCHS, check_step


def test_changes_are_refused_before_the_next_era_begins():
    first = ClusterMap.create(bytes(16), local_nodes(3, 3, 7400))
    first = first.with_operators(first.operators)  # Only epoch 1 has no predecessor.
    early, late, last = (replace(first, epoch=ERA - n) for n in (SPARE_EPOCHS + 2, SPARE_EPOCHS, 1))
    check_step(early, early.with_scheme(Scheme(2, 1)))
    check_step(late, late.with_operators(late.operators))
    with pytest.raises(InvalidArgument, match="which is the limit"):
        check_step(late, late.with_scheme(Scheme(2, 1)))
    with pytest.raises(InvalidArgument, match="which is the limit"):
        check_step(last, last.with_operators(last.operators))
