"""One client's standing at one volume: its view, and its commits."""

from typing import TYPE_CHECKING

from dfs.compat import moved_names

if not TYPE_CHECKING:  # COMPAT(0.1)
    __getattr__ = moved_names(__name__)
