"""The web dashboard: `dfs dashboard`. See README.md."""
