"""When our programs let Python's collector of reference cycles run: seldom.

Programs only: who uses the client as a library keeps the settings that he has.  This module is
loaded before all others, so it imports nothing of weight.
"""

import atexit
import gc

LOADING = 100_000  # new objects before a collection; the modules of a command are 70,000
SERVING = 50_000


def tune_for_startup() -> None:
    """Collect neither while modules are loaded nor when the process ends: it frees nothing."""
    gc.set_threshold(LOADING, 20, 100)
    atexit.register(gc.freeze)


def freeze_startup_objects() -> None:
    """Keep what start-up and recovery built out of every later collection.

    A full collection of 600,000 objects takes 0.17 s, in which a node answers nobody.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(SERVING, 20, 100)
