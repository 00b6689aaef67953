"""Prepares a process of the soak test.

It lowers the limits that the workload would take hours to reach, so that any later growth is a
leak. On SIGURG, the process writes its census to `$DFS_CENSUS/PID`.
"""

import gc
import os
import signal
from functools import partialmethod
from importlib.machinery import SourceFileLoader

# The new value of a module's constant, or the new default arguments of its class.
LIMITS = {
    "dfs.volume.view": ("WINDOW", 5000),
    "dfs.client.history.pool": ("NODES", 2 << 20),
    "dfs.metadata.store.options": (
        "LsmOptions",
        {"memtable_bytes": 512 << 10, "cache_bytes": 512 << 10},
    ),
    "dfs.dashboard.charts": ("SPANS", {"5m": 300, "15m": 900}),
    "dfs.metadata.digests": ("PartitionDigests", {"cache_bytes": 256 << 10}),
    "dfs.chunkserver.store.segments": ("ChunkStoreOptions", {"least_dead": 512 << 10}),
}


def _load(loader, module, execute=SourceFileLoader.exec_module):
    """Apply `LIMITS` on import, so that no process loads a module that it does not need."""
    execute(loader, module)
    if module.__name__ in LIMITS:
        name, limit = LIMITS[module.__name__]
        old = getattr(module, name)
        if isinstance(old, type):
            old.__init__ = partialmethod(old.__init__, **limit)
        else:
            setattr(module, name, limit)


def _write_census(*_):
    import json
    from pathlib import Path

    from tests.support.census import take_census

    gc.unfreeze()  # The objects from start-up own most of the state.
    file = Path(os.environ["DFS_CENSUS"], f"{os.getpid()}.new")
    file.write_text(json.dumps(take_census()))
    file.rename(file.with_suffix(""))


SourceFileLoader.exec_module = _load
signal.signal(signal.SIGURG, _write_census)
