"""Following the changes below a path: `dfs watch` and `Volume.watch`."""
