"""Sizes and fills the caches of open volumes."""
