"""A short run of the nemesis test with a fixed seed. `run.py` has the command for longer ones."""

import shutil
import tempfile
from dataclasses import replace
from pathlib import Path

import pytest

from tests.nemesis.faults.of_processes import DaemonFaults, MountFaults
from tests.nemesis.plan import Plan
from tests.nemesis.trial import play

pytestmark = [pytest.mark.full, pytest.mark.mount, pytest.mark.needs("git", "postgres", "mkfs.xfs")]

SHORT = Plan(
    seed=1,
    faults=("cut_database", "cut_mount", "kill_chunkservers", "isolate_leader", "miss_undrain"),
    clients=("c1", "a1", "d1"),
    nodes=4,  # One is away at a time, because readers need a quorum to end the absent sessions.
    lengths=(20,),  # A session ends after 15 s.
)
ON_EXT4 = Plan(
    seed=1,
    faults=("cut_database", "failover", "kill_chunkservers", "isolate_leader"),
    clients=("c1", "d1", "d2"),
    nodes=3,
    lengths=(20,),
    block="ext4",
)
ON_XFS = replace(ON_EXT4, seed=2, block="xfs")
MODELLED = Plan(
    seed=1,
    faults=(*DaemonFaults.FAULTS, *MountFaults.FAULTS),
    clients=("m1", "m2", "m3", "m4"),
    minutes=2,
    nodes=3,
)
ACCEPTED = Plan(seed=1, faults=("kill_mount", "kill_mount", "outage"), clients=("m3",), nodes=3)


@pytest.mark.parametrize(
    "plan",
    [
        SHORT,
        ON_EXT4,
        pytest.param(ACCEPTED, id="accepted"),
        pytest.param(ON_XFS, marks=pytest.mark.slow),
        pytest.param(MODELLED, marks=pytest.mark.slow, id="modelled"),
    ],
    ids=lambda plan: plan.block or "files",
)
def test_nothing_is_lost_and_everything_recovers_after_overlapping_faults(plan):
    logs = Path(tempfile.mkdtemp(prefix="dfs-nemesis-logs-", dir="/tmp"))  # They outlast the tier.
    outcome = play(plan, logs / f"seed-{plan.seed}")
    print(outcome.summary())
    assert outcome.violations() == [], f"The logs and ledgers are in {logs}."
    shutil.rmtree(logs)
