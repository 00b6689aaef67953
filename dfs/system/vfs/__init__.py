"""Reads what the kernel knows about mounts, file locks and FUSE."""
