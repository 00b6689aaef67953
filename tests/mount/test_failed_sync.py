"""On a real ext4, the device is briefly full, the process restarts, and then the power fails.

`tests/sim/test_failed_sync.py` does this at every sync, with a model of what the kernel does.
"""

import gc
import os
import random
import subprocess
from pathlib import Path

import pytest

from dfs.base.clock import SystemClock
from dfs.disk.real import RealDisk
from dfs.env import Env
from dfs.errors import Corrupt, StoreFailed, leaves
from dfs.testing.simulator.processes import SimProcesses
from dfs.testing.simulator.unsynced_start_mutant import trusting_cache
from tests.support.workloads.disklives import LIVES, store_life

pytestmark = pytest.mark.mount
# mkfs writes the inode tables, so that they have space when the data has none. Without a journal,
# the kernel does not report metadata errors.
ENVIRONMENT = {**os.environ, "UNIX_IO_NOZEROOUT": "1"}


def run(*command):
    subprocess.run([str(part) for part in command], check=True, env=ENVIRONMENT)


class Medium:
    """An ext4 on an image that is larger than the tmpfs which holds it."""

    def __init__(self, base: Path) -> None:
        self.below, self.root = base / "below", base / "root"
        self.below.mkdir()
        self.root.mkdir()
        run("mount", "-t", "tmpfs", "-o", "size=48m", "none", self.below)
        self.image = self.below / "image"
        with self.image.open("wb") as file:
            file.truncate(200 << 20)
        # without a journal, which would stop the file system before it loses data
        options = ("-O", "^has_journal", "-b", "4096", "-E", "nodiscard,lazy_itable_init=0")
        run("mkfs.ext4", "-q", *options, self.image)
        self.mount()

    def mount(self):
        run("mount", "-o", "loop,errors=continue", self.image, self.root)

    def fill(self):
        """Make writes fail for all blocks that have not been written before."""
        try:
            with (self.below / "fill").open("ab", buffering=0) as file:
                while file.write(bytes(4096)):
                    pass
        except OSError:
            return  # it is full

    def free_space(self):
        (self.below / "fill").unlink()

    def cut_power(self):
        """Discard the data that is only in the page cache."""
        gc.collect()  # logs are closed only when their process ends
        run("umount", self.root)
        self.mount()

    def remove(self):
        for path in (self.root, self.below):
            subprocess.run(["umount", "-l", str(path)], check=False)


@pytest.fixture
def medium(tmp_path):
    made = Medium(tmp_path)
    yield made
    made.remove()


async def live(life, medium, acknowledged, *midway):
    """Simulate one run of a process. Returns the messages of the errors that ended it."""
    disk = RealDisk(medium.root / "data")
    rng = random.Random(1)
    found = []
    try:
        await life(Env(SystemClock(), disk, None, SimProcesses(rng), rng), acknowledged, *midway)
    except* StoreFailed as e:
        found = [str(leaf) for leaf in leaves(e)]
    finally:
        disk.close()
    return found


async def outlive(life, medium):
    acknowledged = []
    assert await live(life, medium, acknowledged) == []
    failed = await live(life, medium, acknowledged, medium.fill)
    assert any("its last writes are lost" in text for text in failed)
    medium.free_space()
    assert await live(life, medium, acknowledged) == []
    medium.cut_power()
    assert await live(life, medium, acknowledged) == []


@pytest.mark.parametrize("life", LIVES)
async def test_nothing_acknowledged_is_lost(life, medium):
    await outlive(life, medium)


async def test_a_restart_that_trusts_the_page_cache_loses_data(medium):
    with trusting_cache(), pytest.raises((AssertionError, Corrupt)):
        await outlive(store_life, medium)
