"""The operator test: overlapping troubles, which only the advice of `dfs health` may cure."""
