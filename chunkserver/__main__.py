"""`python -m chunkserver`: the chunk daemon of a node."""

from dfs.cycles import tune_for_startup
from dfs.interrupt import QuietInterrupt

if __name__ == "__main__":
    with QuietInterrupt():
        tune_for_startup()
        from dfs.chunkserver.service import ChunkNode
        from dfs.cluster.map import CHUNK
        from dfs.daemon import main

        main(CHUNK, ChunkNode)
