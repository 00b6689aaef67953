"""The chunkserver: the daemon that stores verified chunks in append-only segment files."""

if __name__ == "chunkserver":  # COMPAT(0.1): a checkout also has this folder outside `dfs`.
    from dfs.compat.short_names import replace_placeholder

    replace_placeholder(__name__)
