"""`python -m metadata`: the metadata daemon of a node."""

from dfs.system.interrupt import QuietInterrupt
from dfs.system.memory.python_gc import tune_for_startup

if __name__ == "__main__":
    with QuietInterrupt():
        tune_for_startup()
        from functools import partial

        from dfs.cluster.map import METADATA
        from dfs.daemon.lifecycle import main
        from dfs.metadata.node import MOST_RESERVE, MetadataNode

        main(METADATA, partial(MetadataNode, reserve=MOST_RESERVE, hosts_jobs=True))
