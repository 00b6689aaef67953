"""COMPAT(0.1): `fuse` is short for `dfs.fuse`, in imports and after `python -m`."""

if __name__ == "__main__":
    import runpy

    runpy.run_module("dfs.fuse", run_name="__main__", alter_sys=True)
elif __name__ == "fuse":
    from dfs.compat.short_names import replace_placeholder

    replace_placeholder(__name__)
