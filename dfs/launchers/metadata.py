"""`python -m metadata`, short for `python -m dfs.metadata`; not a module to import."""

import runpy

if __name__ != "__main__":
    raise ModuleNotFoundError("no module metadata: import dfs.metadata instead", name="metadata")
runpy.run_module("dfs.metadata", run_name="__main__", alter_sys=True)
