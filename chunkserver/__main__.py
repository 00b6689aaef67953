"""`python -m chunkserver`: the chunk daemon of a node."""

from dfs.system.interrupt import QuietInterrupt
from dfs.system.memory.python_gc import tune_for_startup

if __name__ == "__main__":
    with QuietInterrupt():
        tune_for_startup()
        from dfs.chunkserver.service import ChunkNode
        from dfs.cluster.map import CHUNK
        from dfs.daemon.lifecycle import main

        main(CHUNK, ChunkNode)
