"""The entry point of `python -m fuse`."""

import sys

from dfs.system.interrupt import QuietInterrupt
from dfs.system.memory.python_gc import tune_for_startup
lazy from dfs.fuse.program import main

if __name__ == "__main__":
    with QuietInterrupt():
        tune_for_startup()
        status = main()
    sys.exit(status)
