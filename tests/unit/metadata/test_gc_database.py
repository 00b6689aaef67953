"""The collector's database in memory does not outlive a restart of its node."""

from random import Random

from dfs.metadata import gc_database
from dfs.testing.simulator.disk import SimDisk


def test_a_restart_frees_the_memory_of_a_killed_collector_and_of_no_other(tmp_path, monkeypatch):
    monkeypatch.setattr(gc_database, "MEMORY", tmp_path)
    disks = SimDisk(Random(1)), SimDisk(Random(2))
    killed, other = map(gc_database.DatabasePlace, disks)
    other.leave_disk()
    kept = [*tmp_path.iterdir()]
    killed.leave_disk()
    gc_database.DatabasePlace(disks[0])
    assert [*tmp_path.iterdir()] == kept
    for place in (killed, other):
        place.choose()  # The disks have space, so this leaves the memory.
    assert not [*tmp_path.iterdir()]
