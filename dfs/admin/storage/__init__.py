"""Adds, measures and replaces disks, and estimates the data that fits on them."""
