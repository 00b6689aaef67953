"""Stores the chunks of one disk in append-only segment files."""
