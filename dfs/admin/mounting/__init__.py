"""Starts, upgrades and stops the mounts of this machine."""
