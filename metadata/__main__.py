"""`python -m metadata`: the metadata daemon of a node."""

from dfs.cycles import tune_for_startup
from dfs.interrupt import QuietInterrupt

if __name__ == "__main__":
    with QuietInterrupt():
        tune_for_startup()
        from functools import partial

        from dfs.cluster.map import METADATA
        from dfs.daemon import main
        from dfs.metadata.node import MOST_RESERVE, MetadataNode

        main(METADATA, partial(MetadataNode, reserve=MOST_RESERVE))
