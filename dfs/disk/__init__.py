"""Durable local storage: the real disk, group commit and small state files."""
