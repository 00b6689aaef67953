"""`python -m chunkserver`, short for `python -m dfs.chunkserver`; not a module to import."""

import runpy

if __name__ != "__main__":
    raise ModuleNotFoundError(
        "no module chunkserver: import dfs.chunkserver instead", name="chunkserver"
    )
runpy.run_module("dfs.chunkserver", run_name="__main__", alter_sys=True)
