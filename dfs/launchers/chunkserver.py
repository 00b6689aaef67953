"""COMPAT(0.1): `chunkserver` is short for `dfs.chunkserver`, in imports and after `python -m`."""

if __name__ == "__main__":
    import runpy

    runpy.run_module("dfs.chunkserver", run_name="__main__", alter_sys=True)
elif __name__ == "chunkserver":
    from dfs.compat.short_names import replace_placeholder

    replace_placeholder(__name__)
