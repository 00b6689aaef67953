"""The key-value gateway, which `dfs kv serve` runs."""
