"""The benchmarks behind docs/performance.md run, at their smallest size.  No speed is asserted.

They are expensive, and some drop the caches of the whole machine, so they run only with `--slow`.
"""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
pytestmark = [pytest.mark.mount, pytest.mark.slow]

BESIDE = "rivals.py --systems dfs --scale 0.02 --only synced_1m --costs --beside"


@pytest.mark.parametrize(
    ("command", "result"),
    [
        ("kv.py --seconds 0.5 --depths 1 --no-kill", r"\| get \|.*\d"),
        (
            "rivals.py --systems dfs --scale 0.1 --only readdir_1k,maildir_4m,read_once_4m",
            r"(?s)`readdir_1k` \|.*`maildir_4m` \|.*`read_once_4m` \| files/s \| \d",
        ),
        (
            "rivals.py --systems dfs --scale 0.02 --round-trip 1 --only seq_read_remount",
            r"(?s)Round trip of 1 ms.*`seq_read_remount` \| MiB/s \| \d",
        ),
        (
            "rivals.py --systems local,dfs,dfs-on-node --scale 0.02",
            r"(?s)on a node \| 3 \| yes \S+ \| yes \|.*link per operation.*`pg_large` \| \d",
        ),
        (
            "rivals.py --systems dfs-pod --beside . --scale 0.02 --only rand_read_4k_16p",
            r"(?s)beside a replica \| 3 \| yes.*dfs-pod to dfs-other-pod.*_16p` \| IOPS \| \d",
        ),
        ("rivals.py --systems dfs-block --scale 0.02 --only untar", r"`untar` \| files/s \| \d"),
        ("block_settings.py --syncs 20 --variants ext4,xfs+buffered", r"buffered: read_mib \| \d"),
        ("block_commits.py --mib 4 --types ext4", r"\| ext4 \| \d"),
        ("links.py --mib 4 --only link-100,fsync,streams,ranges", r"\| ranges \|.*\d"),
        ("dispersed.py --systems dfs --scale 0.02 --runs 1", r"per byte \| 1\.5"),
        ("fast_paths.py --seconds 0 --only fsync_append", r"intent log \| 1 \| \d"),
        ("volumes.py 3 --seconds 1", r"synced write.*\d"),
        ("rivals.py --systems local,dfs --mount= --only readdir_1k", r"dfs to local.*\n.*\n.*\d"),
        (f"{BESIDE} no-tls", r"\| dfs-other \|.*\| no \|\n"),
        (f"{BESIDE} pyfuse3 --mount=--exclusive", r"main threads.*\n.*\n\| `synced_1m` \| \d"),
        ("tails.py --seconds 1 --writers 2", r"killed.*\d"),
        ("sustained.py --periods 1 --seconds 2 --size 1", r"\| 1 \| \d"),
        ("large_database.py --periods 1 --seconds 2 --scale 1", r"restored copy took \d"),
        ("aged_file.py --gib 1 --seed-mib 16 --pages 100", r"1 GiB, overwrite \| \d"),
        ("density.py 2 --streams 1 --size 1 --settle 0 --seconds 1", r"idle again: .* PSS \d"),
        ("backup.py --mib 4 --files 10", r"receive.*\d"),
        ("sites.py --files 100 --changes 1 --idle 1 --mib 4", r"\| mirror \|.*MiB/s \| \d"),
    ],
    ids=lambda value: value.split(".py")[0] if ".py" in value else "",
)
def test_a_benchmark_prints_its_result(command, result):
    script, *arguments = command.split()
    done = subprocess.run(
        [sys.executable, ROOT / "tests/bench" / script, *arguments],
        cwd=ROOT,
        env=os.environ | {"PYTHONPATH": "tests"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search(result, done.stdout), done.stdout
