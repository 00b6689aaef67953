"""The declarations of all RPC methods, in one module for each service; see `dfs.wire.method`."""
