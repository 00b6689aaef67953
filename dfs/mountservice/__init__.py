"""The mount service, a daemon that owns the mounts of a machine's containers."""
