"""Starts a dfs program: `python -m dfs.launch -m metadata` runs `python -m dfs.metadata`.

Every release of `dfs`, like an operator's `pgrep`, recognises a daemon by `-m metadata` in its
command line. This launcher keeps that text, but cannot run another project's `metadata` package.
"""

import runpy
import sys

if __name__ == "__main__":
    _, _, program, *arguments = sys.argv
    sys.argv[1:] = arguments
    runpy.run_module(f"dfs.{program}", run_name="__main__", alter_sys=True)
