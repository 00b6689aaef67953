"""COMPAT(0.1): `metadata` is short for `dfs.metadata`, in imports and after `python -m`."""

if __name__ == "__main__":
    import runpy

    runpy.run_module("dfs.metadata", run_name="__main__", alter_sys=True)
elif __name__ == "metadata":
    from dfs.compat.short_names import replace_placeholder

    replace_placeholder(__name__)
