"""A short run of the nemesis test with a fixed seed. `run.py` has the command for longer ones."""

import pytest

from tests.nemesis.plan import Plan
from tests.nemesis.trial import play

pytestmark = [pytest.mark.slow, pytest.mark.mount, pytest.mark.needs("git", "postgres")]

SHORT = Plan(
    seed=1,
    faults=("cut_database", "cut_mount", "power_cut", "isolate_leader", "replace_dead"),
    clients=("c1", "a1", "d1"),
    nodes=3,
    lengths=(20,),  # A session ends after 15 s.
    slowdown=2,  # Other tests share the host.
)


def test_nothing_is_lost_and_everything_recovers_after_overlapping_faults(tmp_path):
    outcome = play(SHORT, tmp_path / "logs")
    print(outcome.summary())
    assert outcome.violations() == []
