"""The changes that mounts have saved on this machine's disk; see `dfs/client/saved/README.md`."""
