"""The size of a node's metadata, without the old versions that await a flush or a compaction."""

import shutil
import signal
import tempfile
from pathlib import Path
from random import Random

import trio

from dfs.base.clock import SystemClock
from dfs.disk.real import RealDisk
from dfs.env import Env
from dfs.metadata.store.engine import Store


def live_bytes(system):
    """The bytes of all keys and values that the first node's store would return."""
    machine = system.servers[0]
    store = system.cluster.dir / machine.name / "metadata" / "lsm"
    with tempfile.TemporaryDirectory() as copy:
        # A compaction could delete tables during the copy.  A stopped node looks like a crashed one.
        machine.send_signal(signal.SIGSTOP)
        try:
            shutil.copytree(store, Path(copy, "lsm"), ignore=shutil.ignore_patterns("RESERVE"))
        finally:
            machine.send_signal(signal.SIGCONT)
        return trio.run(_add_up, Path(copy))


async def _add_up(directory):
    store = await Store.open(Env(SystemClock(), RealDisk(directory), None, None, Random(1)))
    try:
        return sum(len(key) + len(value) for key, value in store.iterate())
    finally:
        store.close()
