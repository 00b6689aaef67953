"""Keeps the mounts of a mount service within one memory budget; see README.md."""
