"""Reads what the kernel knows about paths, mounts, file locks and FUSE."""
