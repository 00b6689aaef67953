"""`python -m fuse`, short for `python -m dfs.fuse`; not a module to import."""

import runpy

if __name__ != "__main__":
    raise ModuleNotFoundError("no module fuse: import dfs.fuse instead", name="fuse")
runpy.run_module("dfs.fuse", run_name="__main__", alter_sys=True)
