"""The commands for volumes, their mounts and their history."""
