"""Buffers, uploads and commits the writes to files, and reports those that are lost."""
