"""A short run of the combination test (`tests/combined`), and that it can fail."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from dfs.system.vfs.mountinfo import mounts
from tests.combined.plan import FEATURES

ROOT = Path(__file__).resolve().parents[3]
# Mirrors and sites would double the cost of the long seeds, so they have a brief one of their own.
# The same goes for the interfaces besides mounts, the disk cache and erasure coding.
SEPARATE = ("mirrors", "sites", "s3", "fsspec", "transfers", "disk_cache", "erasure")
IN_ONE_CLUSTER = ",".join(name for name in FEATURES if name not in SEPARATE)
WITH_CACHE = "disk_cache,second_mount,encryption,clones,rollback,survive"
WITH_ERASURE = "erasure,copies,encryption,clones,rollback,backups,sites"
SHORT_RUNS = (
    ("--features", WITH_CACHE, "--seeds", "47", "--steps", "30"),
    ("--features", IN_ONE_CLUSTER, "--seeds", "15", "--steps", "150"),
    ("--features", IN_ONE_CLUSTER, "--seeds", "100", "--steps", "150"),
    ("--features", "mirrors,sites,encryption", "--seeds", "1465", "--steps", "43"),
    ("--features", WITH_ERASURE, "--seeds", "9", "--steps", "30"),
    (
        "--features",
        "s3,fsspec,transfers,encryption,clones,rollback",
        "--seeds",
        "9",
        "--steps",
        "35",
    ),
)

# The model loses the last byte of each append.
MUTANT = """
import sys
from tests.combined import run
from tests.combined.features.handles import Append

def update(self, model):
    model.handles[self.handle].file.data += self.data(self.size)[:-1]

Append.update = update
sys.exit(run.main(sys.argv[1:]))
"""


def run(*arguments, program=("-m", "tests.combined.run"), **variables):
    command = [sys.executable, *program, *map(str, arguments)]
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with subprocess.Popen(command, cwd=ROOT, env=os.environ | variables, **options) as process:
        try:
            output, _ = process.communicate()
        finally:
            process.terminate()  # unlike SIGKILL, this lets it clean up
    return process.returncode, output


@pytest.mark.full
@pytest.mark.mount
@pytest.mark.parametrize("arguments", SHORT_RUNS, ids=lambda arguments: f"seeds-{arguments[3]}")
def test_combined_features_behave_as_the_model_says(arguments, tmp_path):
    status, output = run(*arguments, "--dir", tmp_path)
    assert status == 0, output


@pytest.mark.full
def test_the_short_runs_take_every_action():
    missing = []
    for arguments in SHORT_RUNS:
        status, output = run(*arguments, "--list")
        assert status == 0, output
        missing.append(set(output.split("actions not exercised: ")[1].splitlines()[0].split(", ")))
    assert not set.intersection(*missing)


@pytest.mark.slow
@pytest.mark.mount
def test_mirrors_and_sites_with_all_other_features(tmp_path):
    status, output = run(
        "--features", "all", "--seeds", "96,246", "--steps", 111, "--dir", tmp_path
    )
    assert status == 0, output


@pytest.mark.full
@pytest.mark.mount
def test_a_difference_is_reported_with_a_replay_command_and_nothing_is_left(tmp_path):
    arguments = ("--features", "files", "--seeds", 1, "--dir", tmp_path)
    status, output = run(*arguments, program=("-c", MUTANT))
    assert status == 1, output
    assert "seed 1 FAILED in step" in output
    assert "expected the end, got" in output
    assert "replay: python -m tests.combined.run --seeds 1 --steps" in output
    assert not list(tmp_path.iterdir())
    assert not [mount for mount in mounts() if Path(mount.point).is_relative_to(tmp_path)]


@pytest.mark.full
def test_a_seed_always_gives_the_same_steps():
    arguments = ("--list", "--features", "all", "--seeds", 1, "--steps", 100)
    first, second = (run(*arguments, PYTHONHASHSEED=value) for value in "12")
    assert first == second
    assert first[0] == 0
    assert " 100 " in first[1]
