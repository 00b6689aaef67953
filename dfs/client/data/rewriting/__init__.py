"""Rewrites stored data to free space, undo fragmentation or change its redundancy."""
