"""Limits so small that a handful of files overflows into temporary databases."""

import sys

from dfs.client import paths
from dfs.system import scratch


def use_tiny_pages(monkeypatch, size=2):
    monkeypatch.setattr(scratch, "IN_MEMORY", size)
    monkeypatch.setattr(scratch, "PAGE", 2)
    monkeypatch.setattr(scratch, "FAN_IN", 4)
    monkeypatch.setattr(paths, "LARGE_DIRECTORY", size)
    monkeypatch.setattr(paths, "PAGE", size)


def count_instances(cls):
    """Return a function that counts the additional instances, each of which refers to its class."""
    before = sys.getrefcount(cls)
    return lambda: sys.getrefcount(cls) - before
