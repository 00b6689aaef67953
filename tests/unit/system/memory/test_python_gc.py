"""A command spends no time on collections that find nothing."""

import subprocess
import sys

import pytest

COMMAND = """
import atexit, gc
from dfs.cli.main import main
collections = []
atexit.register(lambda: print(len(collections), len(gc.get_objects())))
gc.callbacks.append(lambda phase, _: phase == "start" and collections.append(phase))
main(["ls", "--cluster", "nowhere", "v:/"])
"""


@pytest.mark.full
def test_no_collection_scans_the_modules_at_import_or_exit():
    done = subprocess.run(
        [sys.executable, "-c", COMMAND], capture_output=True, text=True, check=False
    )
    assert "there is no cluster file nowhere" in done.stderr
    collections, left_to_look_at = map(int, done.stdout.split())
    assert collections <= 1
    assert left_to_look_at < 100
