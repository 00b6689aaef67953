"""`python -m metadata`: the metadata daemon of a node."""

from dfs.system.interrupt import QuietInterrupt
from dfs.system.python_gc import tune_for_startup

if __name__ == "__main__":
    with QuietInterrupt():
        tune_for_startup()
        from functools import partial
        from resource import RLIMIT_NOFILE, getrlimit

        from dfs.cluster.map import METADATA
        from dfs.daemon.lifecycle import main
        from dfs.metadata.node import MOST_RESERVE, MetadataNode

        _, files = getrlimit(RLIMIT_NOFILE)  # `main` raises the soft limit to this
        main(
            METADATA, partial(MetadataNode, reserve=MOST_RESERVE, hosts_jobs=True, max_files=files)
        )
