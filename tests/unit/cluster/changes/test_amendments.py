"""The maps of amended and cancelled changes, and what they wait for."""

from dataclasses import replace

import pytest

from dfs.base.hashing import PARTITIONS
from dfs.base.ids import Scheme
from dfs.cluster.changes.amendments import AmendmentMarks, ChangeMustWait
from dfs.cluster.changes.cancellation import cancelled
from dfs.cluster.changes.edits import Add, Remove, Undrain, admit_node, apply_edits, declare_lost
from dfs.cluster.changes.joint_quorum import ChunkProgress, MetadataProgress, bitmap, blockers_of
from dfs.cluster.changes.mark_out import obstacles, with_out
from dfs.cluster.changes.recovery import holders, recovered
from dfs.cluster.map import CHUNK, METADATA, ClusterMap
from dfs.errors import ConfigError, InvalidArgument
from dfs.metadata.maps.steps import check_step
from dfs.testing.maps.layouts import after_transition, map_of_hosts, new_disk

pytestmark = pytest.mark.full

SCHEME = Scheme(4, 2)
ALL = bitmap(range(PARTITIONS))
MACHINE = replace(new_disk(3, 0), metadata_addr="unix:///h3d0/metadata")


@pytest.fixture(scope="module")
def stable():
    return map_of_hosts([2, 2, 2])


@pytest.fixture(scope="module")
def coded(stable):
    return stable.with_scheme(SCHEME)


@pytest.fixture(scope="module")
def growing(stable):
    return apply_edits(stable, [Add(MACHINE)])


def test_a_cancellation_restores_every_table(coded):
    moving = apply_edits(coded, [Add(MACHINE), Remove("h0d1")])
    back = cancelled(moving, coded)
    check_step(moving, back)
    with pytest.raises(ConfigError, match="cancelled already"):
        cancelled(back, coded)
    assert not any(holders(back, METADATA, p, {7}) for p in range(PARTITIONS))
    end = after_transition(back)
    assert (end.tables, end.stripes, end.banned) == (coded.tables, coded.stripes, coded.banned)


def test_a_cancelled_disk_does_not_come_back_in_by_itself(stable):
    admitted = admit_node(stable, new_disk(0, 2))
    back = cancelled(apply_edits(admitted, [Undrain("h0d2")]), admitted)
    assert back.node(7).weight(CHUNK) == 0
    with pytest.raises(ConfigError, match="cancelled already"):
        cancelled(back, admitted)


def test_a_lost_disk_cannot_be_taken_back(stable):
    moving = apply_edits(stable, [declare_lost(stable.node(2)), Remove("h0d1")])
    with pytest.raises(ConfigError, match="declared lost"):
        cancelled(moving, stable)
    with pytest.raises(ConfigError, match="declared lost"):
        apply_edits(moving, [Undrain("h0d1")])


def test_only_chunks_can_be_redirected_in_phase_2(growing):
    late = growing.advance()
    with pytest.raises(ChangeMustWait):
        apply_edits(late, [Remove("h3d0")])
    amended = apply_edits(late, [Remove("h0d1")])
    assert (amended.phase(METADATA), amended.changes[0]) == (2, late.changes[0])


def test_voters_refuse_an_amendment_that_forgets_the_abandoned_placement(growing):
    amended = apply_edits(growing, [Remove("h3d0")])
    check_step(growing, amended)
    for wrong in ({"banned": ()}, {"changes": growing.changes}):
        with pytest.raises(InvalidArgument, match="or an amendment"):
            check_step(growing, replace(amended, **wrong))
    assert not any(recovered(amended, 1).marks)


def test_reports_of_release_0_3_do_not_end_an_amended_change(growing):
    m = apply_edits(growing, [Remove("h3d0")])
    for role, old, field in (
        (METADATA, MetadataProgress(m.epoch), {"confirmed": ()}),
        (CHUNK, ChunkProgress(m.epoch, ALL), {"handed_over": True}),
    ):
        new = old.from_fields(replace(old, **field).fields())
        assert blockers_of(m, role, dict.fromkeys(range(1, 8), old))
        assert not blockers_of(m, role, dict.fromkeys(range(1, 8), new))


def test_a_dead_interim_server_is_removed_only_once_it_is_lost(growing):
    m = apply_edits(growing, [Remove("h3d0")])
    reports = dict.fromkeys(range(1, 7), ChunkProgress(m.epoch, ALL, ALL, True))
    assert "--lost" in blockers_of(m, CHUNK, reports, away={7}).reasons[-1]
    assert not blockers_of(m, CHUNK, reports, away={7}, lost={7})


def test_a_disk_that_a_scheme_cannot_spare_is_marked_out_for_its_replicas(coded):
    m = after_transition(ClusterMap.decode(with_out(coded.encode(), (), (2,))))
    assert (m.out(CHUNK), m.stripes) == ((2,), coded.stripes)
    assert "replace it" in obstacles(m, {(2, CHUNK): 1e6})[0]
    m.check_scheme(SCHEME)
    back = apply_edits(m, [Undrain("h0d1")])
    assert (back.tables, back.stripes) == (coded.tables, coded.stripes)
    rebuilt = apply_edits(m, [Add(new_disk(0, 2))])
    assert all(set(row) == {1, 3, 4, 5, 6, 7} for row in rebuilt.stripes[0].rows)


@pytest.mark.parametrize("layout", ["stable", "coded"])
def test_a_disk_that_returned_during_the_change_survives_its_cancellation(request, layout):
    whole = request.getfixturevalue(layout)
    degraded = after_transition(ClusterMap.decode(with_out(whole.encode(), (), (2,))))
    first = apply_edits(degraded, [Add(MACHINE)])
    returned = ClusterMap.decode(with_out(first.encode(), (), ()))
    back = cancelled(returned, degraded, first)
    check_step(returned, back)
    assert back.chunkservers() == whole.chunkservers()


def test_marks_that_a_driver_of_release_0_3_left_behind_block_nothing(stable):
    marked = replace(stable, banned=AmendmentMarks(0, frozenset({2, 99})).written_to(()))
    assert not marked.interim_servers
    m = apply_edits(marked, [Remove("h0d1")])
    check_step(marked, m)
    reports = dict.fromkeys(range(1, 7), ChunkProgress(m.epoch, ALL, ALL, True))
    assert not blockers_of(m, CHUNK, reports)
