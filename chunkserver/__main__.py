"""`python -m chunkserver`: the chunk daemon of a node."""

from dfs.cycles import spare_start_and_end
from dfs.interrupt import Quietly

if __name__ == "__main__":
    with Quietly():
        spare_start_and_end()
        from dfs.chunkserver.service import ChunkNode
        from dfs.cluster.map import CHUNK
        from dfs.daemon import main

        main(CHUNK, ChunkNode)
