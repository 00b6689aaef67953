# COMPAT(0.1): type checkers cannot see the import hook of `dfs.compat`.
from dfs.client.chunks.client import *  # noqa: F403
