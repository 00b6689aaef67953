"""The FUSE mount, an adapter between the Linux kernel and `dfs.client.filesystem`."""
