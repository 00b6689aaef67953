"""What a user has kept survives the concurrent deletions of other users."""

from itertools import product

import pytest

from dfs.geo.merge import applier
from tests.unit.geo.support import converge, make_sites

# Each way to resolve a conflict by hand, and the content that it keeps.
RESOLUTIONS = {"rm {}": "2", "mv {} f": "1", "rm f": "1", "rm f; mv {} g": "1", "mv f {}": "2"}


def sites_in_conflict(start="write f 0"):
    a, b = make_sites(start)
    a.write("f", "1")
    b.write("f", "2")
    assert converge(a, b) == "f=2 f~a=1"
    return a, b, max(a.files())


@pytest.mark.full
@pytest.mark.parametrize("start", ["", "write f 0"])
@pytest.mark.parametrize(("at_a", "at_b"), [*product(RESOLUTIONS, repeat=2)])
def test_concurrent_resolutions_leave_exactly_the_chosen_versions(start, at_a, at_b):
    a, b, copy = sites_in_conflict(start)
    a.do(at_a.format(copy))
    b.do(at_b.format(copy))
    converge(a, b)
    assert {*a.files().values()} == {RESOLUTIONS[at_a], RESOLUTIONS[at_b]}
    if at_a == at_b:
        assert len(a.files()) == 1
    b.do(";".join(f"rm {name}" for name in b.files()))
    assert converge(a, b) == ""


@pytest.mark.full
@pytest.mark.parametrize(("at_a", "at_b"), [*product(RESOLUTIONS, repeat=2)])
def test_a_resolution_that_is_merged_but_not_yet_visible_keeps_its_version(at_a, at_b):
    a, b, copy = sites_in_conflict()
    a.do(at_a.format(copy))
    a.cycle()
    b.cycle(a.root, before_applying=at_b.format(copy))
    converge(a, b)
    assert RESOLUTIONS[at_a] in a.files().values()


def test_a_choice_counts_as_seen_only_after_its_rival_is_gone(monkeypatch):
    monkeypatch.setattr(applier, "BATCH", 1)
    a, b, copy = sites_in_conflict()
    a.do(f"rm {copy}")
    a.cycle()
    commit = b.volume.commit

    def remove_the_other_version_first(txn):
        if b.ino("f") and any(effect[1][:8] == b.ino(copy).to_bytes(8) for effect in txn.effects):
            b.volume.commit = commit
            b.do("rm f")
        return commit(txn)

    b.volume.commit = remove_the_other_version_first
    assert converge(a, b) == "f=2"
    assert b.volume.commit == commit


def test_opposite_choices_between_two_directories_keep_the_files_of_both():
    a, b = make_sites()
    a.do("mkdir d; chmod d 700; write d/f 1")
    b.do("mkdir d; write d/g 2")
    converge(a, b)
    (copy,) = [name for name, text in a.files().items() if text is None and name != "d"]
    a.do(f"rm d/g; rmdir d; mv {copy} d")
    b.do(f"rm {copy}/f; rmdir {copy}")
    assert converge(a, b) == "d/ d/g=2 d~a/ d~a/f=1"


@pytest.mark.parametrize("edit", ["write f 3", "write t 3; mv t f"])
def test_an_edit_does_not_bring_back_a_removed_conflict_copy(edit):
    a, b, copy = sites_in_conflict()
    a.do(f"rm {copy}")
    b.do(edit)
    converge(a, b)
    assert a.files()["f"] == "3"
    assert "1" not in a.files().values()


def test_a_link_to_a_file_whose_deletion_is_already_merged_survives():
    a, b = make_sites("write f 0")
    a.do("rm f")
    a.cycle()
    b.cycle(a.root, before_applying="ln f g")
    assert converge(a, b) == "g=0"


@pytest.mark.parametrize(("later", "result"), [("rm g", ""), ("write g 1", "g=1")])
def test_a_kept_file_follows_the_later_changes_of_the_site_that_kept_it(later, result):
    a, b = make_sites("write f 0")
    a.do("mv f g")
    b.do("rm f")
    a.cycle()
    b.cycle(a.root)
    assert b.tree() == "g=0"
    a.do(later)
    assert converge(a, b) == result
