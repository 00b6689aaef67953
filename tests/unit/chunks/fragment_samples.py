"""Sample data and a key for the tests of erasure coding."""

from random import Random

from dfs.chunks import format as chunks
from dfs.chunks.format import BLOCK
from dfs.chunks.sealing import Sealer

SEALER = Sealer(bytes(range(32)))


def mixed(size):
    """Data whose blocks compress to different sizes, and some not at all."""
    random = Random(size)
    noise = [(100, BLOCK, 30_000)[i % 3] for i in range(chunks.block_count(size))]
    return b"".join(random.randbytes(n).ljust(BLOCK, b".") for n in noise)[:size]
