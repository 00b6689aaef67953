"""The metadata node: local store, blobs, KV entries, journals and volume leaders."""

if __name__ == "metadata":  # COMPAT(0.1): a checkout also has this folder outside `dfs`.
    from dfs.compat.short_names import replace_placeholder

    replace_placeholder(__name__)
