"""The FUSE mount, an adapter between the Linux kernel and `dfs.client.filesystem`."""

if __name__ == "fuse":  # COMPAT(0.1): a checkout also has this folder outside `dfs`.
    from dfs.compat.short_names import replace_placeholder

    replace_placeholder(__name__)
