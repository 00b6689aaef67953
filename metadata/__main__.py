"""`python -m metadata`: the metadata daemon of a node."""

from dfs.cycles import spare_start_and_end
from dfs.interrupt import Quietly

if __name__ == "__main__":
    with Quietly():
        spare_start_and_end()
        from functools import partial

        from dfs.cluster.map import METADATA
        from dfs.daemon import main
        from dfs.metadata.node import MOST_RESERVE, MetadataNode

        main(METADATA, partial(MetadataNode, reserve=MOST_RESERVE))
