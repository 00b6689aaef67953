"""Makes Python's cyclic garbage collector run rarely in the programs of dfs.

The client library leaves the collector alone. This module is loaded first, so it imports little.
"""

import atexit
import gc

LOADING = 100_000  # new objects before a collection; the modules of a command are 70,000
SERVING = 50_000


def tune_for_startup() -> None:
    """Skip collections while modules load and when the process exits; they would free nothing."""
    gc.set_threshold(LOADING, 20, 100)
    atexit.register(gc.freeze)


def freeze_startup_objects() -> None:
    """Exclude the objects from start-up and recovery from all later collections.

    A full collection of 600,000 objects blocks a daemon for 0.17 s.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(SERVING, 20, 100)
